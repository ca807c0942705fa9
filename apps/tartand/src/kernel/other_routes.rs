//! Detects other programs' routes and rules that take precedence over Tartan's and divert traffic to pods. The
//! agent reports them, and never changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_dataplane::{Route, Row};
use tartan_decide::{Scope, World, is_learned, is_retried};
use tartan_kernel::RouteMatch;
use tartan_model::{Cidr, CutTraffic, Family, Node, NodeId, NodeName};
use tartan_reconcile::Reconciler;

use crate::kernel::{NodeKernel, RowOwner};

/// Maximum number of peers to check. A conflicting route usually affects many peers, so a sample is enough.
const MAX_PEERS: usize = 128;
/// Maximum number of pod addresses whose routes are looked up.
const MAX_PODS: usize = 512;
/// The routing table that holds Tartan's routes (rtnetlink(7), `RT_TABLE_MAIN`).
const MAIN_TABLE: u32 = 254;
/// The routing table with the host's own addresses (`RT_TABLE_LOCAL`).
const LOCAL_TABLE: u32 = 255;
/// The rule priority to suggest if the conflicting rule's priority is unknown.
const FALLBACK_PRIORITY: u32 = 100;

/// The routes that packets take instead of Tartan's.
#[derive(Debug, Default)]
pub(crate) struct OtherRoutes {
    /// For each route, a message with the remedy, and the traffic that the route is known to cut.
    pub(crate) messages: Vec<(String, Option<CutTraffic>)>,
    /// The peers whose pod traffic is diverted.
    pub(crate) peers: BTreeSet<NodeId>,
}

/// Finds other programs' routes that divert traffic to pods.
///
/// Lookups are compared with the reconciler's routes. `world` may have newer routes that are not installed yet, and
/// those would wrongly appear overridden.
pub(super) fn find(kernel: &mut impl NodeKernel, world: &World, rows: &Reconciler<RowOwner>) -> OtherRoutes {
    let installed =
        |prefix: Cidr| routes(rows.observed().rows.iter()).filter(move |route| route.dst == prefix);
    let mut peers = BTreeSet::new();
    let mut found: BTreeMap<Option<RouteMatch>, (&Node, Cidr, BTreeSet<Cidr>)> = BTreeMap::new();
    let pods = pod_addresses(world);
    let borrowed = world.ipam.blocks().filter(|(_, block, _)| block.size() == 1);
    let borrowed: BTreeSet<IpAddr> = borrowed.map(|(_, block, _)| block.first()).collect();
    for peer in world.peers.iter().take(MAX_PEERS) {
        let owner = RowOwner::Scope(Scope::Peer(peer.id));
        if !rows.out_of_sync(&owner).is_empty() {
            continue;
        }
        let expected = first_routes(rows.desired(&owner));
        // Pods of a layer 2 segment reach each other without the node's routes.
        let routed = world.networks.iter().filter(|network| !network.is_segment());
        let routed: BTreeSet<Cidr> =
            routed.flat_map(|network| world.ipam.blocks_of(&network.name, &peer.id)).collect();
        for block in routed.iter().chain(expected.keys()).collect::<BTreeSet<_>>() {
            let in_block =
                pods.range(block.first()..=block.last()).copied().filter(|_| routed.contains(block));
            // Skip borrowed addresses, which have their own host routes.
            let in_block = in_block.filter(|pod| block.size() == 1 || !borrowed.contains(pod));
            for address in std::iter::once(block.first()).chain(in_block) {
                let taken = kernel.route_to(address);
                let link = taken.as_ref().and_then(|taken| taken.link.as_ref());
                let leaves_elsewhere = expected.get(block).is_some_and(|route| link != route.links().next());
                let has_same_hop = || {
                    let hop = link.zip(taken.as_ref().and_then(|taken| taken.gateway));
                    installed(*block)
                        .flat_map(Route::next_hops)
                        .any(|own| Some((&own.link, own.gateway)) == hop)
                };
                if leaves_elsewhere || part_of(*block, taken.as_ref()).is_some() && !has_same_hop() {
                    let (.., blocks) = found.entry(taken).or_insert_with(|| (peer, *block, BTreeSet::new()));
                    blocks.insert(*block);
                    peers.insert(peer.id);
                }
            }
        }
    }
    let messages = found.into_iter().map(|(taken, (peer, block, blocks))| {
        // A foreign route for a whole block may still reach the peer, which probes verify. Probes do not cover a route
        // for part of a block, so assume that such a route cuts traffic.
        let cuts = part_of(block, taken.as_ref()).map(|part| CutTraffic { ranges: vec![part], ..CutTraffic::with_peer(peer.id) });
        let message = match taken {
            Some(RouteMatch { dst, table: MAIN_TABLE, .. }) if installed(dst).any(is_learned) => format!(
                "packets to pods of {} ({block}) follow the route to {dst} that a BGP peer announces; see which \
                 one, and reject the route with a BGPFilter: tartan bgp routes {dst}",
                peer.name
            ),
            taken => describe(kernel, world, taken, &peer.name, block, blocks.len()),
        };
        (message, cuts)
    });
    let mut messages: Vec<_> = messages.collect();
    // A rule that also diverts the peers' traffic is reported once.
    if messages.is_empty() {
        messages.extend(rule_for_own_pods(kernel, world).map(|message| (message, None)));
    }
    OtherRoutes { messages, peers }
}

