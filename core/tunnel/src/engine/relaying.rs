//! Passing datagrams on for other nodes, and having them pass on our own.

use std::net::SocketAddr;

use tartan_model::NodeId;

use crate::engine::Engine;
use crate::frame::{HEADER, Header};
use crate::peer::{Peer, datagram_limit, node_number};
use crate::way::Way;
use crate::{DropReason, Moment};

/// How many nodes are asked at once whether they reach a peer.
const MAX_ASKED: usize = 4;
/// Through how many nodes a handshake goes as long as none is known to reach the peer.
const MAX_HANDSHAKES: usize = 2;
/// The number of unanswered rounds of probes in which only the best relays are tried.
const BEST_ROUNDS: u32 = 4;

impl Engine {
    /// The way of datagrams to a peer.
    pub(super) fn way_to(&self, peer: &Peer) -> Way {
        self.detour(peer).unwrap_or_else(|| peer.straight())
    }

    /// The way to a peer through the node that passes datagrams on to it, if one does.
    pub(super) fn detour(&self, peer: &Peer) -> Option<Way> {
        let relay = self.peers.get(self.position(&peer.relay()?)?)?;
        Some(self.through(relay, peer))
    }

    pub(super) fn through(&self, relay: &Peer, peer: &Peer) -> Way {
        Way::through(relay.straight().to, [self.number, node_number(&peer.id)])
    }

    /// Asks other nodes whether they reach a peer.
    pub(super) fn ask_relays(&mut self, at: usize, now: Moment) {
        let Some(peer) = self.peers.get(at) else { return };
        let ask = |relay: &Peer| {
            let way = self.through(relay, peer);
            (relay.id, way, datagram_limit(self.settings.mtu, way.to))
        };
        let relays = self.relays_to_ask(peer, MAX_ASKED).into_iter().map(ask).collect();
        let Some(peer) = self.peers.get_mut(at) else { return };
        for (to, datagram) in peer.ask_through(relays, now) {
            self.outbox.push(to, 0, &datagram);
        }
    }

    /// Sends a datagram of a handshake. To a peer that does not answer it also goes through other nodes.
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
        let most = if known.is_some() { 0 } else { MAX_HANDSHAKES };
        let others = self.relays_to_ask(peer, most).into_iter().map(|relay| self.through(relay, peer));
        let ways: Vec<Way> = known.into_iter().chain(others).collect();
        for way in ways {
            let mut whole = vec![0; way.overhead() + datagram.len()];
            way.begin(&mut whole, 0).copy_from_slice(datagram);
            self.outbox.push(way.to, 0, &whole);
        }
    }

    /// Passes a datagram on that came from a peer: straight to its destination if that answers, else through one more node, but
    /// never back.
    pub(super) fn pass_on(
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
        // If the sender is this node's own relay, the straight path is the only one left, even if it is lossy.
        let next = match peer.relay().and_then(|relay| self.position(&relay)).filter(|relay| *relay != from) {
            Some(relay) => relay,
            None => Some(at).filter(|_| peer.path.is_alive() != Some(false))?,
        };
        let next = self.peers.get(next).filter(|_| next != from)?;
        (node_number(&next.id) != header.source).then(|| next.straight().to)
    }

    /// Returns up to `count` relays to try. In a large cluster, nodes do not publish the peers that they cannot reach
    /// at all, so the best candidates may all be cut off too. After some rounds, half of the result therefore rotates
    /// through the other candidates.
    fn relays_to_ask(&self, peer: &Peer, count: usize) -> Vec<&Peer> {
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

    /// The nodes that may reach a peer: first those that have not published otherwise, and of them the nearest.
    fn relays(&self, peer: &Peer) -> Vec<&Peer> {
        let is_other = |relay: &&Peer| relay.id != peer.id && Some(relay.id) != peer.relay();
        let mut relays: Vec<&Peer> =
            self.peers.iter().filter(is_other).filter(|relay| relay.passes_on()).collect();
        relays
            .sort_by_key(|relay| (!relay.reaches(peer), relay.location.is_hidden(), relay.path.round_trip()));
        relays
    }

    /// The position of a peer. They are in the order of their ids.
    fn position(&self, id: &NodeId) -> Option<usize> {
        self.peers.binary_search_by_key(id, |peer| peer.id).ok()
    }

    /// The position of the peer with this number in frames, which is what its id begins with.
    pub(super) fn numbered(&self, number: u32) -> Option<usize> {
        let at = self.peers.partition_point(|peer| node_number(&peer.id) < number);
        self.peers.get(at).filter(|peer| node_number(&peer.id) == number).map(|_| at)
    }
}
