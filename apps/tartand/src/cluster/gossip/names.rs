//! Resolves the host names of configured peers. A DNS lookup may take seconds, so it can run in a separate thread.

use std::net::{SocketAddr, ToSocketAddrs};
use std::thread;

use tracing::{debug, warn};

use crate::config::PeerAddress;

/// Resolves peers to socket addresses, skipping names that do not resolve. Blocks during the lookups.
pub(super) fn addresses(peers: &[PeerAddress]) -> Vec<SocketAddr> {
    let found = |peer: &PeerAddress| match (peer.host.as_str(), peer.port.get()).to_socket_addrs() {
        Ok(found) => found.collect(),
        Err(error) => {
            debug!("cannot look up {}: {error}", peer.host);
            Vec::new()
        }
    };
    peers.iter().flat_map(found).collect()
}

/// Resolves the peers that are given by host name in a new thread, and passes their addresses to `take`. Does nothing
/// if all peers are IP addresses.
pub(super) fn look_up(peers: &[PeerAddress], take: impl FnOnce(Vec<SocketAddr>) + Send + 'static) {
    let names: Vec<PeerAddress> = peers.iter().filter(|peer| peer.address().is_none()).cloned().collect();
    if names.is_empty() {
        return;
    }
    let work = move || take(addresses(&names));
    if let Err(error) = thread::Builder::new().name("mesh-names".into()).spawn(work) {
        warn!("cannot look up the names of other nodes: {error}");
    }
}
