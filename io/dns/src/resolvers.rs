//! Reads the host's resolvers from `resolv.conf`.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use tokio::sync::watch;

use crate::Settings;

/// How long clients wait for an answer (resolv.conf(5), `timeout`).
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum timeout for one resolver. glibc also treats `timeout:0` as 1 s (resolv/res_send.c).
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the resolvers listed in these files, except those on loopback addresses.
pub(crate) fn named_in(files: &[&Path]) -> Vec<IpAddr> {
    let texts = files.iter().filter_map(|file| fs::read(file).ok());
    let named = texts.flat_map(|text| servers(&text)).map(|(address, _)| address);
    named.filter(|address| !address.is_loopback()).collect()
}

/// Parses the `nameserver` lines. Returns each address, with the interface that follows `%` in a link-local address.
fn servers(text: &[u8]) -> Vec<(IpAddr, Option<String>)> {
    let server = |line: &str| -> Option<(IpAddr, Option<String>)> {
        let mut words = line.split([';', '#']).next()?.split_whitespace();
        let (Some("nameserver"), Some(server)) = (words.next(), words.next()) else { return None };
        let (address, link) = match server.split_once('%') {
            Some((address, link)) => (address, Some(link.to_owned())),
            None => (server, None),
        };
        Some((address.parse().ok()?, link))
    };
    String::from_utf8_lossy(text).lines().filter_map(server).collect()
}

/// Returns the value of `options timeout:N`, if the file has that option.
fn configured_timeout(text: &[u8]) -> Option<Duration> {
    let text = String::from_utf8_lossy(text);
    let options =
        text.lines().filter_map(|line| line.strip_prefix("options")).flat_map(str::split_whitespace);
    options
        .filter_map(|option| option.strip_prefix("timeout:")?.parse().ok())
        .next_back()
        .map(Duration::from_secs)
}

/// An upstream resolver that queries are relayed to.
#[derive(Clone)]
pub(crate) struct Upstream {
    address: SocketAddr,
    /// The interface of a link-local address, as a name or as an index (which systemd-resolved writes).
    link: Option<String>,
    /// How long to wait for this resolver's reply.
    pub(crate) timeout: Duration,
}

impl Upstream {
    /// Returns the socket address. The interface index is looked up each time, because it changes if the interface is
    /// recreated.
    pub(crate) fn address(&self) -> SocketAddr {
        let mut address = self.address;
        if let (SocketAddr::V6(address), Some(link)) = (&mut address, &self.link) {
            let index = if_nametoindex(link.as_str()).ok().or_else(|| link.parse().ok());
            // Without an index, the kernel refuses to connect to a link-local address, and the next resolver is tried.
            address.set_scope_id(index.unwrap_or_default());
        }
        address
    }
}

/// Returns the resolvers that are configured for a client (`chosen`), followed by the host's resolvers.
pub(crate) fn preceded_by(chosen: &[IpAddr], host: Arc<[Upstream]>) -> Arc<[Upstream]> {
    if chosen.is_empty() {
        return host;
    }
    let port = host.first().map_or(53, |upstream| upstream.address.port());
    let upstream = |(place, address): (usize, &IpAddr)| Upstream {
        address: SocketAddr::new(*address, port),
        link: None,
        timeout: timeout_share(place, chosen.len() + 1).max(MIN_TIMEOUT),
    };
    let others = host.iter().filter(|upstream| !chosen.contains(&upstream.address.ip())).cloned();
    chosen.iter().enumerate().map(upstream).chain(others).collect()
}

/// Watches the host's `resolv.conf` for changes.
pub(crate) struct Resolvers {
    resolv_conf: PathBuf,
    look: Duration,
    port: u16,
    /// The addresses of this server.
    own: Vec<IpAddr>,
    /// The file's content when it was last read.
    text: Vec<u8>,
}

impl Resolvers {
    pub(crate) fn new(settings: &Settings, own: Vec<IpAddr>) -> Resolvers {
        let Settings { resolv_conf, look, port, .. } = settings;
        let text = fs::read(resolv_conf).unwrap_or_default();
        Resolvers { resolv_conf: resolv_conf.clone(), look: *look, port: *port, own, text }
    }

    /// Polls the file, and sends the new list of resolvers whenever it changes.
    pub(crate) async fn follow(mut self, upstreams: watch::Sender<Arc<[Upstream]>>) {
        loop {
            tokio::time::sleep(self.look).await;
            let text = fs::read(&self.resolv_conf).unwrap_or_default();
            // Ignore an empty file, because it is probably being rewritten.
            if !text.is_empty() && text != self.text {
                self.text = text;
                upstreams.send_replace(self.upstreams());
            }
        }
    }

    /// Returns the resolvers in the order in which the host queries them. The order matters, because the first may know names
    /// that the others report as nonexistent.
    pub(crate) fn upstreams(&self) -> Arc<[Upstream]> {
        let mut named = servers(&self.text);
        if named.is_empty() {
            // The default of resolv.conf(5).
            named.push((Ipv4Addr::LOCALHOST.into(), None));
        }
        // A query that came back to this server would loop forever.
        named.retain(|(address, _)| !self.own.contains(address));
        let (count, configured) = (named.len(), configured_timeout(&self.text).unwrap_or(CLIENT_TIMEOUT));
        let upstream = |(place, (address, link))| Upstream {
            address: SocketAddr::new(address, self.port),
            link,
            timeout: configured.min(timeout_share(place, count)).max(MIN_TIMEOUT),
        };
        named.into_iter().enumerate().map(upstream).collect()
    }
}

/// Returns the timeout for the resolver at index `place`, so that all `count` resolvers can be tried before the client times
/// out. The first gets half of the total time, because it may be slow and yet the only one that knows a name.
fn timeout_share(place: usize, count: usize) -> Duration {
    let others = u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX);
    match (place, others) {
        (_, 0) => CLIENT_TIMEOUT,
        (0, _) => CLIENT_TIMEOUT / 2,
        _ => CLIENT_TIMEOUT / 2 / others,
    }
}
