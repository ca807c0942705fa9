//! Collects the properties of this node and of the cluster that all Services depend on.

use std::net::{IpAddr, Ipv4Addr};

use tartan_dataplane::Route;
use tartan_dataplane::reserved::metric;
use tartan_dataplane::services::Addresses;
use tartan_model::{Cidr, Encryption, Family, IfName, Interface, InterfaceAddress, Node, Protocol};
use tartan_objects::calico::IpPool;
use tartan_objects::egress::EgressGateway;
use tartan_objects::network::Network;
use tartan_services::{Infrastructure, NodeSettings};

use super::replies::ReplyRouting;
use crate::lower::AGENT_PORTS;
use crate::networks::egress::egress_rules;
use crate::policy::failsafe::cluster_ports;
use crate::{Choice, Scope, World, bgp};

/// The label with a node's zone ("Well-Known Labels, Annotations and Taints").
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";
/// The default ranges for Services outside Kubernetes. The first in each family that overlaps no pool applies.
const DEFAULT_RANGES: [&str; 4] =
    ["10.243.0.0/16", "172.29.240.0/20", "198.19.0.0/16", "fd74:6172:7461:5e::/112"];

/// The part of the table and of the routes that does not depend on single Services or pods.
#[derive(Debug, Clone, Default)]
pub(super) struct Shared {
    pub(super) addresses: Addresses,
    pub(super) routes: Vec<Route>,
    pub(super) replies: ReplyRouting,
}

impl Shared {
    pub(super) fn allows_loopback(&self) -> bool {
        self.addresses.node_port_ranges.iter().any(|range| range.contains(Ipv4Addr::LOCALHOST.into()))
    }
}

pub(crate) fn settings(world: &World) -> NodeSettings {
    let known = |(number, port): (u8, Option<u16>)| {
        Some((Protocol::ALL.into_iter().find(|it| it.number() == number)?, port?))
    };
    NodeSettings {
        node: world.local.name().to_string(),
        zone: world.local.labels(&world.objects).remove(ZONE),
        own_ports: cluster_ports(world.policy_inputs())
            .into_iter()
            .filter_map(known)
            .chain(AGENT_PORTS)
            .collect(),
        busy_ports: world.services.busy_ports.clone(),
        external_ip_ranges: world.services.settings.external_ip_ranges.clone(),
        pools: world.objects.all::<IpPool>().filter_map(IpPool::for_load_balancers).collect(),
        service_ranges: service_ranges(world),
        infrastructure: infrastructure(world),
    }
}

/// Returns the known addresses that Services must not take.
pub fn infrastructure(world: &World) -> Infrastructure {
    let host = world.local.host();
    let pools: Vec<Cidr> =
        world.objects.all::<IpPool>().filter_map(|it| it.spec.load_balancer_range()).collect();
    let mut found = Infrastructure {
        store: world.local.store_servers().clone(),
        routers: host.gateways.iter().copied().chain(bgp::bgp_routers(world)).collect(),
        egress: world.objects.all::<EgressGateway>().flat_map(|it| &it.spec.addresses).copied().collect(),
        ..Infrastructure::default()
    };
    let own = world.local.node();
    let nodes = || world.peers.iter().chain(&own);
    let guests = host.guests.iter().flat_map(|link| &link.addresses);
    for address in nodes().flat_map(Node::subnets).chain(guests.clone()) {
        if address.network().size() > 2 {
            found.subnets.insert(address.network());
        }
    }
    for address in nodes().flat_map(Node::host_addresses).chain(guests.map(InterfaceAddress::address)) {
        if pools.iter().any(|pool| pool.contains(address)) {
            found.nodes.insert(address);
        }
    }
    // A floating address stays a router's, whichever node has it.
    for address in nodes().flat_map(Node::all_addresses) {
        found.routers.remove(&address);
    }
    found
}

/// Returns the ranges of cluster addresses. Kubernetes reveals them from release 1.33 on.
pub(crate) fn service_ranges(world: &World) -> Vec<Cidr> {
    if world.workloads.reports_own_pods() {
        return world.local.service_ranges().to_vec();
    }
    let mut ranges: Vec<Cidr> =
        world.networks.iter().flat_map(|network| &network.service_ranges).copied().collect();
    let is_free =
        |range: &Cidr| world.networks.iter().flat_map(Network::ranges).all(|pool| !pool.overlaps(range));
    for range in DEFAULT_RANGES.into_iter().filter_map(|range| range.parse().ok()).filter(is_free) {
        if ranges.iter().all(|other| other.family() != range.family()) {
            ranges.push(range);
        }
    }
    ranges.retain(|range| families(world).contains(&range.family()));
    ranges
}

