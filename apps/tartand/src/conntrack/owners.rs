//! Recognizes a pod that has moved within a layer 2 segment. It keeps its name, its MAC address, and its connections.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use tartan_model::{Mac, PodName};

/// The most recent pod at each address of a layer 2 segment, stored as a hash of its name and MAC address.
#[derive(Default)]
pub(super) struct Owners {
    latest: BTreeMap<IpAddr, u64>,
    hasher: RandomState,
}

impl Owners {
    /// Returns true if this pod is the most recent owner of all of these addresses.
    pub(super) fn is_latest(&self, pod: &PodName, mac: Mac, addresses: &[IpAddr]) -> bool {
        let hash = self.hasher.hash_one((pod, mac));
        addresses.iter().all(|address| self.latest.get(address) == Some(&hash))
    }

    pub(super) fn record(&mut self, pod: &PodName, mac: Mac, addresses: &[IpAddr]) {
        let hash = self.hasher.hash_one((pod, mac));
        self.latest.extend(addresses.iter().map(|address| (*address, hash)));
    }

    /// Returns true if an address is known to belong to a segment, so that its pod may move to another node.
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.latest.contains_key(&address)
    }
}
