//! The Service addresses that this node announces over BGP, and those that it must not forward.

use std::net::IpAddr;

use tartan_bgp::PeerReport;
use tartan_model::{Cidr, Family, InterfaceAddress, Node};
use tartan_objects::calico::{BgpConfigurationSpec, GLOBAL, IpPool, NODE_PREFIX};
use tartan_objects::network::Network;

use crate::World;
use crate::networks::egress::without;
use crate::policy::failsafe::felix_settings;
use crate::services::reach::{has_services, on_link};

/// The Kubernetes label that excludes a node from load balancing ("Well-Known Labels, Annotations and Taints").
const EXCLUDE_FROM_LOAD_BALANCERS: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Returns the ranges of the Services that nodes announce: those of the BGPConfiguration, and the pools for load balancers.
pub(crate) fn ranges(world: &World) -> Vec<Cidr> {
    let configured =
        world.objects.bgp_configuration(GLOBAL).into_iter().flat_map(BgpConfigurationSpec::service_ranges);
    let pools =
        world.objects.all::<IpPool>().filter(|_| world.workloads.reports_own_pods() || has_services(world));
    let pools =
        pools.filter(|pool| !pool.spec.disable_bgp_export).filter_map(|pool| pool.spec.load_balancer_range());
    configured.chain(pools).collect()
}

/// Returns true if a node must not attract traffic from outside. With `spec.services`, the label counts with any value, as
/// kubeadm sets it to an empty one.
pub(crate) fn is_excluded(world: &World, node: &Node) -> bool {
    world
        .objects
        .node_labels(node)
        .get(EXCLUDE_FROM_LOAD_BALANCERS)
        .is_some_and(|it| it == "true" || has_services(world) && it != "false")
}

/// Returns the prefixes to announce: the configured ranges, and host routes for the Service addresses that these do not cover or
/// that accept traffic only on nodes with an endpoint. Returns nothing if this node is excluded from load balancing.
pub(super) fn announced(world: &World) -> Vec<Cidr> {
    let awaits_rules = world.services.table().is_some() && !world.services.is_loaded();
    if awaits_rules || world.local.node().is_none_or(|own| is_excluded(world, &own)) {
        return Vec::new();
    }
    let mut whole: Vec<Cidr> = Vec::new();
    if let Some(spec) = world.objects.bgp_configuration(GLOBAL) {
        // A single address belongs to one Service, so that Service's traffic policy decides which nodes announce it.
        let is_aggregate = |range: &Cidr| {
            spec.service_load_balancer_aggregation.is_enabled()
                && (range.size() > 1 || !world.workloads.reports_own_pods())
        };
        whole.extend(
            spec.service_cluster_ips.iter().chain(&spec.service_external_ips).map(|range| range.cidr),
        );
        whole.extend(spec.service_load_balancer_ips.iter().map(|range| range.cidr).filter(is_aggregate));
    }
    let is_in = |ranges: &[Cidr], address: IpAddr| ranges.iter().any(|range| range.contains(address));
    let (ranges, services) = (ranges(world), || world.services.exposed());
    let uncovered = services().flat_map(|it| &it.anywhere).filter(|address| !is_in(&whole, **address));
    let single = uncovered.chain(services().flat_map(|it| &it.local));
    let single = single.filter(|address| is_in(&ranges, **address) && on_link(world, **address).is_none());
    let single: Vec<Cidr> = single.map(|address| Cidr::host(*address)).collect();
    [whole, single].concat()
}

/// Returns a message for each family in which this node has Service addresses to announce, but no session with a router that
/// carries them. A router's address does not tell: one session can carry both families.
pub fn uncarried_services(world: &World, peers: &[PeerReport]) -> Vec<String> {
    let addresses = Vec::from_iter(super::bgp_routers(world));
    let routers = Vec::from_iter(peers.iter().filter(|peer| addresses.contains(&peer.address)));
    // The families of a session that is down are unknown, and another condition reports that session.
    if routers.is_empty() || routers.iter().any(|router| router.families.is_empty()) {
        return Vec::new();
    }
    let is_missing = |family: &Family| !routers.iter().any(|router| router.families.contains(family));
    let message = |family: Family| {
        let prefix = announced(world).into_iter().find(|prefix| prefix.family() == family)?;
        let family = if family == Family::Ipv4 { "IPv4" } else { "IPv6" };
        Some(format!(
            "this node cannot announce the Service route {prefix}, because none of its BGP routers accepts {family} routes; \
             enable {family} on the router's session, or add a BGPPeer for the router's {family} address"
        ))
    };
    Family::ALL.into_iter().filter(is_missing).filter_map(message).collect()
}

/// Returns the ranges to which this node forwards nothing, because a router would send the packets back. They do not overlap.
/// The pods' ranges and this node's own subnets are left out.
pub(crate) fn unforwarded(world: &World) -> Vec<Cidr> {
    let names = [format!("{NODE_PREFIX}{}", world.local.name()), GLOBAL.to_owned()];
    let setting = names.iter().find_map(|name| felix_settings(&world.policy, name)?.prevents_service_loops());
    if setting == Some(false) || !world.policy_inputs().speaks_bgp() {
        return Vec::new();
    }
    let links = world.local.router_links().iter().flat_map(|link| &link.addresses);
    let subnets = world.local.uplink_addresses().chain(links).map(InterfaceAddress::network);
    let reachable: Vec<Cidr> = world.networks.iter().flat_map(Network::ranges).chain(subnets).collect();
    // A default route is never accepted as a Service range by routers, and would cut off all pods.
    let ranges = ranges(world).into_iter().filter(|range| range.length() > 0);
    Cidr::aggregate(ranges.flat_map(|range| without(range, &reachable)))
}
