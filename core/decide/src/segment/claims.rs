//! Who claims which MAC and IP address in the segment over all nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::{Endpoint, Mac, NodeId};
use tartan_objects::endpoint::PublishedEndpoint;

const LEAST_NODE: NodeId = NodeId::from_bytes([0; 16]);
const GREATEST_NODE: NodeId = NodeId::from_bytes([u8::MAX; 16]);
const LEAST_MAC: Mac = Mac::from_bytes([0; 6]);
const GREATEST_MAC: Mac = Mac::from_bytes([u8::MAX; 6]);

/// What a pod's interface claims.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Claimed {
    pub(crate) mac: Mac,
    since_ms: u64,
    pub(crate) addresses: Vec<IpAddr>,
}

impl Claimed {
    /// What a node publishes; None where its network is no segment.
    pub(crate) fn published(published: &PublishedEndpoint) -> Option<Claimed> {
        // Nobody is later than a node with its own address.
        let since_ms = published.since_ms.min(u64::MAX - 1);
        Some(Claimed { mac: published.mac?, since_ms, addresses: published.addresses.clone() })
    }

    /// What a pod of this node has.
    pub(crate) fn own(endpoint: &Endpoint) -> Claimed {
        let Endpoint { mac, since_ms, addresses, .. } = endpoint;
        Claimed { mac: *mac, since_ms: *since_ms, addresses: addresses.clone() }
    }
}

/// All claims, in order: of those to one address the last one counts. Each with how many interfaces make it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Claims {
    macs: BTreeMap<(Mac, u64, NodeId), u32>,
    addresses: BTreeMap<(IpAddr, u64, NodeId, Mac), u32>,
}

impl Claims {
    /// Notes that a node has a MAC address of its own, or is gone. Nobody takes it from there.
    pub(crate) fn set_node(&mut self, mac: Mac, node: NodeId, is_there: bool) {
        let key = (mac, u64::MAX, node);
        if is_there {
            self.macs.insert(key, 1);
        } else {
            self.macs.remove(&key);
        }
    }

    pub(crate) fn add(&mut self, node: NodeId, claimed: &Claimed) {
        let Claimed { mac, since_ms, addresses } = claimed;
        *self.macs.entry((*mac, *since_ms, node)).or_default() += 1;
        for address in addresses {
            *self.addresses.entry((*address, *since_ms, node, *mac)).or_default() += 1;
        }
    }

    pub(crate) fn remove(&mut self, node: NodeId, claimed: &Claimed) {
        let Claimed { mac, since_ms, addresses } = claimed;
        take_one(&mut self.macs, &(*mac, *since_ms, node));
        for address in addresses {
            take_one(&mut self.addresses, &(*address, *since_ms, node, *mac));
        }
    }

    /// The nodes that claim a MAC address, the last one at the end.
    pub(crate) fn of_mac(&self, mac: Mac) -> impl DoubleEndedIterator<Item = (NodeId, Mac)> {
        let all = (mac, 0, LEAST_NODE)..=(mac, u64::MAX, GREATEST_NODE);
        self.macs.range(all).map(|((mac, _, node), _)| (*node, *mac))
    }

    /// The nodes that claim an IP address, each with the MAC address that has it there.
    pub(crate) fn of_address(&self, address: IpAddr) -> impl DoubleEndedIterator<Item = (NodeId, Mac)> {
        let all = (address, 0, LEAST_NODE, LEAST_MAC)..=(address, u64::MAX, GREATEST_NODE, GREATEST_MAC);
        self.addresses.range(all).map(|((_, _, node, mac), _)| (*node, *mac))
    }

    /// When one of these addresses was claimed last by a pod.
    pub(crate) fn last(&self, mac: Mac, addresses: &[IpAddr]) -> Option<u64> {
        let of_mac = self.macs.range((mac, 0, LEAST_NODE)..(mac, u64::MAX, LEAST_NODE)).next_back();
        let of_mac = of_mac.map(|((_, since_ms, _), _)| *since_ms);
        let of_addresses = addresses.iter().filter_map(|address| {
            let all = (*address, 0, LEAST_NODE, LEAST_MAC)..(*address, u64::MAX, LEAST_NODE, LEAST_MAC);
            self.addresses.range(all).next_back().map(|((_, since_ms, ..), _)| *since_ms)
        });
        of_mac.into_iter().chain(of_addresses).max()
    }

    /// All claims to MAC addresses, those to one address together and in order.
    pub(crate) fn macs(&self) -> impl Iterator<Item = (Mac, NodeId)> {
        self.macs.keys().map(|(mac, _, node)| (*mac, *node))
    }
}

fn take_one<K: Ord>(counts: &mut BTreeMap<K, u32>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}
