//! Tracks which node claims each MAC and IP address in the cluster-wide Ethernet segment, and which claim wins.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Endpoint, Mac, NodeId};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::network::Network;

use crate::segment::is_for_pods;

const MIN_NODE: NodeId = NodeId::from_bytes([0; 16]);

const MAX_NODE: NodeId = NodeId::from_bytes([u8::MAX; 16]);

const MIN_MAC: Mac = Mac::from_bytes([0; 6]);

const MAX_MAC: Mac = Mac::from_bytes([u8::MAX; 6]);

/// The MAC and IP addresses that one pod interface claims, and the time of the claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Claimed {
    pub(crate) mac: Mac,
    since_ms: u64,
    pub(crate) addresses: Vec<IpAddr>,
}

impl Claimed {
    /// Returns the claim of a published interface, or `None` if its network is not a segment.
    pub(crate) fn published(published: &PublishedEndpoint) -> Option<Claimed> {
        // `u64::MAX` is reserved for a node's own MAC address, so that no pod can win it.
        let since_ms = published.since_ms.min(u64::MAX - 1);
        Some(Claimed { mac: published.mac?, since_ms, addresses: published.addresses.to_vec() })
    }

    /// Returns the claim of a local interface.
    pub(crate) fn own(endpoint: &Endpoint) -> Claimed {
        let Endpoint { mac, since_ms, addresses, .. } = endpoint;
        Claimed { mac: *mac, since_ms: *since_ms, addresses: addresses.clone() }
    }
}

/// The addresses whose claims have changed, so that another claimant may have won.
pub(crate) struct MovedClaims {
    pub(crate) macs: BTreeSet<Mac>,
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// All claims, sorted by address, time and node, so that the latest claim to an address comes last. Each value is the
/// number of interfaces that make the claim.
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

    /// Returns the winning claim: the local node's if it has one, otherwise the latest.
    fn winner(&self, mut claims: impl DoubleEndedIterator<Item = (NodeId, Mac)>) -> Option<(NodeId, Mac)> {
        let last = claims.next_back()?;
        let is_own = |(node, _): &(NodeId, Mac)| *node == self.local;
        if is_own(&last) { Some(last) } else { claims.find(is_own).or(Some(last)) }
    }

    /// Returns true if `node` has the winning claim to a MAC address.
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

    /// Replaces the MAC and IP addresses that one pod interface on a node claims for itself.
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

    /// Adds or removes a node's claim to its own MAC address. The claim has the highest possible timestamp.
    pub(super) fn set_node(&mut self, mac: Mac, node: NodeId, exists: bool) {
        let key = (mac, u64::MAX, node);
        if exists {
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
        decrement(&mut self.macs, &(*mac, *since_ms, node));
        for address in addresses {
            decrement(&mut self.addresses, &(*address, *since_ms, node, *mac));
        }
    }

    /// Returns the nodes that claim a MAC address, from the oldest claim to the latest.
    fn of_mac(&self, mac: Mac) -> impl DoubleEndedIterator<Item = (NodeId, Mac)> {
        let all = (mac, 0, MIN_NODE)..=(mac, u64::MAX, MAX_NODE);
        self.macs.range(all).map(|((mac, _, node), _)| (*node, *mac))
    }

    /// Returns the nodes that claim an IP address, each with the claiming MAC address, from the oldest claim to the
    /// latest.
    pub(crate) fn of_address(&self, address: IpAddr) -> impl DoubleEndedIterator<Item = (NodeId, Mac)> {
        let all = (address, 0, MIN_NODE, MIN_MAC)..=(address, u64::MAX, MAX_NODE, MAX_MAC);
        self.addresses.range(all).map(|((_, _, node, mac), _)| (*node, *mac))
    }

    /// Returns the time of the latest claim by a pod to any of these addresses.
    fn last(&self, mac: Mac, addresses: &[IpAddr]) -> Option<u64> {
        let of_mac = self.macs.range((mac, 0, MIN_NODE)..(mac, u64::MAX, MIN_NODE)).next_back();
        let of_mac = of_mac.map(|((_, since_ms, _), _)| *since_ms);
        let of_addresses = addresses.iter().filter_map(|address| {
            let all = (*address, 0, MIN_NODE, MIN_MAC)..(*address, u64::MAX, MIN_NODE, MIN_MAC);
            self.addresses.range(all).next_back().map(|((_, since_ms, ..), _)| *since_ms)
        });
        of_mac.into_iter().chain(of_addresses).max()
    }

    /// Returns all claims to MAC addresses, grouped by address and ordered by time.
    fn macs(&self) -> impl Iterator<Item = (Mac, NodeId)> {
        self.macs.keys().map(|(mac, _, node)| (*mac, *node))
    }
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, u32>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}
