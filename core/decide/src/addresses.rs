//! Looks up which node, pod or network an IP address belongs to.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::{AttachmentKey, Cidr, Family, Node, NodeId, NodeName, PodName};
use tartan_objects::network::Network;

use crate::policy::endpoints::EndpointId;
use crate::policy::hosts::Host;
use crate::{World, paths};

/// Returns the network of the allocated block that contains an address.
pub(crate) fn network_of(world: &World, address: IpAddr) -> Option<&Network> {
    world.networks.get(world.ipam.block_containing(address)?.0)
}

/// Returns the network of a pod's address. Falls back to the pools, because a pod that has moved may have an address in
/// a block without an owner.
pub(crate) fn network_containing(world: &World, address: IpAddr) -> Option<&Network> {
    network_of(world, address).or_else(|| world.networks.containing(address))
}

/// Returns the node that hosts a pod's address. In a segment this may differ from the owner of the block.
pub(crate) fn node_of(world: &World, address: IpAddr) -> Option<NodeId> {
    node_in_segment(world, address).or_else(|| world.ipam.block_containing(address).map(|(_, _, node)| *node))
}

/// Returns the node that itself has an address: on the underlay, in one of its blocks, or on another known link.
pub(crate) fn node_with_address(world: &World, address: IpAddr) -> Option<NodeId> {
    let has_it = |node: &Node| node.all_addresses().any(|other| other == address);
    let outer = world.peers.iter().find(|node| has_it(node)).map(|node| node.id);
    let own = || world.local.node().filter(has_it).map(|node| node.id);
    let inner = || node_in_block(world, address);
    let further = || node_with_further_address(world, address);
    outer
        .or_else(own)
        .or_else(inner)
        .or_else(further)
        .or_else(|| node_with_unpublished_address(world, address))
}

/// Returns the node that has an address on any interface. Several nodes can have the same one, and then this node comes first.
fn node_with_further_address(world: &World, address: IpAddr) -> Option<NodeId> {
    let own = world.local.interfaces();
    if own.with_address(address).is_some() && world.networks.containing(address).is_none() {
        return Some(world.local.id());
    }
    let released = own.released.contains(&address).then(|| world.local.id());
    // An address in a pod range is left from a previous network.
    world
        .peers
        .with_interface_address(address)
        .or(released)
        .filter(|_| world.networks.containing(address).is_none())
}

/// Returns the node that has an address in one of its blocks for itself.
fn node_in_block(world: &World, address: IpAddr) -> Option<NodeId> {
    let (_, block, node) = world.ipam.block_containing(address)?;
    is_of_node(world, node, block, address).then_some(*node)
}

fn is_of_node(world: &World, node: &NodeId, block: &Cidr, address: IpAddr) -> bool {
    if crate::ipam::reserves_addresses(node, block) {
        return [tartan_ipam::own_address(block), tartan_ipam::gateway(block)].contains(&address);
    }
    world.ipam.single_addresses(node).any(|own| own == address)
}

/// Returns the node that has an address which is not in its published entry: on a router link or in a HostEndpoint.
fn node_with_unpublished_address(world: &World, address: IpAddr) -> Option<NodeId> {
    if world.local.router_link_addresses().any(|own| own == address) {
        return Some(world.local.id());
    }
    let mut hosts = world.policy.hosts().all().values();
    let host = hosts.find(|host| host.endpoint.addresses.contains(&address))?;
    world
        .peers
        .with_local(&world.local)
        .find(|node| node.name.as_str() == host.node.as_str())
        .map(|node| node.id)
}

/// Returns the node addresses that are known from the nodes' interfaces, this node's router links and HostEndpoints.
pub(crate) fn further_addresses(world: &World) -> BTreeMap<IpAddr, NodeId> {
    let listed = world
        .peers
        .iter()
        .flat_map(|node| node.interfaces.addresses())
        .chain(world.local.interfaces().addresses());
    let listed = listed.filter_map(|address| Some((address, node_with_further_address(world, address)?)));
    let own = listed.chain(world.local.router_link_addresses().map(|address| (address, world.local.id())));
    let known = world.policy.hosts().all();
    if known.is_empty() {
        return own.collect();
    }
    let nodes: BTreeMap<String, NodeId> =
        world.peers.with_local(&world.local).map(|node| (node.name.to_string(), node.id)).collect();
    let of_host = |host: &Host| {
        let node = nodes.get(host.node.as_str()).copied();
        let addresses = host.endpoint.addresses.iter();
        addresses.filter_map(move |address| Some((*address, node?))).collect::<Vec<_>>()
    };
    known.values().flat_map(of_host).chain(own).collect()
}

