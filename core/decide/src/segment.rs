//! The segment: a bridged network that forms one Ethernet segment across all nodes. This module finds the node behind
//! each MAC and IP address, based on the interfaces that nodes publish.
//!
//! If several interfaces claim one address, the most recently added one wins, and the higher node ID breaks a tie. A
//! local pod always wins on its own node, so another node's entry cannot take its address away.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_dataplane::DatapathSetup;
use tartan_model::{Cidr, Endpoint, Family, Mac, Node, NodeId, Path, PodName};
use tartan_objects::network::{Network, VxlanDriver};
use tartan_paths::PathSelection;

use crate::paths::vxlan::vxlan_port;
use crate::{Condition, PeerStations, Phase, Scope, SegmentChoice, World, paths};

/// A MAC address in the segment, and its location.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Station<'a> {
    pub mac: Mac,
    /// The node behind which the address is reached.
    pub node: NodeId,
    /// The pod that has the address, or `None` if it is the node's own.
    pub pod: Option<&'a PodName>,
    /// The Unix time in milliseconds at which the pod was added, or 0 for a node.
    pub since_ms: u64,
}

/// Returns all MAC addresses in the segment: first the nodes, then the pods.
pub fn stations(world: &World) -> impl Iterator<Item = Station<'_>> {
    let segment = world.networks.segment(&world.local).map(|network| &network.name);
    let nodes =
        world.peers.iter().map(|peer| peer.id).chain([world.local.id()]).filter(move |_| segment.is_some());
    let nodes = nodes.map(|node| Station { mac: Mac::of_node(&node), node, pod: None, since_ms: 0 });
    let own = world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving);
    let own = own.map(|attached| &attached.endpoint);
    let own = own.filter(move |endpoint| Some(&endpoint.network) == segment);
    let own = own.map(move |Endpoint { mac, pod, since_ms, .. }| Station {
        mac: *mac,
        node: world.local.id(),
        pod: Some(pod),
        since_ms: *since_ms,
    });
    let others = world.workloads.publishers().filter(|node| *node != world.local.id());
    let others = others
        .flat_map(|node| world.workloads.published_by(&node).map(move |(_, published)| (node, published)));
    let others = others.filter(move |(_, published)| Some(&published.network) == segment);
    let others = others.filter_map(move |(node, published)| {
        let mac = published.mac.filter(|mac| world.workloads.claims().has_mac(&node, *mac))?;
        Some(Station { mac, node, pod: Some(&published.pod), since_ms: published.since_ms })
    });
    nodes.chain(own).chain(others)
}

/// Returns the scopes of the local interfaces that have any of these addresses.
pub(crate) fn own_endpoints_with(world: &World, addresses: &BTreeSet<IpAddr>) -> Vec<Scope> {
    let has_one = |endpoint: &Endpoint| endpoint.addresses.iter().any(|address| addresses.contains(address));
    let endpoints = world.workloads.interfaces().filter(|endpoint| has_one(endpoint));
    endpoints.map(|endpoint| Scope::Endpoint(endpoint.key.clone())).collect()
}

/// Returns the scopes of the local interfaces that share an address with a pod on the given node.
pub(crate) fn duplicates_on(world: &World, node: &NodeId) -> Vec<Scope> {
    let published = world.workloads.published_by(node).map(|(_, published)| published);
    let in_segment = published.filter(|published| published.mac.is_some());
    let addresses: BTreeSet<IpAddr> = in_segment.flat_map(|it| it.addresses.iter()).copied().collect();
    if addresses.is_empty() { Vec::new() } else { own_endpoints_with(world, &addresses) }
}

/// Returns a condition if a pod on another node has one of this interface's addresses. An entry with the same pod name
/// and MAC address is not a duplicate: it is the same pod, which has just moved.
pub(crate) fn address_in_use_twice(world: &World, endpoint: &Endpoint) -> Option<Condition> {
    let network = world.networks.segment(&world.local).filter(|network| network.name == endpoint.network)?;
    let duplicate = |address: &IpAddr| {
        let nodes = world.workloads.claims().of_address(*address).map(|(node, _)| node);
        nodes.filter(|node| *node != world.local.id()).find_map(|node| {
            let mut published = world.workloads.published_by(&node).map(|(_, published)| published);
            let other = published.find(|other| {
                let is_same_pod = other.pod == endpoint.pod && other.mac == Some(endpoint.mac);
                let is_claim = other.mac.is_some() && other.network == network.name;
                is_claim && other.addresses.contains(address) && !is_same_pod
            })?;
            Some(Condition::AddressInUseTwice {
                address: *address,
                pod: endpoint.pod.clone(),
                node: world.local.name().clone(),
                other: other.pod.clone(),
                other_node: world.peers.name_of(&node),
            })
        })
    };
    endpoint.addresses.iter().find_map(duplicate)
}

