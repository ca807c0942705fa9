//! A DNS server for containers. It answers for containers' names and addresses from a [`Directory`], and relays all other queries
//! to the host's resolvers.
//!
//! Relayed messages are not rewritten or cached (RFC 5625), so DNSSEC records and flags reach the client as the resolver sent them.

mod answer;
mod relay;
mod resolvers;
mod slots;
mod socket;
#[cfg(test)]
mod tests;
mod zone;

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use thiserror::Error;
use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};
use tracing::Dispatch;
use tracing::dispatcher::with_default;

use answer::Answers;
use resolvers::Resolvers;
use slots::Limit;
use socket::Sockets;

/// The file that names the host's resolvers.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The file that names those which systemd-resolved asks, if that is the host's only one (systemd-resolved(8)).
const RESOLVED_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Threads on which a [`Directory`] may block. More questions wait for them.
const BLOCKING: usize = 16;

/// The kind of a client, which decides what it may look up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    /// A container of Tartan's. It may omit the zone from the names of other containers.
    Member,
    /// A container that is only in internal networks of Tartan's. It resolves containers as a member does, but nothing else.
    InternalMember,
    /// The host, or a container of another network.
    Guest,
    /// A client that gets no reply.
    Ignored,
}

/// The result of a reverse lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owner {
    /// The address is not in a range of containers, so the host's resolvers are responsible.
    Outside,
    /// The address is in a range of containers, but none has it.
    Nobody,
    /// The container of this name, without the zone, has the address.
    Container(String),
}

/// Whether an answer depends on the containers' health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// Unhealthy containers are omitted, unless all are unhealthy.
    Preferred,
    Ignored,
}

/// Knows the names and addresses of containers.
pub trait Directory: Send + Sync + 'static {
    /// Classifies a client. Must not block.
    fn client(&self, address: IpAddr) -> Client;

    /// Returns the resolvers that were chosen for a client. The host's resolvers are asked if they all fail. Must not block.
    fn resolvers(&self, _client: IpAddr) -> Vec<IpAddr> {
        Vec::new()
    }

    /// Returns the addresses at which a client reaches the containers of a name, which is given without the zone. The list is empty
    /// if there are none. May block for a second.
    ///
    /// # Errors
    /// Fails if the answer is not known now.
    fn addresses(&self, name: &str, client: IpAddr, health: Health) -> Result<Vec<IpAddr>, NotNow>;

    /// Returns the container that has an address. May block for a second.
    ///
    /// # Errors
    /// Fails if the answer is not known now.
    fn owner(&self, address: IpAddr, client: IpAddr) -> Result<Owner, NotNow>;
}

/// It is not known now whether a name exists (SERVFAIL).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotNow;

/// Why there is no server.
#[derive(Debug, Error)]
pub enum NamesError {
    /// A socket cannot be bound to the address.
    #[error("cannot listen on {address}")]
    Bind {
        /// The address.
        address: IpAddr,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// There is no thread or no runtime.
    #[error("cannot start the DNS server thread")]
    Start(#[source] io::Error),
}

/// A server; it ends when this is dropped.
#[derive(Debug)]
pub struct NameServer {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
    ports: Vec<Ports>,
}

/// The ports that the kernel has chosen for the server's sockets on one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// The address.
    pub address: IpAddr,
    /// The port of the UDP socket.
    pub udp: u16,
    /// The port of the TCP socket.
    pub tcp: u16,
}

/// Where things are, and how much is done at once.
struct Settings {
    /// The port of the host's resolvers.
    port: u16,
    /// The file that names the host's resolvers.
    resolv_conf: PathBuf,
    /// How often that is read again.
    look: Duration,
    /// Questions by UDP that an address answers at once; more are dropped, and clients repeat them. Questions for containers
    /// and forwarded ones each have this limit, so a silent resolver does not affect the names of containers.
    questions: Limit,
    /// Connections that it has at once; more are closed.
    connections: Limit,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            port: 53,
            resolv_conf: RESOLV_CONF.into(),
            look: Duration::from_secs(5),
            questions: Limit { total: 1024, per_client: 256 },
            connections: Limit { total: 128, per_client: 32 },
        }
    }
}

/// Returns the resolvers that this host asks over the network.
pub fn host_resolvers() -> Vec<IpAddr> {
    resolvers::named_in(&[RESOLV_CONF, RESOLVED_CONF].map(Path::new))
}

impl NameServer {
    /// Listens on free UDP and TCP ports of these addresses. The caller directs port 53 to [`NameServer::ports`].
    ///
    /// # Errors
    /// Fails if an address is not on this host.
    pub fn start(listen: &[IpAddr], directory: Arc<dyn Directory>) -> Result<NameServer, NamesError> {
        NameServer::start_with(Settings::default(), listen, directory)
    }

    /// Returns the ports on which the server listens.
    pub fn ports(&self) -> &[Ports] {
        &self.ports
    }

    fn start_with(
        settings: Settings,
        listen: &[IpAddr],
        directory: Arc<dyn Directory>,
    ) -> Result<NameServer, NamesError> {
        let runtime = Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .max_blocking_threads(BLOCKING)
            .thread_name("name-lookup")
            .build()
            .map_err(NamesError::Start)?;
        let context = runtime.enter();
        let bind = |address: &IpAddr| {
            Sockets::bind(*address).map_err(|source| NamesError::Bind { address: *address, source })
        };
        let sockets = listen.iter().map(bind).collect::<Result<Vec<_>, _>>()?;
        drop(context);
        let ports = sockets.iter().map(Sockets::ports).collect();
        let (stop, stopped) = oneshot::channel();
        let own = listen.to_vec();
        let run = move || {
            runtime.block_on(async {
                let resolvers = Resolvers::new(&settings, own);
                let (sender, upstreams) = watch::channel(resolvers.upstreams());
                let answers = Arc::new(Answers::new(upstreams, directory));
                for sockets in sockets {
                    sockets.serve(&settings, &answers);
                }
                tokio::spawn(resolvers.follow(sender));
                // Also when the other end is dropped.
                let _: Result<(), _> = stopped.await;
            });
            runtime.shutdown_background();
        };
        // hickory logs odd questions, by which a container could fill the disk.
        let run = move || with_default(&Dispatch::none(), run);
        let thread = thread::Builder::new().name("names".into()).spawn(run).map_err(NamesError::Start)?;
        Ok(NameServer { stop: Some(stop), thread: Some(thread), ports })
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}
