//! Routes and rules of others that win over ours: packets to the pods of a peer would go another way. They are reported, never
//! touched.

use std::collections::{BTreeMap, BTreeSet};

use tartan_dataplane::{Route, Row};
use tartan_decide::{Scope, World, is_retried, lower};
use tartan_kernel::RouteMatch;
use tartan_model::{Cidr, Family, NodeId, NodeName};

use crate::kernel::NodeKernel;

/// How many peers are looked at: a route that wins over ours mostly does so for many.
const MAX_PEERS: usize = 128;
/// The table that our routes are in (rtnetlink(7), `RT_TABLE_MAIN`).
const MAIN: u32 = 254;
/// The priority for a rule that is to come before one that was not found.
const EARLY: u32 = 100;

/// The routes that packets take instead of ours.
#[derive(Debug, Default)]
pub(crate) struct OtherRoutes {
    /// Each of them, with what to do.
    pub(crate) messages: Vec<String>,
    /// The nodes whose pods' packets take one.
    pub(crate) peers: BTreeSet<NodeId>,
}

/// Finds the routes that packets to the pods of other nodes take instead of ours. `is_in_sync` tells whether the kernel has all
/// routes to a peer, and `is_learned` whether this node has installed a learned route to a prefix.
pub(super) fn find(
    kernel: &mut impl NodeKernel,
    world: &World,
    is_in_sync: impl Fn(&Scope) -> bool,
    is_learned: impl Fn(Cidr) -> bool,
) -> OtherRoutes {
    let mut peers = BTreeSet::new();
    let mut found: BTreeMap<Option<RouteMatch>, (NodeName, Cidr, usize)> = BTreeMap::new();
    for peer in world.peers.iter().take(MAX_PEERS) {
        let scope = Scope::Peer(peer.id);
        let Some(choice) = world.decide(&scope).choice.filter(|_| is_in_sync(&scope)) else { continue };
        for route in first_routes(&lower(&choice, None)) {
            let taken = kernel.route_to(route.dst.first());
            if taken.as_ref().and_then(|taken| taken.link.as_ref()) != route.links().next() {
                let (.., count) = found.entry(taken).or_insert_with(|| (peer.name.clone(), route.dst, 0));
                *count += 1;
                peers.insert(peer.id);
            }
        }
    }
    let messages = found
        .into_iter()
        .map(|(taken, (peer, block, count))| match taken {
            Some(RouteMatch { dst, table: MAIN, .. }) if is_learned(dst) => format!(
                "packets to pods of {peer} ({block}) follow the route to {dst} that a BGP peer announces; see which \
                 one, and reject the route with a BGPFilter: tartan bgp routes {dst}"
            ),
            taken => describe(kernel, world, taken, &peer, block, count),
        });
    OtherRoutes { messages: messages.collect(), peers }
}

/// Of each block the route that packets should take. Behind it stand those that are only tried, and the one that drops what must
/// not leave unencrypted.
fn first_routes(rows: &[Row]) -> impl Iterator<Item = &Route> {
    let routes = rows.iter().filter_map(|row| if let Row::Route(route) = row { Some(route) } else { None });
    let mut first: BTreeMap<Cidr, &Route> = BTreeMap::new();
    // The path in use may be one whose routes are learned.
    for route in routes.filter(|route| !is_retried(route)) {
        let best = first.entry(route.dst).or_insert(route);
        if route.metric < best.metric {
            *best = route;
        }
    }
    first.into_values()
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
    let Some(RouteMatch { link, dst, table }) = taken else {
        return format!("{whose} are refused by a rule or route of another program; look at {ip} rule");
    };
    let how = link.as_ref().map_or_else(|| "are dropped".into(), |link| format!("leave by {link}"));
    if table == MAIN {
        let link = link.map(|link| format!(" dev {link}")).unwrap_or_default();
        return format!(
            "{whose} {how}: the route to {dst}, which is not tartan's, wins; remove it: {ip} route del {dst}{link}"
        );
    }
    let rule = kernel.rule_to(block.family(), table);
    // Of rules with one priority the older is asked first (`fib_nl_newrule`, net/core/fib_rules.c).
    let Some(priority) = rule.map_or(Some(EARLY), |priority| priority.checked_sub(1)) else {
        return format!(
            "{whose} {how}: a rule of another program with priority 0 leads to table {table}; give it a higher number"
        );
    };
    let mut pools = world.networks.iter().flat_map(|network| network.ranges());
    let pods = pools.find(|pool| pool.contains(block.first())).unwrap_or(block);
    let rule = rule.map_or_else(|| "a rule".into(), |priority| format!("rule {priority}"));
    format!(
        "{whose} {how}: {rule}, which is not tartan's, leads to table {table} with a route to {dst}; have the main table asked \
         first: {ip} rule add to {pods} lookup main priority {priority}"
    )
}