/// Returns the segment settings of a network, or `None` if the network is not a segment.
pub(crate) fn segment_choice(world: &World, network: &Network) -> Option<SegmentChoice> {
    let has_sleeve = world.local.sleeve().is_some() && paths::may_take_sleeve(world, network);
    network.is_segment().then(|| {
        let peers_evaluate_strays = network.policy && world.local.in_sync();
        SegmentChoice { pools: network.ranges().collect(), has_sleeve, peers_evaluate_strays }
    })
}

/// Returns the MAC and IP addresses behind a peer, or `None` if the network is not a segment.
pub(crate) fn peer_stations(world: &World, network: &Network, peer: &NodeId) -> Option<PeerStations> {
    let bridge = world.networks.bridge_name(&network.name).filter(|_| network.is_segment())?;
    let own_mac = Mac::of_node(peer);
    let mut macs = BTreeSet::from([own_mac]);
    let own =
        world.ipam.served_blocks(&network.name, peer).map(|it| (tartan_ipam::own_address(&it), own_mac));
    let mut addresses: Vec<(IpAddr, Mac)> = own.collect();
    let published = world.workloads.published_by(peer).map(|(_, published)| published);
    for published in published.filter(|published| published.network == network.name) {
        let Some(mac) = published.mac else { continue };
        macs.extend(world.workloads.claims().has_mac(peer, mac).then_some(mac));
        let held = published
            .addresses
            .iter()
            .filter(|it| world.workloads.claims().has_address(network, peer, **it, mac));
        addresses.extend(held.map(|address| (*address, mac)));
    }
    Some(PeerStations { bridge, macs, addresses })
}

/// Selects the path for a segment's frames to a peer. All frames take the same path, regardless of their address
/// family.
pub(crate) fn segment_path(
    world: &World,
    network: &Network,
    own: &Node,
    peer: &Node,
) -> Option<PathSelection> {
    let traffic = paths::traffic_to(world, network, &peer.id).into_iter().next()?;
    Some(paths::select_path(world, network, (own, peer), traffic))
}

/// Returns the desired state of the Open vSwitch datapath, or `None` if no network uses one or the initial sync is not
/// complete.
pub fn datapath(world: &World) -> Option<DatapathSetup> {
    let network = world
        .networks
        .segment(&world.local)
        .filter(|network| network.vxlan.driver == VxlanDriver::Openvswitch)?;
    let own = world.local.node().filter(|_| world.local.in_sync() && network.paths.contains(&Path::Vxlan))?;
    let mut macs = world.workloads.claims().macs_by_node();
    let (mut stations, mut floods) = (BTreeMap::new(), BTreeSet::new());
    for peer in world.peers.iter() {
        let Some(selection) = segment_path(world, network, &own, peer) else { continue };
        let taken = selection.selected.filter(|path| path.path == Path::Vxlan);
        let tried = || selection.retried.into_iter().find(|path| path.path == Path::Vxlan);
        let Some(remote) = taken.or_else(tried).map(|path| path.underlay.remote) else { continue };
        // The peer's own MAC address stays on VXLAN even if that path is not selected, so that probes can test the
        // path.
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
        mac: Mac::of_node(&world.local.id()),
        mtu: paths::pod_mtu(world, network)?,
        remote_macs: stations,
        flood_targets: floods,
    })
}

/// Returns the block that contains an address, whether or not the block has an owner.
pub(crate) fn block_at(network: &Network, address: IpAddr) -> Option<Cidr> {
    let pool = network.pools.iter().find(|pool| pool.cidr().contains(address))?;
    Cidr::containing(address, pool.block_size())
}

/// Returns true if a pod may use an address: it is in a pool, and is neither a block's node address nor its gateway.
pub(crate) fn is_for_pods(network: &Network, address: IpAddr) -> bool {
    let is_of_node = |it: Cidr| [tartan_ipam::own_address(&it), tartan_ipam::gateway(&it)].contains(&address);
    block_at(network, address).is_some_and(|block| !is_of_node(block))
}
