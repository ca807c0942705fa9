//! The peers of the WireGuard device, and the changes that turn one set of peers into another.
//!
//! They are not rows, because the kernel does not report their changes. The private key never appears here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use tartan_model::{Cidr, PublicKey};

/// A peer that exists for a moment, to take addresses from other peers. Linux 6.12 cannot remove a single allowed address, and
/// replacing a peer's whole list would drop its packets meanwhile.
const DISCARD: PublicKey = PublicKey::from_bytes(*b"tartan: discards unused prefixes");

/// The peers of a WireGuard device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WireGuardPeers {
    pub peers: BTreeMap<PublicKey, WireGuardPeer>,
    /// The peer that receives packets to each range, and that alone may send packets from it.
    pub allowed: BTreeMap<Cidr, PublicKey>,
    /// The peers that keep the endpoint which the kernel has learned from their packets. The kernel does not store this.
    pub roaming: BTreeSet<PublicKey>,
}

/// The settings of one peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WireGuardPeer {
    pub endpoint: Option<SocketAddr>,
    /// The interval of keepalive packets in seconds, or 0 for none.
    pub keepalive: u16,
    /// True if another program has set a preshared key, which the peer does not have.
    pub has_preshared_key: bool,
}

/// A change to the device's peers. No change recreates a peer, which would interrupt its traffic for up to 15 s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerChange {
    /// Adds a peer, or changes its settings.
    Set(PublicKey, WireGuardPeer),
    /// Gives a range to a peer, and takes it from any other peer.
    Allow(PublicKey, Cidr),
    /// Removes a peer with its ranges.
    Remove(PublicKey),
}

impl WireGuardPeers {
    /// Returns the changes that turn the `observed` peers into these, in the order in which they must be applied.
    pub fn changes_from(&self, observed: &WireGuardPeers) -> Vec<PeerChange> {
        let mut changes = Vec::new();
        for (key, wanted) in &self.peers {
            let found = observed.peers.get(key);
            let learned = found.filter(|_| self.roaming.contains(key)).and_then(|it| it.endpoint);
            if found != Some(&WireGuardPeer { endpoint: learned.or(wanted.endpoint), ..*wanted }) {
                changes.push(PeerChange::Set(*key, *wanted));
            }
        }
        let missing = self.allowed.iter().filter(|(range, key)| observed.allowed.get(range) != Some(key));
        changes.extend(missing.map(|(range, key)| PeerChange::Allow(*key, *range)));
        let unwanted = observed.peers.keys().filter(|key| !self.peers.contains_key(key));
        changes.extend(unwanted.copied().map(PeerChange::Remove));
        let is_unused = |(range, key): &(&Cidr, &PublicKey)| {
            self.peers.contains_key(key) && !self.allowed.contains_key(range)
        };
        let before = changes.len();
        changes.extend(
            observed.allowed.iter().filter(is_unused).map(|(range, _)| PeerChange::Allow(DISCARD, *range)),
        );
        changes.extend((changes.len() > before).then_some(PeerChange::Remove(DISCARD)));
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> PublicKey {
        PublicKey::from_bytes([byte; 32])
    }

    fn range(number: u8) -> Cidr {
        format!("10.244.{number}.0/24").parse().unwrap()
    }

    fn peer(host: u8, keepalive: u16) -> WireGuardPeer {
        WireGuardPeer {
            endpoint: Some(([192, 0, 2, host], 8477).into()),
            keepalive,
            has_preshared_key: false,
        }
    }

    /// Returns the peers that have these ranges, given as pairs of range and key.
    fn peers(allowed: &[(u8, u8)]) -> WireGuardPeers {
        WireGuardPeers {
            peers: allowed.iter().map(|(_, owner)| (key(*owner), peer(1, 0))).collect(),
            allowed: allowed.iter().map(|(number, owner)| (range(*number), key(*owner))).collect(),
            roaming: BTreeSet::new(),
        }
    }

    #[test]
    fn ranges_move_and_end_without_a_change_to_their_peers() {
        let before = peers(&[(1, 1), (2, 1), (3, 1), (4, 2)]);
        assert_eq!(before.changes_from(&before), []);
        let expected = [
            PeerChange::Allow(key(2), range(2)),
            PeerChange::Allow(DISCARD, range(3)),
            PeerChange::Remove(DISCARD),
        ];
        assert_eq!(peers(&[(1, 1), (2, 2), (4, 2)]).changes_from(&before), expected);
    }

    #[test]
    fn a_new_key_takes_over_the_ranges_of_the_old_one() {
        let expected = [
            PeerChange::Set(key(2), peer(1, 0)),
            PeerChange::Allow(key(2), range(1)),
            PeerChange::Remove(key(1)),
        ];
        assert_eq!(peers(&[(1, 2)]).changes_from(&peers(&[(1, 1), (5, 1)])), expected);
    }

    #[test]
    fn an_endpoint_is_repaired_unless_the_peer_roams() {
        let at =
            |host| WireGuardPeers { peers: [(key(1), peer(host, 25))].into(), ..WireGuardPeers::default() };
        assert_eq!(at(1).changes_from(&at(9)), [PeerChange::Set(key(1), peer(1, 25))]);
        assert_eq!(WireGuardPeers { roaming: [key(1)].into(), ..at(1) }.changes_from(&at(9)), []);
    }
}
