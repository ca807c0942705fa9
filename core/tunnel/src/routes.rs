//! The routing table, which maps a packet's destination address to a peer.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;

use tartan_model::{Cidr, Family};

/// Peer indexes by address range. The longest matching prefix wins.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    peers: HashMap<Cidr, usize>,
    /// The prefix lengths in use, longest first. There are only a few.
    lengths: Vec<(Family, u8)>,
}

impl Routes {
    pub(crate) fn add(&mut self, range: Cidr, peer: usize) {
        self.peers.insert(range, peer);
        let length = (range.family(), range.length());
        if !self.lengths.contains(&length) {
            self.lengths.push(length);
            self.lengths.sort_by_key(|(_, length)| Reverse(*length));
        }
    }

    pub(crate) fn find(&self, address: IpAddr) -> Option<usize> {
        let lengths = self.lengths.iter().filter(|(family, _)| *family == Family::of(address));
        let mut ranges = lengths.filter_map(|(_, length)| Cidr::containing(address, *length));
        ranges.find_map(|range| self.peers.get(&range).copied())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    #[test]
    fn the_longest_prefix_decides() {
        let mut routes = Routes::default();
        let ranges = ["10.1.0.0/16", "10.1.2.0/24", "10.1.2.3/32", "fd01::/16", "fd01:2::/64"];
        for (peer, range) in ranges.into_iter().enumerate() {
            routes.add(range.parse().unwrap(), peer);
        }
        for (address, peer) in [
            ("10.1.9.9", Some(0)),
            ("10.1.2.9", Some(1)),
            ("10.1.2.3", Some(2)),
            ("fd01:3::1", Some(3)),
            ("fd01:2::1", Some(4)),
            ("10.2.0.1", None),
            ("::1", None),
        ] {
            assert_eq!(routes.find(address.parse().unwrap()), peer, "{address}");
        }
    }
}
