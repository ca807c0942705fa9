//! The host's resolvers, as `resolv.conf` names them.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hickory_server::proto::rr::{LowerName, Name, RecordType, TSigResponseContext};
use hickory_server::resolver::config::NameServerConfig;
use hickory_server::resolver::system_conf::parse_resolv_conf;
use hickory_server::server::{Request, RequestInfo};
use hickory_server::store::forwarder::{ForwardConfig, ForwardZoneHandler};
use hickory_server::zone_handler::{
    AuthLookup, AxfrPolicy, Catalog, LookupControlFlow, LookupOptions, ZoneHandler, ZoneType,
};
use tokio::sync::watch;

use crate::Settings;
use crate::upstream_sockets::UpstreamSockets;

/// Answers of each resolver that are kept.
const MAX_CACHED: u64 = 1024;
/// How long clients wait for an answer (resolv.conf(5), `timeout`).
const PATIENCE: Duration = Duration::from_secs(5);
/// The shortest time that one resolver may take: glibc reads `timeout:0` as this, too (resolv/res_send.c).
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The resolvers that these files name, but those on loopback.
pub(crate) fn named_in(files: &[&Path]) -> Vec<IpAddr> {
    let texts = files.iter().filter_map(|file| fs::read(file).ok());
    let named = texts.flat_map(|text| servers(&text)).map(|(address, _)| address);
    named.filter(|address| !address.is_loopback()).collect()
}

/// Returns the address of each resolver, and the link that follows a link-local one after a `%`. hickory's parser drops the link, and
/// refuses names such as `eth0.5`.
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

/// Makes the zones that questions are answered by.
pub(crate) struct Resolvers {
    resolv_conf: PathBuf,
    look: Duration,
    port: u16,
    /// The addresses of this server.
    own: Vec<IpAddr>,
    containers: Arc<dyn ZoneHandler>,
    /// What the file said last.
    text: Vec<u8>,
}

impl Resolvers {
    pub(crate) fn new(settings: &Settings, own: Vec<IpAddr>, containers: Arc<dyn ZoneHandler>) -> Resolvers {
        let Settings { resolv_conf, look, port, .. } = settings;
        let text = fs::read(resolv_conf).unwrap_or_default();
        Resolvers { resolv_conf: resolv_conf.clone(), look: *look, port: *port, own, containers, text }
    }

    /// The zone of containers, and all others if the host has resolvers for them.
    pub(crate) fn zones(&self) -> Arc<Catalog> {
        let mut catalog = Catalog::new();
        catalog.upsert(self.containers.origin().clone(), vec![self.containers.clone()]);
        let upstreams = self.upstreams();
        if !upstreams.is_empty() {
            catalog.upsert(LowerName::from(Name::root()), upstreams);
        }
        Arc::new(catalog)
    }

    /// Makes the zones again whenever the file has changed.
    pub(crate) async fn follow(mut self, zones: watch::Sender<Arc<Catalog>>) {
        loop {
            tokio::time::sleep(self.look).await;
            let text = fs::read(&self.resolv_conf).unwrap_or_default();
            // An empty one is about to be written.
            if !text.is_empty() && text != self.text {
                self.text = text;
                zones.send_replace(self.zones());
            }
        }
    }

    /// The host's resolvers in their order, as the host itself asks them: the first may know names that the others deny. Each is a
    /// zone of its own, because hickory's pool gives all of them together the time that one may take, and so never asks the second
    /// while the first is silent.
    fn upstreams(&self) -> Vec<Arc<dyn ZoneHandler>> {
        // A question that came back to this server would go round for ever.
        let is_other = |(address, _): &(IpAddr, Option<String>)| !self.own.contains(address);
        let others: Vec<_> = servers(&self.text).into_iter().filter(is_other).collect();
        // hickory refuses a file in which it finds no resolver.
        let mut options = parse_resolv_conf(&self.text).map(|(_, options)| options).unwrap_or_default();
        let count = others.len();
        // Within that time, hickory repeats a question that may have been lost.
        options.attempts = 0;
        options.edns0 = true;
        options.cache_size = MAX_CACHED;
        let upstream = |(place, (address, link))| -> Option<Arc<dyn ZoneHandler>> {
            let mut options = options.clone();
            options.timeout = options.timeout.min(share(place, count)).max(MIN_TIMEOUT);
            let mut server = NameServerConfig::udp_and_tcp(address);
            server.connections.iter_mut().for_each(|connection| connection.port = self.port);
            let config = ForwardConfig { name_servers: vec![server], options: Some(options) };
            let sockets = UpstreamSockets::new(link);
            let zone = ForwardZoneHandler::builder_with_config(config, sockets).build().ok()?;
            Some(Arc::new(Upstream(zone)))
        };
        others.into_iter().enumerate().filter_map(upstream).collect()
    }
}

/// Returns how long the resolver at a place may take, so that each gets its turn while the client waits. The first has half of that
/// time: it may be slow, and the only one that knows a name.
fn share(place: usize, count: usize) -> Duration {
    let others = u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX);
    match (place, others) {
        (_, 0) => PATIENCE,
        (0, _) => PATIENCE / 2,
        _ => PATIENCE / 2 / others,
    }
}

/// One resolver of the host. While it fails, the next one is asked.
struct Upstream(ForwardZoneHandler<UpstreamSockets>);

/// Passes an answer on, also that there is no such name or record, and leaves the question to the next resolver otherwise.
fn answer_or_skip(found: LookupControlFlow<AuthLookup>) -> LookupControlFlow<AuthLookup> {
    match found.map_result() {
        Some(Ok(records)) => LookupControlFlow::Break(Ok(records)),
        Some(Err(error)) if error.is_no_records_found() => LookupControlFlow::Break(Err(error)),
        _ => LookupControlFlow::Skip,
    }
}

#[async_trait]
impl ZoneHandler for Upstream {
    fn zone_type(&self) -> ZoneType {
        self.0.zone_type()
    }

    fn axfr_policy(&self) -> AxfrPolicy {
        self.0.axfr_policy()
    }

    fn origin(&self) -> &LowerName {
        self.0.origin()
    }

    async fn lookup(
        &self,
        name: &LowerName,
        kind: RecordType,
        request: Option<&RequestInfo<'_>>,
        options: LookupOptions,
    ) -> LookupControlFlow<AuthLookup> {
        answer_or_skip(self.0.lookup(name, kind, request, options).await)
    }

    async fn search(
        &self,
        request: &Request,
        options: LookupOptions,
    ) -> (LookupControlFlow<AuthLookup>, Option<TSigResponseContext>) {
        let (found, context) = self.0.search(request, options).await;
        (answer_or_skip(found), context)
    }

    async fn nsec_records(&self, name: &LowerName, options: LookupOptions) -> LookupControlFlow<AuthLookup> {
        self.0.nsec_records(name, options).await
    }

    fn metrics_label(&self) -> &'static str {
        self.0.metrics_label()
    }
}
