//! Finds the path of a connection's packets between nodes, and known problems with it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_api::verb::RouteRow;
use tartan_model::{Cidr, Family, Mtu, NodeId, Path};
use tartan_objects::network::Network;

use super::routing::RoutingState;
use crate::bgp::{gaps, services};
use crate::query::{pool_paths, resolve};
use crate::{Choice, Decision, PeerRoutes, Scope, World, addresses, paths};

/// The path of packets that this node sends, and any known problem with it.
#[derive(Clone, Default)]
pub(super) struct PathReport {
    pub(super) path: Option<Path>,
    pub(super) is_encrypted: bool,
    pub(super) mtu: Option<Mtu>,
    pub(super) route: Option<RouteRow>,
    /// A known cause of packet loss.
    pub(super) problem: Option<String>,
    /// A possible cause of packet loss.
    pub(super) hint: Option<String>,
}

/// Describes the path of packets from `from` to `to`. If `from` is on another node, only problems with the return path
/// are known.
pub(super) fn path_between(
    world: &World,
    from: IpAddr,
    to: IpAddr,
    routing: &dyn RoutingState,
) -> PathReport {
    let is_here = |address| {
        addresses::node_of(world, address).or_else(|| addresses::node_with_address(world, address))
            == Some(world.local.id())
    };
    if let Some(unused) = unused_load_balancer_address(world, to) {
        return PathReport { problem: Some(unused), ..PathReport::default() };
    }
    if !is_here(from) {
        let client = addresses::node_of(world, from).filter(|_| is_here(to));
        let problem = client.and_then(|node| {
            let network = addresses::network_of(world, from)?;
            let path = pool_paths::path_for(world, network, &node, from);
            path_problem(world, &node, network, (from, path), routing)
        });
        return PathReport { problem, ..PathReport::default() };
    }
    if let Some(mixed) = resolve::mixed_attachments(world, from, to) {
        return PathReport { problem: Some(mixed.to_string()), ..PathReport::default() };
    }
    if let Some(unused) = unused_address(world, to) {
        return PathReport { problem: Some(unused), ..PathReport::default() };
    }
    let route = routing.learned_route(to);
    let Some(peer) = addresses::node_of(world, to).filter(|node| *node != world.local.id()) else {
        let mtu = world.networks.containing(from).and_then(|network| paths::pod_mtu(world, network));
        let is_unknown = route.is_none()
            && addresses::node_of(world, to).or_else(|| addresses::node_with_address(world, to)).is_none();
        let router = is_unknown.then(|| routing.missing_router()).flatten();
        let hint = router.map(|router| {
            format!(
                "no BGP route to {to}, and the BGP session with {router} is down; for details, run: tartan bgp peers"
            )
        });
        let is_of_services =
            is_unknown && services::unforwarded(world).iter().any(|range| range.contains(to));
        let unused = is_of_services.then(|| {
            format!("{to} is in an announced Service range, so nodes drop these packets unless a Service has the address (serviceLoopPrevention)")
        });
        let hint = unused.or(hint);
        return PathReport { mtu, route, hint, ..PathReport::default() };
    };
    let Decision { choice, conditions, .. } = world.decide(&Scope::Peer(peer));
    let Some(Choice::Peer(choice)) = choice else { return PathReport { route, ..PathReport::default() } };
    let Some(routes) = choice.routes.iter().find(|routes| leads_to(routes, to)) else {
        // Use a set, because both address families may report the same reason.
        let reasons: BTreeSet<String> = conditions.iter().map(ToString::to_string).collect();
        let reasons = reasons.into_iter().collect::<Vec<_>>().join("; ");
        let problem = Some(reasons).filter(|reasons| !reasons.is_empty());
        return PathReport { route, problem, ..PathReport::default() };
    };
    let network = world.networks.iter().find(|network| network.vxlan.vni == routes.vni);
    let name = world.peers.name_of(&peer);
    let problem = if routes.is_learned(&routes.selected) && route.is_none() && !routing.is_routed(&peer) {
        let missing = gaps::missing_session(world, &peer).map(|condition| condition.to_string());
        Some(missing.unwrap_or_else(|| {
            let block = world.ipam.block_containing(to).map_or(Cidr::host(to), |(_, block, _)| *block);
            format!("no BGP route to block {block} of node {name}; for details, run: tartan bgp peers")
        }))
    } else {
        network.and_then(|network| {
            path_problem(world, &peer, network, (to, Some(routes.selected.path)), routing)
        })
    };
    let mtu = routes.mtu.or_else(|| network.and_then(|network| paths::pod_mtu(world, network)));
    let path = routes.selected.path;
    let is_encrypted = paths::cipher_of(world, &peer, path).is_some();
    PathReport { path: Some(path), is_encrypted, mtu, route, problem, hint: None }
}

