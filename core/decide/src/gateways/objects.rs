//! Derives from each EgressGateway its candidates, and the addresses with which this node would serve it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_dataplane::services::stable_hash;
use tartan_model::{Cidr, Family, Interface, InterfaceAddress, Name, Names, Node, NodeId, SourceRoute};
use tartan_objects::egress::{EgressGateway, EgressGatewaySpec};

use super::conflicts::{address_conflict, is_in_pool, is_on_a_node};
use crate::networks::egress::egress_rules;
use crate::services::node::infrastructure;
use crate::{World, bgp};

/// Maximum number of candidates of one gateway. Each has the rules for all its pods, and sends beacons to the others.
const MAX_CANDIDATES: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Gateway {
    pub(crate) name: Name,
    pub(crate) spec: EgressGatewaySpec,
    pub(crate) destinations: Arc<[Cidr]>,
    pub(crate) candidates: Vec<NodeId>,
    /// True if the gateway selects this node, even if the node lacks the address and so is no candidate.
    pub(crate) selects_this_node: bool,
    /// The reason why no node may be the gateway.
    pub(crate) fault: Option<String>,
    /// False if no candidate can announce the addresses, so that they depend on static routes.
    pub(crate) is_announced: bool,
    /// The addresses that Tartan announces, because no node has them on an interface.
    pub(crate) floating: Vec<IpAddr>,
    /// The address with which this node serves each range of destinations. The ranges do not overlap.
    pub(crate) sources: Vec<(Cidr, IpAddr)>,
    /// The reasons why packets or their replies may be lost.
    pub(crate) warnings: Vec<String>,
}

impl Gateway {
    /// Returns true if this node serves the gateway's pods with this address.
    pub(crate) fn has_source(&self, address: IpAddr) -> bool {
        self.sources.iter().any(|(_, source)| *source == address)
    }

    /// Returns the address that servers see while a node is the gateway, for each range of destinations. The ranges do not
    /// overlap. A family without an address is dropped.
    pub(crate) fn sources_on(&self, node: &Node) -> Vec<(Cidr, IpAddr)> {
        let mut by_route: Vec<(Cidr, IpAddr)> = self
            .spec
            .addresses
            .iter()
            .map(|address| (Cidr::everything(Family::of(*address)), *address))
            .collect();
        if by_route.is_empty() {
            by_route = merged(Cidr::first_matches(node.sources()));
        }
        let mut all = Vec::new();
        for range in self.destinations.iter() {
            all.extend(by_route.iter().filter_map(|(to, source)| Some((to.intersection(*range)?, *source))));
        }
        all
    }

    /// Returns the address that a server sees while a node is the gateway.
    pub(crate) fn source_on(&self, node: &Node, server: IpAddr) -> Option<IpAddr> {
        if self.spec.addresses.is_empty() {
            node.source_to(server)
        } else {
            self.spec.address(Family::of(server))
        }
    }

    /// Describes a route of a candidate that takes the packets to an interface to which their source does not belong.
    fn misrouting(&self, node: &Node) -> Option<String> {
        let links = node.interfaces.links.iter();
        if links.len() < 2 {
            return None;
        }
        let routes = node.interfaces.routes();
        let towards =
            |range: Cidr| routes.iter().find(|(to, _)| to.contains(range.last())).map(|(_, link)| *link);
        for (range, source) in self.sources_on(node) {
            for link in links.clone() {
                for SourceRoute { to, .. } in link.source_routes.iter().filter(|it| it.from.contains(source))
                {
                    let usual = to.intersection(range).and_then(towards);
                    if to.overlaps(&range) && usual.is_none_or(|usual| usual.name != link.name) {
                        return Some(format!(
                            "on node {}, the routing rule for {source} does not apply, because packets are routed before they \
                             get that address; route {range} through {} in the main table",
                            node.name, link.name
                        ));
                    }
                }
            }
            let has_source = |link: &&Interface| {
                link.has(source) || link.subnets().any(|own| own.network().contains(source))
            };
            if let Some(link) = towards(range).filter(|link| !has_source(link))
                && let Some(home) = links.clone().filter(|link| link.is_ethernet).find(has_source)
            {
                return Some(format!(
                    "node {} routes {range} through {}, where the source {source} may be dropped; route it through {}",
                    node.name, link.name, home.name
                ));
            }
        }
        None
    }
}

