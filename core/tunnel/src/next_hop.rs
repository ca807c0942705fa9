//! Routes to a peer: direct, or through relays.

use std::net::SocketAddr;

use tartan_model::NodeId;

use crate::Moment;
use crate::frame::{HEADER, Header, Kind, Label};
use crate::path::Path;

/// Maximum number of hops of a datagram. Three hops allow two relays.
const HOPS: u8 = 3;

/// The route of a datagram: its next hop, and the data for its relay header if it is relayed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Way {
    pub(crate) to: SocketAddr,
    /// The node numbers of this node and of the peer, if the datagram is relayed.
    ends: Option<[u32; 2]>,
}

impl Way {
    pub(crate) fn straight(to: SocketAddr) -> Way {
        Way { to, ends: None }
    }

    /// Returns a relayed route. `relay` is the address of the first relay, and `ends` has the node numbers of this node and of
    /// the peer.
    pub(crate) fn through(relay: SocketAddr, ends: [u32; 2]) -> Way {
        Way { to: relay, ends: Some(ends) }
    }

    /// Returns the length of the relay header, or 0 for a direct route.
    pub(crate) fn overhead(&self) -> usize {
        if self.ends.is_some() { HEADER } else { 0 }
    }

    /// Writes the relay header if the route needs one, and returns the rest of the datagram. `queue` is the receiver's queue.
    pub(crate) fn begin<'a>(&self, datagram: &'a mut [u8], queue: u8) -> &'a mut [u8] {
        let Some([source, destination]) = self.ends else { return datagram };
        let Some((place, rest)) = datagram.split_first_chunk_mut::<HEADER>() else { return &mut [] };
        let label = Label { kind: Kind::Relay, queue, has_partial_checksum: false, continues: false };
        *place = Header { label, cipher: None, hops: HOPS, source, destination, counter: 0 }.encode();
        rest
    }
}

/// A path to a peer through a relay.
#[derive(Debug)]
pub(crate) struct RelayPath {
    pub(crate) relay: NodeId,
    /// The probing state. Its datagram sizes include the relay header.
    pub(crate) path: Path,
}

impl RelayPath {
    /// `limit` is the largest datagram that the link to the relay accepts.
    pub(crate) fn new(relay: NodeId, limit: u16, now: Moment) -> RelayPath {
        RelayPath { relay, path: Path::new(limit, now) }
    }

    /// Returns a value that distinguishes probes through this relay from other probes.
    pub(crate) fn token(&self) -> u64 {
        // Never 0, because 0 identifies the direct path.
        self.relay.bytes().first_chunk().map_or(1, |bytes| u64::from_be_bytes(*bytes) | 1)
    }
}
