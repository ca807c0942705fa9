//! One Ethernet segment over all nodes: who has which MAC and IP address, as the nodes publish it.
//!
//! Of several interfaces with one address the one that was added last has it, then the one of the greater node id. On this node its
//! own pods have theirs in any case: no record of others takes an address away from them.

mod claims;
mod loans;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_dataplane::DatapathSetup;
use tartan_model::{AttachmentKey, Cidr, Endpoint, Family, IfName, Mac, Node, NodeId, Path, PodName, Vni};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::network::{Network, VxlanDriver};
use tartan_paths::{PathSelection, vxlan_device};

use crate::{Condition, PeerStations, Phase, Scope, SegmentChoice, World};

pub(crate) use claims::{Claimed, Claims};
pub use loans::Loan;

/// The first generation of agents that evaluate broadcast and multicast by the egress policies of remote senders.
pub(crate) const EVALUATES_STRAYS: u32 = 3;

/// A MAC address in the segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Station<'a> {
    /// The address.
    pub mac: Mac,
    /// The node that it is reached at.
    pub node: NodeId,
    /// The pod that has it; None if it is the node's own.
    pub pod: Option<&'a PodName>,
    /// When the pod was added, in milliseconds since 1970; 0 for a node.
    pub since_ms: u64,
}

impl World {
    /// The network that is one segment over all nodes, if one is served. There is one at most.
    pub(crate) fn segment(&self) -> Option<&Network> {
        let mut segments = self.networks.values().filter(|network| network.is_segment());
        segments.find(|network| self.unserved(network).is_none())
    }