/// Returns the pods that have an address. A remote pod counts only if it is published by the node that hosts the
/// address.
pub(crate) fn pods_at(world: &World, address: IpAddr) -> Vec<EndpointId> {
    let own = world.workloads.interfaces();
    let own = own.filter(|pod| pod.addresses.contains(&address));
    let own = own.map(|pod| EndpointId::pod(world.local.id(), &pod.key));
    let host_node = node_of(world, address).filter(|node| *node != world.local.id());
    let others = host_node.into_iter().flat_map(|node| {
        let pods =
            world.workloads.published_by(&node).filter(move |(_, pod)| pod.addresses.contains(&address));
        pods.map(move |(key, _)| EndpointId::pod(node, key))
    });
    own.chain(others).collect()
}

/// Returns true if an address is on a link of this node. Public addresses are not, because they belong to a NAT router.
pub(crate) fn is_own_address(world: &World, address: IpAddr) -> bool {
    let local = world.local.id();
    let blocks = world.ipam.owned_by(&local).iter();
    let uplink = world.local.uplink().into_iter().flat_map(|uplink| &uplink.addresses);
    let outer = uplink.chain(world.local.router_links().iter().flat_map(|link| &link.addresses));
    let outer = outer.chain(world.local.interfaces().links.iter().flat_map(|link| &link.addresses));
    // Looking through this node's blocks first is much faster than searching those of all nodes.
    let is_in_block =
        { blocks }.any(|(_, block)| block.contains(address) && is_of_node(world, &local, block, address));
    is_in_block && node_in_block(world, address) == Some(local) || { outer }
        .any(|own| own.address() == address)
}

/// Returns the source address that a node uses to connect to a pod. Returns `None` if `pod` is in no block, or if the node has no
/// address for that.
pub(crate) fn pod_source(world: &World, client: &Node, pod: IpAddr) -> Option<IpAddr> {
    let (name, block, owner) = world.ipam.block_containing(pod)?;
    let (network, family) = (world.networks.get(name)?, Family::of(pod));
    let server = node(world, *owner);
    let is_direct =
        server.is_some_and(|server| paths::is_direct_between(world, network, (client, &server), block));
    let of_uplink = paths::uplink_source(network, client, family).filter(|_| is_direct);
    of_uplink.or_else(|| world.ipam.source_of(&client.id, name, family))
}

/// Returns the node whose pod has an address in the segment, regardless of who owns the block.
fn node_in_segment(world: &World, address: IpAddr) -> Option<NodeId> {
    let network = world.networks.segment(&world.local)?;
    world.workloads.claims().owner_of(network, address).map(|(node, _)| node)
}

/// The pod that has an address.
pub(crate) struct PodAt<'a> {
    pub(crate) node: NodeId,
    pub(crate) key: AttachmentKey,
    pub(crate) name: &'a PodName,
}

pub(crate) fn pod_at(world: &World, address: IpAddr) -> Option<PodAt<'_>> {
    pods_at(world, address).into_iter().find_map(|id| {
        let EndpointId::Pod(node, key) = id else { return None };
        let name = match node == world.local.id() {
            true => &world.workloads.endpoint(&key)?.endpoint.pod,
            false => world.workloads.remote_endpoint(node, &key, &world.networks, &world.ipam)?.pod,
        };
        Some(PodAt { node, key, name })
    })
}

/// Returns this node or a peer.
pub(crate) fn node(world: &World, id: NodeId) -> Option<Cow<'_, Node>> {
    if id == world.local.id() {
        world.local.node().map(Cow::Owned)
    } else {
        world.peers.get(&id).map(Cow::Borrowed)
    }
}

pub(crate) fn node_named(world: &World, name: &str) -> Option<Node> {
    if world.local.name().as_str() == name {
        return world.local.node();
    }
    world.peers.iter().find(|node| node.name.as_str() == name).cloned()
}

/// Returns the name of this node or of a peer.
pub(crate) fn node_name(world: &World, node: NodeId) -> Option<&NodeName> {
    if node == world.local.id() {
        Some(world.local.name())
    } else {
        world.peers.get(&node).map(|peer| &peer.name)
    }
}

/// Returns the node that has an address, itself or in one of its pods.
pub fn node_at(world: &World, address: IpAddr) -> Option<NodeId> {
    let has_pod = world.workloads.with_address(address).map(|_| world.local.id());
    has_pod.or_else(|| node_of(world, address)).or_else(|| node_with_address(world, address))
}

/// Returns true if the address belongs to a node itself, and not to one of its pods.
pub fn is_node_address(world: &World, address: IpAddr) -> bool {
    world.workloads.with_address(address).is_none() && node_with_address(world, address).is_some()
}
