//! The Service addresses that this node announces over BGP, and those that it must not forward.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_model::{Cidr, Interface, InterfaceAddress, Node};
use tartan_objects::calico::{GLOBAL, IpPool, NODE_PREFIX};
use tartan_objects::network::Network;

use crate::World;
use crate::policy::failsafe::felix_settings;
use crate::services::reach::{has_services, is_selected, on_link};

/// The Kubernetes label that excludes a node from load balancing ("Well-Known Labels, Annotations and Taints").
const EXCLUDE_FROM_LOAD_BALANCERS: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Returns the ranges of the Services that nodes announce: those of the BGPConfiguration, and the pools for load balancers.
pub(crate) fn ranges(world: &World) -> Vec<Cidr> {
    let mut ranges = Vec::new();
    if let Some(spec) = world.objects.bgp_configuration(GLOBAL) {
        ranges.extend(spec.service_ranges());
    }
    if world.workloads.reports_own_pods() || has_services(world) {
        let exported = world.objects.all::<IpPool>().filter(|pool| !pool.spec.disable_bgp_export);
        ranges.extend(exported.filter_map(|pool| pool.spec.load_balancer_range()));
    }
    ranges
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
    let Some(own) = world.local.node() else { return Vec::new() };
    if awaits_rules || is_excluded(world, &own) {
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
    let ranges = ranges(world);
    // If a Service with the policy Local shares an address, only the nodes with its endpoints may attract the traffic.
    let elsewhere: BTreeSet<&IpAddr> = world.services.exposed().flat_map(|it| &it.elsewhere).collect();
    let anywhere = world.services.exposed().flat_map(|it| &it.anywhere).filter(|it| !elsewhere.contains(it));
    let local = world.services.exposed().flat_map(|it| &it.local);
    let single = anywhere.filter(|address| !is_in(&whole, **address)).chain(local);
    let single = single.filter(|address| is_in(&ranges, **address) && on_link(world, **address).is_none());
    let single: BTreeSet<IpAddr> =
        single.copied().filter(|address| is_selected(world, &own, *address)).collect();
    whole.extend(single.into_iter().map(Cidr::host));
    whole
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
    let links = links.chain(world.local.host().ethernet().flat_map(Interface::subnets));
    let subnets = world.local.uplink_addresses().chain(links).map(InterfaceAddress::network);
    let reachable: Vec<Cidr> = world.networks.iter().flat_map(Network::ranges).chain(subnets).collect();
    // A default route is never accepted as a Service range by routers, and would cut off all pods.
    let ranges = ranges(world).into_iter().filter(|range| range.length() > 0);
    Cidr::aggregate(ranges.flat_map(|range| range.without(&reachable)))
}