    /// The MAC addresses in the segment, those of nodes first, then those of pods.
    pub fn stations(&self) -> impl Iterator<Item = Station<'_>> {
        let segment = self.segment().map(|network| &network.name);
        let nodes = self.peers().map(|peer| peer.id).chain([self.this]).filter(move |_| segment.is_some());
        let nodes = nodes.map(|node| Station { mac: Mac::of_node(&node), node, pod: None, since_ms: 0 });
        let own = self.endpoints.values().filter(|attached| attached.phase != Phase::Leaving);
        let own = own.map(|attached| &attached.endpoint);
        let own = own.filter(move |endpoint| Some(&endpoint.network) == segment);
        let own = own.map(move |Endpoint { mac, pod, since_ms, .. }| Station {
            mac: *mac,
            node: self.this,
            pod: Some(pod),
            since_ms: *since_ms,
        });
        let others = self.published.iter().filter(|(node, _)| **node != self.this);
        let others = others.flat_map(|(node, all)| all.values().map(move |published| (*node, published)));
        let others = others.filter(move |(_, published)| Some(&published.network) == segment);
        let others = others.filter_map(move |(node, published)| {
            let mac = published.mac.filter(|mac| self.has_mac(&node, *mac))?;
            Some(Station { mac, node, pod: Some(&published.pod), since_ms: published.since_ms })
        });
        nodes.chain(own).chain(others)
    }

    /// Of those that claim an address the one that has it.
    fn holder(&self, mut claims: impl DoubleEndedIterator<Item = (NodeId, Mac)>) -> Option<(NodeId, Mac)> {
        let last = claims.next_back()?;
        let is_own = |(node, _): &(NodeId, Mac)| *node == self.this;
        if is_own(&last) { Some(last) } else { claims.find(is_own).or(Some(last)) }
    }

    /// Whether frames to a MAC address go to a node.
    fn has_mac(&self, node: &NodeId, mac: Mac) -> bool {
        self.holder(self.claims.of_mac(mac)) == Some((*node, mac))
    }

    /// Whether an IP address of the segment belongs to a pod on a node, at this MAC address.
    pub(crate) fn has_address(&self, network: &Network, node: &NodeId, address: IpAddr, mac: Mac) -> bool {
        is_for_pods(network, address) && self.holder(self.claims.of_address(address)) == Some((*node, mac))
    }

    /// The node with the pod that has an address of the segment, whosever the block is.
    pub(crate) fn node_of_station(&self, address: IpAddr) -> Option<NodeId> {
        self.segment().filter(|network| is_for_pods(network, address))?;
        self.holder(self.claims.of_address(address)).map(|(node, _)| node)
    }

    /// The MAC addresses at each node, its own among them.
    pub(crate) fn macs_by_node(&self) -> BTreeMap<NodeId, Vec<Mac>> {
        let mut macs: BTreeMap<NodeId, Vec<Mac>> = BTreeMap::new();
        let claims: Vec<(Mac, NodeId)> = self.claims.macs().collect();
        for of_one in claims.chunk_by(|(one, _), (other, _)| one == other) {
            if let Some((node, mac)) = self.holder(of_one.iter().map(|(mac, node)| (*node, *mac))) {
                macs.entry(node).or_default().push(mac);
            }
        }
        macs
    }

    /// When a pod that is added now has its addresses since: later than whoever claims one of them, whatever the nodes' clocks say.
    pub(crate) fn claim_time(&self, mac: Mac, addresses: &[IpAddr], clock_ms: u64) -> u64 {
        let after = self.claims.last(mac, addresses).map_or(0, |last| last.saturating_add(1));
        clock_ms.max(after).min(u64::MAX - 1)
    }

    /// Notes what an interface on a node claims now and claimed before. Returns what depends on who has these addresses.
    pub(crate) fn move_station(
        &mut self,
        node: NodeId,
        before: Option<Claimed>,
        now: Option<Claimed>,
    ) -> BTreeSet<Scope> {
        if let Some(before) = &before {
            self.claims.remove(node, before);
        }
        if let Some(now) = &now {
            self.claims.add(node, now);
        }
        let both = || before.iter().chain(&now);
        let macs: BTreeSet<Mac> = both().map(|claimed| claimed.mac).collect();
        let addresses: BTreeSet<IpAddr> = both().flat_map(|claimed| &claimed.addresses).copied().collect();
        let mut scopes = self.claimants(&macs, &addresses);
        // It may claim nothing any more.
        scopes.extend((node != self.this && !macs.is_empty()).then_some(Scope::Peer(node)));
        scopes
    }

    /// What depends on who has these addresses: the ways to the nodes that claim one, what policies say of pods there, and own pods.
    pub(crate) fn claimants(
        &mut self,
        macs: &BTreeSet<Mac>,
        addresses: &BTreeSet<IpAddr>,
    ) -> BTreeSet<Scope> {
        let by_mac = macs.iter().flat_map(|mac| self.claims.of_mac(*mac));
        let by_address = addresses.iter().flat_map(|address| self.claims.of_address(*address));
        let nodes: BTreeSet<NodeId> = by_mac.chain(by_address).map(|(node, _)| node).collect();
        let mut scopes = BTreeSet::new();
        for node in nodes {
            if node == self.this {
                scopes.extend(self.own_endpoints_with(addresses));
            } else {
                scopes.insert(Scope::Peer(node));
                scopes.extend(self.judge_endpoints_with(node, addresses));
            }
        }
        scopes
    }

    fn own_endpoints_with(&self, addresses: &BTreeSet<IpAddr>) -> Vec<Scope> {
        let has_one =
            |endpoint: &Endpoint| endpoint.addresses.iter().any(|address| addresses.contains(address));
        let endpoints = self.endpoints.iter().filter(|(_, attached)| has_one(&attached.endpoint));
        endpoints.map(|(key, _)| Scope::Endpoint(key.clone())).collect()
    }

    /// Another node is believed to have these addresses now, or is not any more.
    fn judge_endpoints_with(&mut self, node: NodeId, addresses: &BTreeSet<IpAddr>) -> BTreeSet<Scope> {
        let published = self.published.get(&node).into_iter().flatten();
        let has_one = |it: &PublishedEndpoint| it.addresses.iter().any(|address| addresses.contains(address));
        let having = published.filter(|(_, it)| has_one(it));
        let keys: Vec<AttachmentKey> = having.map(|(key, _)| key.clone()).collect();
        keys.iter().flat_map(|key| self.judge_remote(node, key)).collect()
    }

    /// Own pods with an address that a pod on another node has, too.
    pub(crate) fn twins_on(&self, node: &NodeId) -> Vec<Scope> {
        let published = self.published.get(node).into_iter().flat_map(|all| all.values());
        let in_segment = published.filter(|published| published.mac.is_some());
        let addresses: BTreeSet<IpAddr> = in_segment.flat_map(|it| &it.addresses).copied().collect();
        if addresses.is_empty() { Vec::new() } else { self.own_endpoints_with(&addresses) }
    }

    /// A pod on another node with an address of this one. A pod that has just moved has the same name and MAC address there.
    pub(crate) fn address_in_use_twice(&self, endpoint: &Endpoint) -> Option<Condition> {
        let network = self.segment().filter(|network| network.name == endpoint.network)?;
        let twin = |address: &IpAddr| {
            let nodes = self.claims.of_address(*address).map(|(node, _)| node);
            nodes.filter(|node| *node != self.this).find_map(|node| {
                let mut published = self.published.get(&node)?.values();
                let other = published.find(|other| {
                    let is_same_pod = other.pod == endpoint.pod && other.mac == Some(endpoint.mac);
                    other.network == network.name && other.addresses.contains(address) && !is_same_pod
                })?;
                Some(Condition::AddressInUseTwice {
                    address: *address,
                    pod: endpoint.pod.clone(),
                    node: self.name.clone(),
                    other: other.pod.clone(),
                    holder: self.name_of(&node),
                })
            })
        };
        endpoint.addresses.iter().find_map(twin)
    }

    /// A network's part in the segment, if it is one.
    pub(crate) fn segment_choice(&self, network: &Network) -> Option<SegmentChoice> {
        let has_sleeve = self.sleeve.is_some() && self.may_take_sleeve(network);
        network.is_segment().then(|| {
            let are_peers_able = self.peers().all(|peer| peer.knows >= EVALUATES_STRAYS);
            let peers_evaluate_strays = network.policy && self.in_sync && are_peers_able;
            SegmentChoice { pools: network.ranges().collect(), has_sleeve, peers_evaluate_strays }
        })
    }

    /// What is reached at a peer in a network, if that is a segment.
    pub(crate) fn peer_stations(&self, network: &Network, peer: &NodeId) -> Option<PeerStations> {
        let bridge = self.bridge_name(&network.name).filter(|_| network.is_segment())?;
        let own_mac = Mac::of_node(peer);
        let mut macs = BTreeSet::from([own_mac]);
        let own = self.served_blocks(&network.name, peer).map(|it| (tartan_ipam::own_address(&it), own_mac));
        let mut addresses: Vec<(IpAddr, Mac)> = own.collect();
        let published = self.published.get(peer).into_iter().flat_map(|all| all.values());
        for published in published.filter(|published| published.network == network.name) {
            let Some(mac) = published.mac else { continue };
            macs.extend(self.has_mac(peer, mac).then_some(mac));
            let held = published.addresses.iter().filter(|it| self.has_address(network, peer, **it, mac));
            addresses.extend(held.map(|address| (*address, mac)));
        }
        Some(PeerStations { bridge, macs, addresses })
    }

    /// The way of a segment's frames to a peer. They all take one, whatever is in them.
    pub(crate) fn segment_way(&self, network: &Network, own: &Node, peer: &Node) -> Option<PathSelection> {
        let traffic = self.traffic(network, &peer.id).into_iter().next()?;
        Some(self.way(network, (own, peer), traffic))
    }

    /// What a datapath of Open vSwitch has to do; None if no network has one, and as long as not all nodes are known.
    pub fn datapath(&self) -> Option<DatapathSetup> {
        let network = self.segment().filter(|network| network.vxlan.driver == VxlanDriver::Openvswitch)?;
        let own = self.own_node().filter(|_| self.in_sync && network.paths.contains(&Path::Vxlan))?;
        let mut macs = self.macs_by_node();
        let (mut stations, mut floods) = (BTreeMap::new(), BTreeSet::new());
        for peer in self.peers() {
            let Some(way) = self.segment_way(network, &own, peer) else { continue };
            let taken = way.selected.filter(|path| path.path == Path::Vxlan);
            let tried = || way.retried.into_iter().find(|path| path.path == Path::Vxlan);
            let Some(remote) = taken.or_else(tried).map(|path| path.underlay.remote) else { continue };
            // Probes go there also while other frames take another path.
            stations.insert(Mac::of_node(&peer.id), remote);
            if taken.is_some() {
                stations.extend(macs.remove(&peer.id).into_iter().flatten().map(|mac| (mac, remote)));
                floods.insert(remote);
            }
        }
        Some(DatapathSetup {
            link: vxlan_port(network.vxlan.vni, network.vxlan.driver, Family::Ipv4),
            vni: network.vxlan.vni,
            port: network.vxlan.port.get(),
            mac: Mac::of_node(&self.this),
            mtu: self.pod_mtu(network)?,
            stations,
            floods,
        })
    }
}

/// The device that puts packets into VXLAN, on an underlay of this family. A datapath of Open vSwitch has one port for both.
pub(crate) fn vxlan_port(vni: Vni, driver: VxlanDriver, underlay: Family) -> IfName {
    match driver {
        VxlanDriver::Kernel => vxlan_device(vni, underlay),
        VxlanDriver::Openvswitch => vxlan_device(vni, Family::Ipv4),
    }
}

/// The block of an address, whoever has it.
pub(crate) fn block_at(network: &Network, address: IpAddr) -> Option<Cidr> {
    let pool = network.pools.iter().find(|pool| pool.cidr().contains(address))?;
    Cidr::containing(address, pool.block_size())
}

/// Whether a pod may have an address: that of the gateway and those of nodes are none.
fn is_for_pods(network: &Network, address: IpAddr) -> bool {
    let is_of_node = |it: Cidr| [tartan_ipam::own_address(&it), tartan_ipam::gateway(&it)].contains(&address);
    block_at(network, address).is_some_and(|block| !is_of_node(block))
}