/// Merges the adjacent ranges of each address.
fn merged(ranges: Vec<(Cidr, IpAddr)>) -> Vec<(Cidr, IpAddr)> {
    let mut by_source: BTreeMap<IpAddr, Vec<Cidr>> = BTreeMap::new();
    for (range, source) in ranges {
        by_source.entry(source).or_default().push(range);
    }
    let mut all = Vec::new();
    for (source, ranges) in by_source {
        all.extend(Cidr::aggregate(ranges).into_iter().map(|range| (range, source)));
    }
    all
}

/// Everything that does not depend on pods or on the election.
#[derive(Debug, Clone, Default)]
pub(super) struct Catalog {
    pub(super) gateways: Vec<Gateway>,
    pub(super) pools: Vec<Cidr>,
    /// True if a gateway has an address that a Service could have too.
    pub(super) depends_on_services: bool,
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
        let known = infrastructure(world);
        let mut gateways = Vec::new();
        for object in &objects {
            let selector = object.spec.node_selector.as_ref();
            let selected = able.iter().filter(|(_, labels)| selector.is_none_or(|it| it.matches(labels)));
            // Only Kubernetes stores two objects with one address. The older one keeps it.
            let age =
                |it: &EgressGateway| (it.metadata.annotations.created.clone(), it.metadata.name.clone());
            let conflict = address_conflict(
                world,
                &known,
                object,
                objects.iter().copied().filter(|it| age(it) < age(object)),
            );
            gateways.push(gateway(world, &own, object, selected.map(|(node, _)| *node).collect(), conflict));
        }
        Catalog {
            gateways,
            depends_on_services: known.egress.iter().any(|address| is_in_pool(world, *address)),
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
    let selects_this_node = nodes.iter().any(|node| node.id == own.id);
    // Another program decides which node has such an address, and the gateway follows it.
    let (held, floating): (Vec<IpAddr>, Vec<IpAddr>) =
        spec.addresses.iter().partition(|it| is_on_a_node(world, **it));
    nodes.retain(|node| held.iter().all(|address| node.holds(*address)));
    if fault.is_none() && nodes.is_empty() {
        fault = Some(format!(
            "another program moves {} between nodes, and no candidate has all now",
            Names::of(&held)
        ));
    }
    let can_announce = |node: &&Node| {
        floating.iter().all(|address| subnet_of(node, *address).is_some() || bgp::has_router(world, node))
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
        selects_this_node,
        fault,
        is_announced,
        floating,
        sources: Vec::new(),
        warnings: Vec::new(),
    };
    if gateway.fault.is_none() && !is_announced {
        gateway.warnings.push(
            "its addresses are in no candidate's subnet, and no candidate has a BGP router, so they need static routes and \
             cannot move; choose addresses in the nodes' subnet, or add a BGPPeer"
                .into(),
        );
    }
    let misrouting = nodes.iter().find_map(|node| gateway.misrouting(node));
    gateway.warnings.extend(misrouting);
    if gateway.candidates.contains(&own.id) {
        // An address on the link is used only once it is known that no other host has it.
        let is_free = |address: IpAddr| {
            !gateway.floating.contains(&address)
                || subnet_of(own, address).is_none()
                || world.services.uncontested().contains(&address)
        };
        gateway.sources =
            gateway.sources_on(own).into_iter().filter(|(_, source)| is_free(*source)).collect();
    }
    gateway
}

/// Returns a node's own address in the subnet that contains `address`. The node announces such an address by ARP or NDP.
pub(crate) fn subnet_of(node: &Node, address: IpAddr) -> Option<IpAddr> {
    node.subnets().find(|own| own.network().contains(address)).map(InterfaceAddress::address)
}