/// Returns the families in which pods have addresses.
pub(super) fn families(world: &World) -> Vec<Family> {
    Family::ALL
        .into_iter()
        .filter(|family| world.networks.iter().any(|it| it.services && it.has_family(*family)))
        .collect()
}

pub(super) fn shared(world: &World) -> Shared {
    let pod_ranges = egress_rules(world).unwrap_or_default().pods;
    // A range that overlaps this node's subnets must not cut the node off from its neighbors.
    let links = world.local.interfaces().links.iter().filter(|link| link.is_ethernet);
    let subnets = world
        .local
        .uplink_addresses()
        .chain(links.flat_map(Interface::subnets))
        .map(InterfaceAddress::network);
    let mut in_use: Vec<Cidr> = subnets.chain(pod_ranges.iter().copied()).collect();
    let NodeSettings { infrastructure, service_ranges: ranges, .. } = world.services.proxy.settings();
    for server in &infrastructure.store {
        // The API server's own Service has the first address of a range, and a resolver may be a Service.
        let address = server.ip();
        let is_service = |range: &Cidr| {
            range.nth(1) == Some(address) || range.contains(address) && infrastructure.is_resolver(address)
        };
        if !ranges.iter().any(is_service) {
            in_use.push(Cidr::host(address));
        }
    }
    in_use.extend(infrastructure.routers.iter().copied().map(Cidr::host));
    // Outside Kubernetes, nobody may have chosen the ranges, so the host may reach other machines in them.
    let claimed = if world.workloads.reports_own_pods() {
        service_ranges(world)
    } else {
        let services = world.services.proxy.catalog().services();
        let is_in_range = |address: &IpAddr| ranges.iter().any(|range| range.contains(*address));
        services.flat_map(|it| &it.spec.addresses).copied().filter(is_in_range).map(Cidr::host).collect()
    };
    let service_ranges = Cidr::aggregate(claimed.into_iter().flat_map(|range| range.without(&in_use)));

    // Such a node would drop a pod's unencrypted packets to another node's node port.
    let is_unmasqueraded = |network: &Network| network.ranges().any(|pool| !network.masquerades(&pool));
    let translates_for_peers =
        world.networks.encryption() == Encryption::Required && world.networks.iter().any(is_unmasqueraded);
    let mut remote_nodes = Vec::new();
    if translates_for_peers {
        remote_nodes.extend(world.peers.iter().flat_map(Node::all_addresses));
    }
    Shared {
        replies: ReplyRouting::new(world, &pod_ranges),
        routes: service_ranges.iter().filter_map(|range| route(world, *range)).collect(),
        addresses: Addresses {
            pod_ranges,
            local_pods: Vec::new(),
            hairpin_sources: Vec::new(),
            service_ranges,
            node_port_ranges: Cidr::aggregate(node_port_ranges(world)),
            remote_nodes,
        },
    }
}

fn node_port_ranges(world: &World) -> Vec<Cidr> {
    if let Some(ranges) = &world.services.settings.node_port_ranges {
        return ranges.clone();
    }
    let mut excluded = Vec::new();
    if world.workloads.reports_own_pods() {
        excluded.extend(Cidr::containing(Ipv4Addr::LOCALHOST.into(), 8));
    }
    Family::ALL.into_iter().flat_map(|family| Cidr::everything(family).without(&excluded)).collect()
}

/// Returns the route without which a node that has no default route cannot start a connection to a Service.
fn route(world: &World, range: Cidr) -> Option<Route> {
    let link = link_for_routes(world, range.family())?;
    Some(Route { metric: metric::SERVICES, ..Route::onto(range, &link, None) })
}

fn link_for_routes(world: &World, family: Family) -> Option<IfName> {
    if let Some(uplink) = world.local.uplink()
        && world.local.no_uplink().is_none()
        && uplink.addresses.iter().any(|address| address.family() == family)
    {
        return Some(uplink.name.clone());
    }
    for network in world.networks.iter().filter(|network| world.ipam.carries(network, family)) {
        let Some(Choice::Network(choice)) = world.decide(&Scope::Network(network.name.clone())).choice else {
            continue;
        };
        // The link decides the source address, and bridged pods can resolve only the IPv6 addresses of their bridge.
        if let Some(bridge) = choice.bridge
            && bridge.pods
        {
            return Some(bridge.name);
        }
        if choice.address_link.is_some() {
            return choice.address_link;
        }
    }
    None
}