/// Returns the problem with a dead path that either direction of a connection takes. A path that works in one direction is not
/// reported here, because the connection may need only that direction.
pub(super) fn dead_path(
    world: &World,
    from: IpAddr,
    to: IpAddr,
    routing: &dyn RoutingState,
) -> Option<String> {
    let (peer, paths) = pool_paths::paths_of(world, from, to)?;
    let (network, path) = paths
        .into_iter()
        .find(|(network, path)| routing.is_dead(&peer, &network.name, Family::of(to), *path))?;
    path_problem(world, &peer, network, (to, Some(path)), routing)
}

/// Returns true if a peer's routes cover an address.
pub(crate) fn leads_to(routes: &PeerRoutes, to: IpAddr) -> bool {
    let mut stations = routes.stations.iter().flat_map(|stations| &stations.addresses);
    stations.any(|(address, _)| *address == to) || routes.blocks.iter().any(|(block, _)| block.contains(to))
}

/// Returns the current problem with the path to a pod on another node.
fn path_problem(
    world: &World,
    node: &NodeId,
    network: &Network,
    (pod, path): (IpAddr, Option<Path>),
    routing: &dyn RoutingState,
) -> Option<String> {
    let error = routing.path_error(node, &network.name, Family::of(pod), path)?;
    Some(format!("node {}: {error}", world.peers.name_of(node)))
}

/// Returns a message if an address is in a pool of LoadBalancer addresses, but neither a Service nor a node has it.
fn unused_load_balancer_address(world: &World, address: IpAddr) -> Option<String> {
    world.services.table()?;
    let proxy = world.services.proxy();
    let pool = proxy.settings().pool_of(address)?.range;
    let mut used =
        proxy.catalog().services().flat_map(|it| it.load_balancer_addresses().chain(it.external_ips()));
    let is_unused = addresses::node_at(world, address).is_none() && !used.any(|it| it == address);
    is_unused.then(|| format!("no Service has {address}, which is in the LoadBalancer pool {pool}"))
}

/// Returns a message if an address is in a pool but no pod has it. Returns `None` if the list of pods may be incomplete.
fn unused_address(world: &World, address: IpAddr) -> Option<String> {
    let network = world.networks.containing(address)?;
    let local = world.local.id();
    let has_list = world.tracks_remote_pods() || world.workloads.publishers().any(|node| node != local);
    let publishes_all =
        |node| node == local || has_list && world.peers.get(&node).is_some_and(|it| it.health.is_some());
    let is_known = network.policy
        || network.is_segment()
        || addresses::node_of(world, address).is_none_or(publishes_all);
    let is_gateway = |pool: Cidr| network.is_segment() && tartan_ipam::gateway(&pool) == address;
    let is_node_address =
        || addresses::node_with_address(world, address).is_some() || network.ranges().any(is_gateway);
    let is_used = || {
        let mut own = world.workloads.interfaces();
        own.any(|endpoint| endpoint.addresses.contains(&address))
            || world
                .workloads
                .remote_endpoints(&world.networks, &world.ipam)
                .any(|remote| remote.addresses.contains(&address))
    };
    let is_unused = is_known && !is_node_address() && !is_used();
    is_unused.then(|| format!("no pod has {address}, which is in a pool of network {}", network.name))
}
