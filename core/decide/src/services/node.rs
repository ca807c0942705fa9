//! Collects the properties of this node and of the cluster that all Services depend on.

use std::net::Ipv4Addr;

use tartan_dataplane::Route;
use tartan_dataplane::reserved::metric;
use tartan_dataplane::services::Addresses;
use tartan_model::{Cidr, Encryption, Family, Feature, InterfaceAddress, Names, Node, Protocol};
use tartan_objects::calico::IpPool;
use tartan_objects::network::Network;
use tartan_services::NodeSettings;

use crate::lower::AGENT_PORTS;
use crate::networks::egress::{egress_rules, without};
use crate::policy::failsafe::cluster_ports;
use crate::{Choice, Scope, World};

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
    /// The nodes whose agents do not implement Services.
    pub(super) older_nodes: Option<Names>,
}

impl Shared {
    pub(super) fn allows_loopback(&self) -> bool {
        self.addresses.node_port_ranges.iter().any(|range| range.contains(Ipv4Addr::LOCALHOST.into()))
    }
}

pub(super) fn settings(world: &World) -> NodeSettings {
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
        pools: world.objects.all::<IpPool>().filter_map(|pool| pool.spec.load_balancer_range()).collect(),
    }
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
    let subnets = world.local.uplink_addresses().map(InterfaceAddress::network);
    let in_use: Vec<Cidr> = subnets.chain(pod_ranges.iter().copied()).collect();
    // Outside Kubernetes, nobody may have chosen the ranges, so the host may reach other machines in them.
    let claimed = if world.workloads.reports_own_pods() {
        service_ranges(world)
    } else {
        world
            .services
            .proxy
            .catalog()
            .services()
            .flat_map(|it| &it.spec.addresses)
            .copied()
            .map(Cidr::host)
            .collect()
    };
    let service_ranges = Cidr::aggregate(claimed.into_iter().flat_map(|range| without(range, &in_use)));
    let loopback =
        Cidr::containing(Ipv4Addr::LOCALHOST.into(), 8).filter(|_| world.workloads.reports_own_pods());
    let by_default = || {
        Family::ALL.into_iter().flat_map(|it| without(Cidr::everything(it), loopback.as_slice())).collect()
    };
    // Such a node would drop a pod's unencrypted packets to another node's node port.
    let is_unmasqueraded = |network: &Network| network.ranges().any(|pool| !network.masquerades(&pool));
    let translates_for_peers =
        world.networks.encryption() == Encryption::Required && world.networks.iter().any(is_unmasqueraded);
    let older = world.peers.iter().filter(|node| !node.supports(Feature::Services));
    Shared {
        routes: service_ranges.iter().filter_map(|range| route(world, *range)).collect(),
        older_nodes: Some(Names::of(older.map(|node| &node.name))).filter(|names| names.count() > 0),
        addresses: Addresses {
            pod_ranges,
            local_pods: Vec::new(),
            service_ranges,
            node_port_ranges: Cidr::aggregate(
                world.services.settings.node_port_ranges.clone().unwrap_or_else(by_default),
            ),
            remote_nodes: world
                .peers
                .iter()
                .filter(|_| translates_for_peers)
                .flat_map(Node::all_addresses)
                .collect(),
        },
    }
}

/// Returns the route without which a node that has no default route cannot start a connection to a Service.
fn route(world: &World, range: Cidr) -> Option<Route> {
    let has_family = |address: &InterfaceAddress| address.family() == range.family();
    let uplink = world
        .local
        .uplink()
        .filter(|it| it.addresses.iter().any(has_family) && world.local.no_uplink().is_none());
    let of_network = |network: &Network| match world.decide(&Scope::Network(network.name.clone())).choice? {
        // The link decides the source address, and bridged pods can resolve only the IPv6 addresses of their bridge.
        Choice::Network(choice) if world.ipam.carries(network, range.family()) => {
            choice.bridge.filter(|bridge| bridge.pods).map(|bridge| bridge.name).or(choice.address_link)
        }
        _ => None,
    };
    let link =
        uplink.map(|uplink| uplink.name.clone()).or_else(|| world.networks.iter().find_map(of_network))?;
    Some(Route { metric: metric::SERVICES, ..Route::onto(range, &link, None) })
}
