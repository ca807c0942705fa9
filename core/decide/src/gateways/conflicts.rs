//! Finds out who else has an EgressGateway's address.

use std::net::IpAddr;

use tartan_model::{Names, Node};
use tartan_objects::calico::IpPool;
use tartan_objects::egress::EgressGateway;
use tartan_services::Infrastructure;

use crate::services::node::service_ranges;
use crate::{World, addresses};

/// Returns true if an address is on a node's interface, or is moving from one node to another.
pub(crate) fn is_on_a_node(world: &World, address: IpAddr) -> bool {
    let node = addresses::node_with_address(world, address).and_then(|node| addresses::node(world, node));
    node.is_some_and(|node| node.holds(address) || node.interfaces.released.contains(&address))
}

/// Describes why an object cannot have one of its addresses. `others` are the objects whose addresses are taken.
pub(crate) fn address_conflict<'a>(
    world: &World,
    known: &Infrastructure,
    object: &EgressGateway,
    others: impl Iterator<Item = &'a EgressGateway> + Clone,
) -> Option<String> {
    for address in object.spec.addresses.iter().copied() {
        let other = others.clone().find(|other| other.spec.addresses.contains(&address));
        let other = other.map(|other| format!("EgressGateway {}", other.metadata.name));
        if let Some(owner) =
            other.or_else(|| owner_of(world, address)).or_else(|| older_service(world, object, address))
        {
            return Some(format!("the address {address} belongs to {owner}; choose an unused address"));
        }
        if !is_on_a_node(world, address) {
            if let Some(kind) = known.forbids(address) {
                return Some(format!("{address} is {kind}; choose an unused address"));
            }
            continue;
        }
        let holders: Vec<Node> =
            world.peers.with_local(&world.local).filter(|node| node.holds(address)).collect();
        let selector = object.spec.node_selector.as_ref();
        let is_selected =
            |node: &Node| selector.is_none_or(|it| it.matches(&world.objects.node_labels(node)));
        if !holders.is_empty() && !holders.iter().any(is_selected) {
            return Some(format!(
                "the address {address} belongs to node {}; add that node to nodeSelector, or choose an unused address",
                Names::of(holders.iter().map(|node| &node.name))
            ));
        }
    }
    None
}

/// Returns true if a pool for load balancers contains an address.
pub(super) fn is_in_pool(world: &World, address: IpAddr) -> bool {
    world
        .objects
        .all::<IpPool>()
        .filter_map(|pool| pool.spec.load_balancer_range())
        .any(|range| range.contains(address))
}

/// Names a Service that had an address from a pool before Kubernetes stored the object. Other stores refuse such an object.
fn older_service(world: &World, object: &EgressGateway, address: IpAddr) -> Option<String> {
    let created = object.metadata.annotations.created.as_ref().filter(|_| is_in_pool(world, address))?;
    let mut services = world.services.proxy().catalog().services();
    let service = services
        .find(|it| it.created < *created && it.load_balancer_addresses().any(|own| own == address))?;
    Some(format!("Service {}", service.name))
}

fn owner_of(world: &World, address: IpAddr) -> Option<String> {
    if let Some(network) = world.networks.containing(address) {
        return Some(format!("a pool of network {}", network.name));
    }
    if is_on_a_node(world, address) {
        return None;
    }
    if let Some(node) = addresses::node_with_address(world, address) {
        let name = addresses::node_name(world, node).map_or_else(|| node.to_string(), ToString::to_string);
        return Some(format!("node {name}"));
    }
    if let Some(range) = service_ranges(world).into_iter().find(|range| range.contains(address)) {
        return Some(format!("the Service range {range}"));
    }
    if world.local.store_servers().iter().any(|server| server.ip() == address) {
        return Some("a server of the store".into());
    }
    None
}
