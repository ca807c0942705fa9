//! Sockets for the BGP speaker ([`tartan_bgp`]): one thread that runs its TCP connections, and one for BFD.

mod bfd;
mod connection;
mod listener;
mod monitor;
mod reason;
mod server;
mod session_log;
#[allow(unsafe_code, reason = "socket options that no library wraps")]
mod sys;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use tartan_bgp::bfd::Watch;
use tartan_bgp::{AnyCommunity, LearnedRoute, PeerConfig};
use tartan_model::Cidr;
use thiserror::Error;

pub use server::Server;

/// BGP's TCP port.
pub const PORT: u16 = 179;

/// The desired configuration of the speaker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Desired {
    /// The peers, by address.
    pub peers: BTreeMap<IpAddr, PeerConfig>,
    /// The prefixes that the speaker originates, each with its communities.
    pub own: BTreeMap<Cidr, Vec<AnyCommunity>>,
    /// The peers that are monitored with BFD, by address.
    pub bfd: BTreeMap<IpAddr, Watch>,
}

/// Changed prefixes, each with its new route. A route without next hops means that the prefix was withdrawn.
pub type Routes = Vec<(Cidr, LearnedRoute)>;

/// What the speaker reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// Routes changed.
    Routes(Routes),
    /// Initial convergence is complete: since the speaker started, every peer has either announced its routes or failed to
    /// answer.
    Settled,
}

/// Why the speaker cannot run.
#[derive(Debug, Error)]
pub enum ServerError {
    /// The speaker cannot listen on its TCP port.
    #[error("cannot listen on {address} for BGP: {source}{}", hint(source))]
    Listen {
        /// The address and port.
        address: SocketAddr,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A thread or file descriptor cannot be created.
    #[error("cannot start the BGP speaker")]
    Start(#[source] io::Error),
}

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "; another BGP speaker runs here, such as BIRD, FRR or GoBGP",
        io::ErrorKind::PermissionDenied => "; give the agent's container the capability NET_BIND_SERVICE",
        _ => "",
    }
}
