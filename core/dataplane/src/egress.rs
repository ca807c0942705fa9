//! The nftables table and the routes that take a pod's connections through an egress gateway.
//!
//! The pod's node *steers* a selected packet: it marks the packet, and a routing rule leads it to the gateway's node with
//! the pod's address as its source. The gateway *serves* the pod: it translates the source to the egress address. After
//! all NAT, both nodes drop a marked packet that would leave in any other way.
//!
//! Between the two nodes, packets have a hop limit of 1, and only a node that expects them raises it again. A gateway that
//! has rebooted or does not know the pod yet therefore drops the packets instead of forwarding them with another source.

mod rules;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tartan_model::{Cidr, Family};

use crate::nftables::KeyType::{Address, Prefix};
use crate::nftables::{ByFamily, Data, Set, TableId};
use crate::{RouteTable, RoutingRule, Row, RulePriority, by_family};
pub(crate) use rules::selected_connections;
pub use rules::table;

pub const TABLE: TableId = TableId::inet("tartan.egress");

/// The link-local, multicast and broadcast ranges, each as its first address and its prefix length.
const NOT_ROUTED: [(IpAddr, u8); 5] = [
    (IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    (IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
    (IpAddr::V4(Ipv4Addr::BROADCAST), 32),
    (IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
    (IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// The selected pods of this node, and the pods of other nodes that this node serves.
static SELECTED: ByFamily = by_family!("selected", |name, F| Set::new(name, &[Address(F)]));
/// Pairs each selected pod of this node, and each egress address that it can serve, with the selected destinations.
static DESTINATIONS: ByFamily =
    by_family!("destinations", |name, F| Set::new(name, &[Address(F), Prefix(F)]).intervals());
/// Maps a pod to the source with which its packets leave this node.
static SOURCES: ByFamily =
    by_family!("translations", |name, F| Set::new(name, &[Address(F)]).with(Data::Values(&[Address(F)])));
/// Overrides [`SOURCES`] for some destinations of a pod.
static EXCEPTIONS: ByFamily = by_family!("exceptions", |name, F| Set::new(name, &[Address(F), Prefix(F)])
    .intervals()
    .with(Data::Values(&[Address(F)])));
/// Pairs pods of this node with the destinations that were steered until a moment ago.
static FORMER: ByFamily =
    by_family!("former", |name, F| Set::new(name, &[Address(F), Prefix(F)]).intervals());
/// Pairs each pod that this node serves with its egress addresses.
static SERVED: ByFamily = by_family!("served", |name, F| Set::new(name, &[Address(F); 2]));
/// The destinations that are never steered, each range paired with itself.
static EXEMPT: ByFamily = by_family!("exempt", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
/// The addresses of all nodes, which are never steered either.
pub static NODES: ByFamily = by_family!("nodes", |name, F| Set::new(name, &[Address(F)]));
/// The addresses of all pods of this node, whether they are selected or not.
pub static LOCAL_PODS: ByFamily = by_family!("local", |name, F| Set::new(name, &[Address(F)]));
/// The addresses of the gateways that this node reaches without a tunnel.
pub static DIRECT_GATEWAYS: ByFamily = by_family!("direct", |name, F| Set::new(name, &[Address(F)]));
/// The egress addresses that this node may announce. Only replies are accepted for them.
pub static FLOATING: ByFamily = by_family!("floating", |name, F| Set::new(name, &[Address(F)]));

/// Returns the rows that select the connections of a local pod to these destinations. The
/// connections are dropped unless the pod is also [translated], and [steered] if another node serves it.
pub fn selected(pod: IpAddr, destinations: &[Cidr]) -> Vec<Row> {
    [vec![SELECTED.element(TABLE, (pod,))], destinations_of(pod, destinations)].concat()
}

/// Returns the rows that list the selected destinations of a source. An egress address reaches no others, also if this node's
/// information about a pod is outdated.
pub fn destinations_of(source: IpAddr, destinations: &[Cidr]) -> Vec<Row> {
    let mut rows = Vec::new();
    for destination in Cidr::aggregate(destinations.iter().copied()) {
        if destination.family() == Family::of(source) {
            rows.push(DESTINATIONS.element(TABLE, (source, destination)));
        }
    }
    rows
}

/// Returns the rows that send the selected connections of a local pod to the gateways that `table` has routes to.
pub fn steered(pod: IpAddr, table: RouteTable, first: RulePriority) -> [Row; 3] {
    [
        Row::RoutingRule(RoutingRule::End(Family::of(pod), first)),
        Row::RoutingRule(RoutingRule::SkipUnmarked(Family::of(pod), first)),
        Row::RoutingRule(RoutingRule::Lookup { source: pod, table, first }),
    ]
}

/// Returns the rows that choose the source with which a pod's packets leave this node. The pod may run on any node. `sources`
/// has ranges that do not overlap, each with its egress address, or with `None` if this node does not serve it.
pub fn translated(pod: IpAddr, sources: &[(Cidr, Option<IpAddr>)]) -> Vec<Row> {
    let sources = || sources.iter().filter(|(range, _)| range.family() == Family::of(pod));
    let mut counts: BTreeMap<Option<IpAddr>, usize> = BTreeMap::new();
    for (_, source) in sources() {
        *counts.entry(*source).or_default() += 1;
    }
    // Elements with ranges are expensive, so the most frequent source needs none.
    let Some((usual, _)) = counts.iter().max_by_key(|(_, count)| **count) else { return Vec::new() };
    // Translating the source to itself keeps later chains from masquerading the connection.
    let mut rows = vec![SELECTED.element(TABLE, (pod,)), SOURCES.element(TABLE, (pod, usual.unwrap_or(pod)))];
    for (range, source) in sources().filter(|(_, source)| source != usual) {
        rows.push(EXCEPTIONS.element(TABLE, (pod, *range, source.unwrap_or(pod))));
    }
    rows.extend(counts.keys().flatten().map(|source| SERVED.element(TABLE, (pod, *source))));
    rows
}

/// Returns the rows that drop a local pod's connections which were steered to these destinations. NAT keeps its decision for a
/// connection, so they would leave with the pod's address until their conntrack entries are deleted.
pub fn formerly_steered(pod: IpAddr, destinations: &[Cidr]) -> Vec<Row> {
    let mut rows = vec![SELECTED.element(TABLE, (pod,))];
    for range in Cidr::aggregate(destinations.iter().copied()) {
        rows.push(FORMER.element(TABLE, (pod, range)));
    }
    rows
}

/// Returns the rows that exempt the address pools, and the destinations that no router forwards to.
pub fn exempt(pools: &[Cidr]) -> Vec<Row> {
    let mut ranges = pools.to_vec();
    for (first, length) in NOT_ROUTED {
        ranges.extend(Cidr::containing(first, length));
    }
    Cidr::aggregate(ranges).into_iter().map(|range| EXEMPT.element(TABLE, (range, range))).collect()
}

/// Returns true if a destination is in the ranges that [`exempt`] returns.
pub fn is_exempt(pools: &[Cidr], address: IpAddr) -> bool {
    let not_routed = NOT_ROUTED.into_iter().filter_map(|(first, length)| Cidr::containing(first, length));
    pools.iter().copied().chain(not_routed).any(|range| range.contains(address))
}
