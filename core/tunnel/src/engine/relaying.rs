//! Relays datagrams for other nodes, and finds relays for this node's own datagrams.

use std::net::SocketAddr;

use tartan_model::NodeId;

use crate::engine::Engine;
use crate::frame::{HEADER, Header};
use crate::next_hop::Way;
use crate::peer::{Peer, datagram_limit, node_number};
use crate::{DropReason, Moment};

/// Maximum number of candidate relays that are probed at once for one peer.
const MAX_PROBED_RELAYS: usize = 4;
/// Maximum number of candidate relays that a handshake is sent through while the peer has no relay.
const MAX_HANDSHAKE_RELAYS: usize = 2;
/// The number of unanswered rounds of probes in which only the best relays are tried.
const BEST_ROUNDS: u32 = 4;

impl Engine {
    /// Returns the route to a peer: through its relay if it has one, otherwise direct.
    pub(super) fn way_to(&self, peer: &Peer) -> Way {
        self.detour(peer).unwrap_or_else(|| peer.straight())
    }

    /// Returns the route through the peer's current relay, if it has one.
    pub(super) fn detour(&self, peer: &Peer) -> Option<Way> {
        let relay = self.peers.get(self.position(&peer.relay()?)?)?;
        Some(self.through(relay, peer))
    }

    pub(super) fn through(&self, relay: &Peer, peer: &Peer) -> Way {
        Way::through(relay.straight().to, [self.number, node_number(&peer.id)])
    }

    /// Probes the peer at index `at` through several candidate relays.
    pub(super) fn probe_relays(&mut self, at: usize, now: Moment) {
        let Some(peer) = self.peers.get(at) else { return };
        let ask = |relay: &Peer| {
            let way = self.through(relay, peer);
            (relay.id, way, datagram_limit(self.settings.mtu, way.to))
        };
        let relays = self.relays_to_probe(peer, MAX_PROBED_RELAYS).into_iter().map(ask).collect();
        let Some(peer) = self.peers.get_mut(at) else { return };
        for (to, datagram) in peer.probe_through(relays, now) {
            self.outbox.push(to, 0, &datagram);
        }
    }

    /// Sends a handshake datagram. If the peer does not answer directly, the datagram is also sent through relays.
    pub fn send_handshake(&mut self, to: SocketAddr, datagram: &[u8]) {
        let peer = self.by_address.find(to).and_then(|at| self.peers.get(at));
        // Any other address is the source of a handshake that arrived directly.
        let Some(peer) = peer.filter(|peer| peer.location.handshake_address() == to) else {
            return self.outbox.push(to, 0, datagram);
        };
        let straight = peer.location.for_handshakes();
        straight.into_iter().for_each(|to| self.outbox.push(to, 0, datagram));
        if !peer.may_be_relayed() || peer.path.lost() == 0 && straight.is_some() {
            return;
        }
        let known = self.detour(peer);
        let most = if known.is_some() { 0 } else { MAX_HANDSHAKE_RELAYS };
        let others = self.relays_to_probe(peer, most).into_iter().map(|relay| self.through(relay, peer));
        let ways: Vec<Way> = known.into_iter().chain(others).collect();
        for way in ways {
            let mut whole = vec![0; way.overhead() + datagram.len()];
            way.begin(&mut whole, 0).copy_from_slice(datagram);
            self.outbox.push(way.to, 0, &whole);
        }
    }

    /// Relays a datagram from the peer at index `from`. It goes directly to its destination if possible, otherwise through one
    /// more relay, but never back to its sender.
    pub(super) fn relay_datagram(
        &mut self,
        from: usize,
        header: &Header,
        ecn: u8,
        datagram: &mut [u8],
    ) -> Result<(), DropReason> {
        let hops = header.hops.saturating_sub(1);
        let next = self.next_hop(from, header).filter(|_| hops > 0).ok_or(DropReason::Unrouted)?;
        if let Some(place) = datagram.first_chunk_mut::<HEADER>() {
            *place = Header { hops, ..*header }.encode();
        }
        self.outbox.push(next, ecn, datagram);
        Ok(())
    }

    fn next_hop(&self, from: usize, header: &Header) -> Option<SocketAddr> {
        let at = self.numbered(header.destination)?;
        let peer = self.peers.get(at)?;
        // If the sender is this node's own relay, the direct path is the only one left, even if it is lossy.
        let next = match peer.relay().and_then(|relay| self.position(&relay)).filter(|relay| *relay != from) {
            Some(relay) => relay,
            None => (peer.path.is_alive() != Some(false)).then_some(at)?,
        };
        let next = self.peers.get(next).filter(|_| next != from)?;
        (node_number(&next.id) != header.source).then(|| next.straight().to)
    }

    /// Returns up to `count` relays to try. In a large cluster, nodes do not publish the peers that they cannot reach
    /// at all, so the best candidates may all be cut off too. After some rounds, half of the result therefore rotates
    /// through the other candidates.
    fn relays_to_probe(&self, peer: &Peer, count: usize) -> Vec<&Peer> {
        let (mut relays, rounds) = (self.relays(peer), peer.path.lost());
        if let Some(others) =
            relays.get_mut(count / 2..).filter(|others| others.len() > count / 2 && rounds > BEST_ROUNDS)
        {
            // Each node starts at another position.
            let offset = (self.number as usize).wrapping_add(rounds as usize * (count / 2));
            others.rotate_left(offset % others.len());
        }
        relays.truncate(count);
        relays
    }

    /// Returns the candidate relays for a peer, best first: nodes that have not published a failure to reach the peer, then
    /// nodes that are not hidden behind NAT, then by round-trip time.
    fn relays(&self, peer: &Peer) -> Vec<&Peer> {
        let is_other = |relay: &&Peer| relay.id != peer.id && Some(relay.id) != peer.relay();
        let mut relays: Vec<&Peer> =
            self.peers.iter().filter(is_other).filter(|relay| relay.can_act_as_relay()).collect();
        relays
            .sort_by_key(|relay| (!relay.reaches(peer), relay.location.is_hidden(), relay.path.round_trip()));
        relays
    }

    /// Returns the index of a peer. The peers are sorted by ID.
    fn position(&self, id: &NodeId) -> Option<usize> {
        self.peers.binary_search_by_key(id, |peer| peer.id).ok()
    }

    /// Returns the index of the peer with this node number. A node number is the first four bytes of the node's ID.
    pub(super) fn numbered(&self, number: u32) -> Option<usize> {
        let at = self.peers.partition_point(|peer| node_number(&peer.id) < number);
        self.peers.get(at).filter(|peer| node_number(&peer.id) == number).map(|_| at)
    }
}
