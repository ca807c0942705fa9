//! Looks up which node, pod or network an IP address belongs to.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::{Cidr, Family, InterfaceAddress, Node, NodeId, NodeName};
use tartan_objects::network::Network;

use crate::World;
use crate::policy::endpoints::EndpointId;
use crate::policy::hosts::Host;

pub(crate) fn network_of(world: &World, address: IpAddr) -> Option<&Network> {
    world.networks.get(world.ipam.block_containing(address)?.0)
}

/// The network of an address of a pod. One that has moved may be in a block that nobody holds.
pub(crate) fn network_over(world: &World, address: IpAddr) -> Option<&Network> {
    network_of(world, address).or_else(|| world.networks.containing(address))
}

/// The node that a pod's address belongs to: the pod may be on another one than the owner of the block.
pub(crate) fn node_of(world: &World, address: IpAddr) -> Option<NodeId> {
    node_of_station(world, address).or_else(|| world.ipam.block_containing(address).map(|(_, _, node)| *node))
}

/// The node that has an address itself: on the underlay, its own of a block, or on another link that is known.
pub(crate) fn node_at(world: &World, address: IpAddr) -> Option<NodeId> {
    let has_it = |node: &Node| node.all_addresses().any(|other| other == address);
    let outer = world.peers.iter().find(|node| has_it(node)).map(|node| node.id);
    let own = || world.local.node().filter(has_it).map(|node| node.id);
    let inner = || {
        let is_own =
            |block: &Cidr| [tartan_ipam::own_address(block), tartan_ipam::gateway(block)].contains(&address);
        world.ipam.blocks().find(|(_, block, _)| is_own(block)).map(|(_, _, node)| *node)
    };
    outer.or_else(own).or_else(inner).or_else(|| node_by_link(world, address))
}

/// The node that has an address which it does not publish, as it is on another link.
fn node_by_link(world: &World, address: IpAddr) -> Option<NodeId> {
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

/// All such addresses.
pub(crate) fn addresses_by_link(world: &World) -> BTreeMap<IpAddr, NodeId> {
    let own = world.local.router_link_addresses().map(|address| (address, world.local.id()));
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

/// The pods that have an address. On other nodes only the node where it is may say so.
pub(crate) fn pods_at(world: &World, address: IpAddr) -> Vec<EndpointId> {
    let own = world.workloads.interfaces();
    let own = own.filter(|pod| pod.addresses.contains(&address));
    let own = own.map(|pod| EndpointId::pod(world.local.id(), &pod.key));
    let holder = node_of(world, address).filter(|node| *node != world.local.id());
    let others = holder.into_iter().flat_map(|node| {
        let pods =
            world.workloads.published_by(&node).filter(move |(_, pod)| pod.addresses.contains(&address));
        pods.map(move |(key, _)| EndpointId::pod(node, key))
    });
    own.chain(others).collect()
}

/// Whether an address is on a link of this node. Public addresses are not: a router in front of the node has them.
pub(crate) fn is_own_address(world: &World, address: IpAddr) -> bool {
    let blocks = world.ipam.owned_by(&world.local.id()).iter();
    let uplink = world.local.uplink().into_iter().flat_map(|uplink| &uplink.addresses);
    let outer = uplink.chain(world.local.router_links().iter().flat_map(|link| &link.addresses));
    let mut all =
        blocks.flat_map(|(_, block)| inner_addresses(block)).chain(outer.map(InterfaceAddress::address));
    all.any(|own| own == address)
}

/// The address that a node calls a pod with: its own in the pod's network, whatever the path. None if the address is no
/// pod's, or the node has no block there.
pub(crate) fn pod_source(world: &World, node: &NodeName, pod: IpAddr) -> Option<IpAddr> {
    let network = network_of(world, pod)?;
    let id = world.peers.with_local(&world.local).find(|other| other.name == *node)?.id;
    world.ipam.source_of(&id, &network.name, Family::of(pod))
}

/// The node with the pod that has an address of the segment, whosever the block is.
fn node_of_station(world: &World, address: IpAddr) -> Option<NodeId> {
    let network = world.networks.segment(&world.local)?;
    world.workloads.claims().owner_of(network, address).map(|(node, _)| node)
}

/// A node's own addresses in a block of its pods.
pub(crate) fn inner_addresses(block: &Cidr) -> [IpAddr; 2] {
    [tartan_ipam::own_address(block), tartan_ipam::gateway(block)]
}
