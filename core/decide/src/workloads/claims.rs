//! Who claims which MAC and IP address in the segment over all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Endpoint, Mac, NodeId};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::network::Network;

use crate::segment::is_for_pods;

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
#[derive(Debug, Clone)]
pub(crate) struct Claims {
    local: NodeId,
    macs: BTreeMap<(Mac, u64, NodeId), u32>,
    addresses: BTreeMap<(IpAddr, u64, NodeId, Mac), u32>,
}

impl Claims {
    pub(super) fn new(local: NodeId) -> Claims {
        let mut claims = Claims { local, macs: BTreeMap::new(), addresses: BTreeMap::new() };
        for mac in [Mac::of_node(&local), Mac::GATEWAY] {
            claims.set_node(mac, local, true);
        }
        claims
    }

    /// Returns the winning claim: one of this node if there is one, otherwise the last.
    fn winner(&self, mut claims: impl DoubleEndedIterator<Item = (NodeId, Mac)>) -> Option<(NodeId, Mac)> {
        let last = claims.next_back()?;
        let is_own = |(node, _): &(NodeId, Mac)| *node == self.local;
        if is_own(&last) { Some(last) } else { claims.find(is_own).or(Some(last)) }
    }

    /// Returns true if frames to a MAC address go to this node.
    pub(crate) fn has_mac(&self, node: &NodeId, mac: Mac) -> bool {
        self.winner(self.of_mac(mac)) == Some((*node, mac))
    }

    /// Returns the node and the MAC address of the pod that has an IP address.
    pub(crate) fn owner_of(&self, network: &Network, address: IpAddr) -> Option<(NodeId, Mac)> {
        is_for_pods(network, address).then(|| self.winner(self.of_address(address)))?
    }

    /// Returns true if an IP address belongs to the pod with this node and MAC address.
    pub(crate) fn has_address(&self, network: &Network, node: &NodeId, address: IpAddr, mac: Mac) -> bool {
        self.owner_of(network, address) == Some((*node, mac))
    }

    /// Returns the MAC addresses at each node, including the node's own.
    pub(crate) fn macs_by_node(&self) -> BTreeMap<NodeId, Vec<Mac>> {
        let mut macs: BTreeMap<NodeId, Vec<Mac>> = BTreeMap::new();
        let claims: Vec<(Mac, NodeId)> = self.macs().collect();
        for of_one in claims.chunk_by(|(one, _), (other, _)| one == other) {
            if let Some((node, mac)) = self.winner(of_one.iter().map(|(mac, node)| (*node, *mac))) {
                macs.entry(node).or_default().push(mac);
            }
        }
        macs
    }

    /// Returns the timestamp for a new claim. It is later than all existing claims to these addresses, even if clocks differ.
    pub(crate) fn claim_time(&self, mac: Mac, addresses: &[IpAddr], clock_ms: u64) -> u64 {
        let after = self.last(mac, addresses).map_or(0, |last| last.saturating_add(1));
        clock_ms.max(after).min(u64::MAX - 1)
    }

    /// Returns the nodes that claim any of these addresses.
    pub(crate) fn claimants(&self, macs: &BTreeSet<Mac>, addresses: &BTreeSet<IpAddr>) -> BTreeSet<NodeId> {
        let by_mac = macs.iter().flat_map(|mac| self.of_mac(*mac));
        let by_address = addresses.iter().flat_map(|address| self.of_address(*address));
        by_mac.chain(by_address).map(|(node, _)| node).collect()
    }

    /// Replaces the claim of one interface on a node.
    pub(super) fn replace(
        &mut self,
        node: NodeId,
        old: Option<Claimed>,
        new: Option<Claimed>,
    ) -> MovedClaims {
        if let Some(old) = &old {
            self.remove(node, old);
        }
        if let Some(new) = &new {
            self.add(node, new);
        }
        let both = || old.iter().chain(&new);
        MovedClaims {
            macs: both().map(|claimed| claimed.mac).collect(),
            addresses: both().flat_map(|claimed| &claimed.addresses).copied().collect(),
        }
    }

    /// Notes that a node has a MAC address of its own, or is gone. Nobody takes it from there.
    pub(super) fn set_node(&mut self, mac: Mac, node: NodeId, is_there: bool) {
        let key = (mac, u64::MAX, node);
        if is_there {
            self.macs.insert(key, 1);
        } else {
            self.macs.remove(&key);
        }
    }

    fn add(&mut self, node: NodeId, claimed: &Claimed) {
        let Claimed { mac, since_ms, addresses } = claimed;
        *self.macs.entry((*mac, *since_ms, node)).or_default() += 1;
        for address in addresses {
            *self.addresses.entry((*address, *since_ms, node, *mac)).or_default() += 1;
        }
    }

    fn remove(&mut self, node: NodeId, claimed: &Claimed) {
        let Claimed { mac, since_ms, addresses } = claimed;
        take_one(&mut self.macs, &(*mac, *since_ms, node));
        for address in addresses {
            take_one(&mut self.addresses, &(*address, *since_ms, node, *mac));
        }
    }

    /// The nodes that claim a MAC address, the last one at the end.
    fn of_mac(&self, mac: Mac) -> impl DoubleEndedIterator<Item = (NodeId, Mac)> {
        let all = (mac, 0, LEAST_NODE)..=(mac, u64::MAX, GREATEST_NODE);
        self.macs.range(all).map(|((mac, _, node), _)| (*node, *mac))
    }

    /// The nodes that claim an IP address, each with the MAC address that has it there.
    pub(crate) fn of_address(&self, address: IpAddr) -> impl DoubleEndedIterator<Item = (NodeId, Mac)> {
        let all = (address, 0, LEAST_NODE, LEAST_MAC)..=(address, u64::MAX, GREATEST_NODE, GREATEST_MAC);
        self.addresses.range(all).map(|((_, _, node, mac), _)| (*node, *mac))
    }

    /// When one of these addresses was claimed last by a pod.
    fn last(&self, mac: Mac, addresses: &[IpAddr]) -> Option<u64> {
        let of_mac = self.macs.range((mac, 0, LEAST_NODE)..(mac, u64::MAX, LEAST_NODE)).next_back();
        let of_mac = of_mac.map(|((_, since_ms, _), _)| *since_ms);
        let of_addresses = addresses.iter().filter_map(|address| {
            let all = (*address, 0, LEAST_NODE, LEAST_MAC)..(*address, u64::MAX, LEAST_NODE, LEAST_MAC);
            self.addresses.range(all).next_back().map(|((_, since_ms, ..), _)| *since_ms)
        });
        of_mac.into_iter().chain(of_addresses).max()
    }

    /// All claims to MAC addresses, those to one address together and in order.
    fn macs(&self) -> impl Iterator<Item = (Mac, NodeId)> {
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

/// The addresses whose claims have changed, so that another claimant may have won.
pub(crate) struct MovedClaims {
    pub(crate) macs: BTreeSet<Mac>,
    pub(crate) addresses: BTreeSet<IpAddr>,
}