/// Describes a rule that sends the packets for this node's own pods to another table, such as a VPN client's.
fn rule_for_own_pods(kernel: &mut impl NodeKernel, world: &World) -> Option<String> {
    let mut one_per_block = BTreeMap::new();
    for pod in world.workloads.in_service() {
        one_per_block.extend(pod.blocks.iter().copied().zip(pod.addresses.iter().copied()));
    }
    for (block, address) in one_per_block {
        let taken = kernel.route_to(address);
        if taken.as_ref().is_some_and(|route| ![MAIN_TABLE, LOCAL_TABLE].contains(&route.table)) {
            return Some(describe(kernel, world, taken, world.local.name(), block, 1));
        }
    }
    None
}

/// Returns a sample of the addresses of remote pods. If the pods are unknown, it is spread evenly over the peers' blocks.
fn pod_addresses(world: &World) -> BTreeSet<IpAddr> {
    if world.tracks_remote_pods() {
        let pods = world.workloads.remote_endpoints(&world.networks, &world.ipam);
        return pods.flat_map(|pod| pod.addresses.to_vec()).take(MAX_PODS).collect();
    }
    let blocks_of = |peer: &Node| {
        let blocks = world.networks.iter().flat_map(|network| world.ipam.blocks_of(&network.name, &peer.id));
        Vec::from_iter(blocks)
    };
    let blocks: Vec<Cidr> = world.peers.iter().take(MAX_PEERS).flat_map(blocks_of).collect();
    let each = (MAX_PODS / blocks.len().max(1)).max(2) as u128;
    let sample = |block: Cidr| (0..each).filter_map(move |at| block.nth(at * (block.size() / each).max(1)));
    blocks.into_iter().flat_map(sample).collect()
}

/// Returns a route's destination if it is more specific than the block.
fn part_of(block: Cidr, route: Option<&RouteMatch>) -> Option<Cidr> {
    route.map(|route| route.dst).filter(|dst| dst.length() > block.length())
}

/// Returns the preferred route for each block. This excludes routes that are only probed, and the fallback route that
/// drops traffic that must not leave unencrypted.
fn first_routes<'a>(rows: impl Iterator<Item = &'a Row>) -> BTreeMap<Cidr, &'a Route> {
    let mut first: BTreeMap<Cidr, &Route> = BTreeMap::new();
    // Skip probe-only routes explicitly: if the active path uses learned routes, they would have the best metric here.
    for route in routes(rows).filter(|route| !is_retried(route)) {
        let best = first.entry(route.dst).or_insert(route);
        if route.metric < best.metric {
            *best = route;
        }
    }
    first
}

/// Returns the routes of the main table.
fn routes<'a>(rows: impl Iterator<Item = &'a Row>) -> impl Iterator<Item = &'a Route> {
    rows.filter_map(|row| match row {
        Row::Route(route) if route.table.is_main() => Some(route),
        _ => None,
    })
}

fn describe(
    kernel: &mut impl NodeKernel,
    world: &World,
    taken: Option<RouteMatch>,
    peer: &NodeName,
    block: Cidr,
    count: usize,
) -> String {
    let more = if count > 1 { format!(" and of {} more blocks", count - 1) } else { String::new() };
    let whose = format!("packets to pods of {peer} ({block}){more}");
    let ip = if block.family() == Family::Ipv4 { "ip" } else { "ip -6" };
    let Some(RouteMatch { link, dst, table, .. }) = taken else {
        return format!("{whose} are rejected by a rule or route of another program; check {ip} rule");
    };
    let how = link.as_ref().map_or_else(|| "are dropped".into(), |link| format!("leave through {link}"));
    if table == MAIN_TABLE {
        let link = link.map(|link| format!(" dev {link}")).unwrap_or_default();
        return format!(
            "{whose} {how}: the route to {dst}, which tartan does not manage, takes precedence; remove it: {ip} route \
             del {dst}{link}"
        );
    }
    let rule = kernel.rule_to(block.family(), table);
    // Among rules of equal priority, the older one is evaluated first (`fib_nl_newrule`, net/core/fib_rules.c).
    let Some(priority) = rule.map_or(Some(FALLBACK_PRIORITY), |priority| priority.checked_sub(1)) else {
        return format!(
            "{whose} {how}: a rule of another program with priority 0 selects table {table}; give that rule a higher priority number"
        );
    };
    let mut pools = world.networks.iter().flat_map(|network| network.ranges());
    let pods = pools.find(|pool| pool.contains(block.first())).unwrap_or(block);
    let rule = rule.map_or_else(|| "a rule".into(), |priority| format!("rule {priority}"));
    format!(
        "{whose} {how}: {rule}, which tartan does not manage, selects table {table} with a route to {dst}; to look up \
         the main table first, run: {ip} rule add to {pods} lookup main priority {priority}"
    )
}
