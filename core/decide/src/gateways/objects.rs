//! Derives from each EgressGateway its candidates, and the addresses with which this node would serve it.

use std::net::IpAddr;
use std::sync::Arc;

use tartan_dataplane::services::stable_hash;
use tartan_model::{Cidr, Family, InterfaceAddress, Name, Names, Node, NodeId};
use tartan_objects::calico::IpPool;
use tartan_objects::egress::{EgressGateway, EgressGatewaySpec};

use crate::networks::egress::egress_rules;
use crate::services::node::{infrastructure, service_ranges};
use crate::{World, addresses, bgp};

/// Maximum number of candidates of one gateway. Each has the rules for all its pods, and sends beacons to the others.
const MAX_CANDIDATES: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Gateway {
    pub(crate) name: Name,
    pub(crate) spec: EgressGatewaySpec,
    pub(crate) destinations: Arc<[Cidr]>,
    pub(crate) candidates: Vec<NodeId>,
    /// The reason why no node may be the gateway.
    pub(crate) fault: Option<String>,
    /// False if no candidate can announce the addresses, so that they depend on static routes.
    pub(crate) is_announced: bool,
    /// The addresses with which this node serves the gateway's pods.
    pub(crate) sources: Vec<IpAddr>,
}

impl Gateway {
    /// Returns a warning if replies to the gateway's addresses depend on static routes.
    pub(crate) fn routing_warning(&self) -> Option<&'static str> {
        let warning = "its addresses are in no candidate's subnet, and no candidate has a BGP router, so they need static \
                       routes and cannot move; choose addresses in the nodes' subnet, or add a BGPPeer";
        (self.fault.is_none() && !self.is_announced).then_some(warning)
    }

    /// Returns the address with which this node serves the gateway's pods in a family.
    pub(crate) fn source(&self, family: Family) -> Option<IpAddr> {
        self.sources.iter().copied().find(|source| Family::of(*source) == family)
    }

    /// Returns the address that servers see while a node is the gateway. `None` means that the family is dropped.
    pub(crate) fn source_on(&self, node: &Node, family: Family) -> Option<IpAddr> {
        if self.spec.addresses.is_empty() { node.address(family) } else { self.spec.address(family) }
    }
}

/// Everything that does not depend on pods or on the election.
#[derive(Debug, Clone, Default)]
pub(super) struct Catalog {
    pub(super) gateways: Vec<Gateway>,
    pub(super) pools: Vec<Cidr>,
    /// The nodes that still run flannel or Calico, and so ignore the objects.
    pub(super) unmigrated_nodes: Option<Names>,
}

impl Catalog {
    pub(super) fn new(world: &World) -> Catalog {
        let Some(own) = world.local.node() else { return Catalog::default() };
        let mut able = Vec::new();
        let mut unmigrated = Vec::new();
        for node in world.peers.iter().chain([&own]) {
            if node.is_unmigrated() {
                unmigrated.push(&node.name);
            } else {
                able.push((node, world.objects.node_labels(node)));
            }
        }
        let objects: Vec<&EgressGateway> = world.objects.all().collect();
        let mut gateways = Vec::new();
        for (index, object) in objects.iter().enumerate() {
            let selector = object.spec.node_selector.as_ref();
            let selected = able.iter().filter(|(_, labels)| selector.is_none_or(|it| it.matches(labels)));
            let conflict = address_conflict(world, object, objects.iter().copied().take(index));
            gateways.push(gateway(world, &own, object, selected.map(|(node, _)| *node).collect(), conflict));
        }
        Catalog {
            gateways,
            pools: egress_rules(world).unwrap_or_default().pods,
            unmigrated_nodes: if unmigrated.is_empty() { None } else { Some(Names::of(unmigrated)) },
        }
    }
}

fn gateway(
    world: &World,
    own: &Node,
    object: &EgressGateway,
    mut nodes: Vec<&Node>,
    conflict: Option<String>,
) -> Gateway {
    let EgressGateway { metadata, spec, .. } = object;
    let mut fault = conflict;
    if fault.is_some() {
        nodes.clear();
    } else if nodes.is_empty() {
        fault = Some(
            "its nodeSelector matches no node that supports it; see the labels: tartan nodes -o json".into(),
        );
    }
    let can_announce = |node: &&Node| {
        spec.addresses
            .iter()
            .all(|address| subnet_of(node, *address).is_some() || bgp::has_router(world, node))
    };
    let is_announced = nodes.iter().any(can_announce);
    if is_announced {
        nodes.retain(can_announce);
    }
    let name = metadata.name.as_str().as_bytes();
    nodes.sort_by_cached_key(|node| (stable_hash(&[name, node.name.as_str().as_bytes()]), node.id));
    nodes.truncate(MAX_CANDIDATES);
    let mut gateway = Gateway {
        name: metadata.name.clone(),
        spec: spec.clone(),
        destinations: spec.selected_destinations().into(),
        candidates: nodes.iter().map(|node| node.id).collect(),
        fault,
        is_announced,
        sources: Vec::new(),
    };
    if gateway.candidates.contains(&own.id) {
        let mut sources: Vec<IpAddr> =
            Family::ALL.into_iter().filter_map(|it| gateway.source_on(own, it)).collect();
        // An address on the link is used only once it is known that no other host has it.
        let is_free = |address: &IpAddr| {
            subnet_of(own, *address).is_none() || world.services.uncontested().contains(address)
        };
        sources.retain(|address| spec.addresses.is_empty() || is_free(address));
        gateway.sources = sources;
    }
    gateway
}

/// Returns a node's own address in the subnet that contains `address`. The node announces such an address by ARP or NDP.
pub(crate) fn subnet_of(node: &Node, address: IpAddr) -> Option<IpAddr> {
    node.addresses.iter().find(|own| own.network().contains(address)).map(InterfaceAddress::address)
}

/// Describes why an object cannot have one of its addresses. `others` are the objects whose addresses are taken.
pub(crate) fn address_conflict<'a>(
    world: &World,
    object: &EgressGateway,
    others: impl Iterator<Item = &'a EgressGateway> + Clone,
) -> Option<String> {
    for address in &object.spec.addresses {
        let other = others.clone().find(|other| other.spec.addresses.contains(address));
        let other = other.map(|other| format!("EgressGateway {}", other.metadata.name));
        if let Some(owner) = other.or_else(|| owner_of(world, *address)) {
            return Some(format!("the address {address} belongs to {owner}; choose an unused address"));
        }
    }
    None
}

fn owner_of(world: &World, address: IpAddr) -> Option<String> {
    if let Some(network) = world.networks.containing(address) {
        return Some(format!("a pool of network {}", network.name));
    }
    if let Some(node) = addresses::node_with_address(world, address) {
        let name = addresses::node_name(world, node).map_or_else(|| node.to_string(), ToString::to_string);
        return Some(format!("node {name}"));
    }
    for pool in world.objects.all::<IpPool>() {
        if pool.spec.load_balancer_range().is_some_and(|range| range.contains(address)) {
            return Some(format!("IPPool {}, which is for LoadBalancer Services", pool.metadata.name));
        }
    }
    if let Some(range) = service_ranges(world).into_iter().find(|range| range.contains(address)) {
        return Some(format!("the Service range {range}"));
    }
    let known = infrastructure(world);
    if known.routers.contains(&address) {
        return Some("a router".into());
    }
    if known.store.iter().any(|server| server.ip() == address) {
        return Some("a server of the store".into());
    }
    None
}
