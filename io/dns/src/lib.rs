//! A DNS server for containers. It answers for names in `tartan.` from a [`Directory`], and forwards all others to the host's resolvers.
//!
//! Messages, zones and the way to the resolvers are hickory's. Its `Server` is not used: it takes any number of connections, each of
//! which costs the agent a descriptor, and logs every question.

mod answer;
mod resolvers;
mod slots;
mod socket;
#[cfg(test)]
mod tests;
mod upstream_sockets;
mod zone;

use std::io;
use std::net::{IpAddr, SocketAddr};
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
use zone::ContainerZone;

/// The file that names the host's resolvers.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The file that names those which systemd-resolved asks, if that is the host's only one (systemd-resolved(8)).
const RESOLVED_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Threads on which a [`Directory`] may block. More questions wait for them.
const BLOCKING: usize = 16;

/// Knows the addresses of containers.
pub trait Directory: Send + Sync + 'static {
    /// Whether a client gets any answer. Must not block.
    fn serves(&self, _client: IpAddr) -> bool {
        true
    }

    /// The addresses at which a client reaches the container that is called so, without `.tartan`; None if there is no such
    /// container. May block for a second.
    ///
    /// # Errors
    /// When it is not known now; the client may ask again.
    fn addresses(&self, name: &str, client: Option<IpAddr>) -> Result<Option<Vec<IpAddr>>, NotNow>;
}

/// It is not known now whether a name exists (SERVFAIL).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotNow;

/// Why there is no server.
#[derive(Debug, Error)]
pub enum NamesError {
    /// The address or the port cannot be had.
    #[error(
        "cannot answer at {address}; if another DNS server of this node has the port, name the addresses that it listens at"
    )]
    Bind {
        /// Where.
        address: SocketAddr,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// There is no thread or no runtime.
    #[error("cannot start the thread that answers questions for names")]
    Start(#[source] io::Error),
}

/// A server; it ends when this is dropped.
#[derive(Debug)]
pub struct NameServer {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// Where things are, and how much is done at once.
struct Settings {
    /// The port of DNS: this server's and the resolvers'.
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
    /// Answers at port 53 of these addresses, by UDP and TCP.
    ///
    /// # Errors
    /// When an address is not on this host, or another program has its port.
    pub fn start(listen: &[IpAddr], directory: Arc<dyn Directory>) -> Result<NameServer, NamesError> {
        NameServer::start_with(Settings::default(), listen, directory)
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
            let address = SocketAddr::new(*address, settings.port);
            Sockets::bind(address).map_err(|source| NamesError::Bind { address, source })
        };
        let sockets = listen.iter().map(bind).collect::<Result<Vec<_>, _>>()?;
        drop(context);
        let (stop, stopped) = oneshot::channel();
        let own = listen.to_vec();
        let run = move || {
            runtime.block_on(async {
                let resolvers =
                    Resolvers::new(&settings, own, Arc::new(ContainerZone::new(directory.clone())));
                let (sender, zones) = watch::channel(resolvers.zones());
                let answers = Arc::new(Answers::new(zones, directory));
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
        Ok(NameServer { stop: Some(stop), thread: Some(thread) })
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
