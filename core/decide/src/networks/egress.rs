//! Computes the rules for masquerading pod traffic that leaves its network, and for isolating networks from each other.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, Path};
use tartan_objects::network::Network;

use crate::bgp::services;
use crate::{Condition, World};

/// Maximum number of ranges per network that still get rules although no pool covers them any more. Without a limit,
/// removing a pool with thousands of blocks could produce millions of range pairs.
const MAX_STALE_RANGES: usize = 256;

/// The masquerading and isolation rules, as pairs of a source range and a destination range. The pairs within one list
/// do not overlap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressRules {
    /// Connections that are masqueraded with the node's address.
    pub masquerade: Vec<(Cidr, Cidr)>,
    /// Exceptions to `masquerade`.
    pub no_masquerade: Vec<(Cidr, Cidr)>,
    /// Connections from one network to another, which are dropped.
    pub cross_network: Vec<(Cidr, Cidr)>,
    /// The pod ranges of all networks. They do not overlap.
    pub pods: Vec<Cidr>,
    /// The Service ranges to which nothing is forwarded. They do not overlap.
    pub services: Vec<Cidr>,
    /// The pod ranges that other machines reach only at published ports and Services. They do not overlap.
    pub closed: Vec<Cidr>,
    /// The clients that can connect to a closed range all the same, apart from nodes.
    pub admitted: Vec<(Cidr, Cidr)>,
}

impl EgressRules {
    /// Returns true if connections from one address to another are masqueraded with the node's address.
    pub(crate) fn is_masqueraded(&self, from: IpAddr, to: IpAddr) -> bool {
        any_pair_matches(&self.masquerade, from, to) && !any_pair_matches(&self.no_masquerade, from, to)
    }

    /// Returns true if a client that is neither a pod nor a node cannot connect to this address.
    pub(crate) fn is_closed(&self, from: IpAddr, to: IpAddr) -> bool {
        self.closed.iter().any(|range| range.contains(to)) && !any_pair_matches(&self.admitted, from, to)
    }

    /// Returns true if the addresses are in different networks, between which nothing is forwarded.
    pub(crate) fn crosses_networks(&self, from: IpAddr, to: IpAddr) -> bool {
        any_pair_matches(&self.cross_network, from, to)
    }
}

/// A network with the address ranges that belong to it.
struct NetworkRanges<'a> {
    network: &'a Network,
    ranges: Vec<Cidr>,
    /// The number of ranges that were omitted because of [`MAX_STALE_RANGES`].
    left_out: usize,
    /// The source ranges that are masqueraded.
    masqueraded: Vec<Cidr>,
}

/// Returns the rules for all served networks. Returns `None` while the agent is still starting, which leaves the
/// kernel's existing rules in place.
pub(crate) fn egress_rules(world: &World) -> Option<EgressRules> {
    world.local.node().filter(|_| world.local.in_sync())?;
    let all = network_ranges(world);
    let mut out = EgressRules { services: services::unforwarded(world), ..EgressRules::default() };
    for own in &all {
        out.cross_network.extend(cross_network_pairs(own, &all));
        let from = || own.masqueraded.iter();
        out.masquerade.extend(from().map(|from| (*from, Cidr::everything(from.family()))));
        out.no_masquerade.extend(
            from().flat_map(|from| exempt_destinations(own, from.family()).map(move |to| (*from, to))),
        );
        // Kubernetes promises no such protection, and cloud load balancers connect to pods directly.
        if own.network.bgp.is_none() && !world.workloads.reports_own_pods() {
            out.closed.extend(from());
            out.admitted
                .extend(from().flat_map(|to| admitted_clients(own, to.family()).map(|from| (from, *to))));
        }
    }
    exempt_probes(world, &mut out);
    let taken: Vec<Cidr> = all.iter().flat_map(|own| &own.ranges).copied().collect();
    for own in all.iter().filter(|own| own.network.is_segment()) {
        out.masquerade.extend(own.network.ranges().flat_map(|pool| from_outside(pool, &taken)));
    }
    out.pods = Cidr::aggregate(taken);
    Some(out)
}

/// Keeps the source address of probes to the underlay addresses of Calico's nodes. A masqueraded probe would test no pod route.
fn exempt_probes(world: &World, rules: &mut EgressRules) {
    let mut pairs = std::collections::BTreeSet::new();
    for peer in world.peers.iter().filter(|peer| peer.is_calico_without_tunnel()) {
        for to in peer.all_addresses() {
            let sources =
                world.networks.names().filter_map(|network| world.ipam.source(network, Family::of(to)));
            let masqueraded = sources.filter(|from| !any_pair_matches(&rules.no_masquerade, *from, to));
            pairs.extend(masqueraded.map(|from| (Cidr::host(from), Cidr::host(to))));
        }
    }
    rules.no_masquerade.extend(pairs);
}

/// Returns a condition for each network that exceeds [`MAX_STALE_RANGES`].
pub(crate) fn too_many_ranges(world: &World) -> impl Iterator<Item = Condition> {
    let of_own = |own: &NetworkRanges<'_>| {
        let network = own.network.name.clone();
        (own.left_out > 0).then_some(Condition::TooManyRanges { network, ranges: own.left_out })
    };
    network_ranges(world).iter().filter_map(of_own).collect::<Vec<_>>().into_iter()
}

/// Returns the ranges of each served network: its pools, and the blocks of removed pools that pods may still use.
fn network_ranges(world: &World) -> Vec<NetworkRanges<'_>> {
    let served =
        || world.networks.iter().filter(|network| world.networks.conflict(network, &world.local).is_none());
    let mut taken: Vec<Cidr> = served().flat_map(Network::ranges).collect();
    let mut all = Vec::new();
    for network in served() {
        let blocks = world.ipam.taken_in(&network.name);
        let free = blocks.filter(|block| !taken.iter().any(|other| other.overlaps(block)));
        let mut stale = Cidr::aggregate(free.copied());
        let left_out = stale.len().saturating_sub(MAX_STALE_RANGES);
        stale.truncate(MAX_STALE_RANGES);
        taken.extend(&stale);
        let ranges: Vec<Cidr> = network.ranges().chain(stale).collect();
        let masqueraded = ranges.iter().copied().filter(|range| network.masquerades(range));
        let masqueraded = Cidr::aggregate(masqueraded);
        all.push(NetworkRanges { network, ranges: Cidr::aggregate(ranges), left_out, masqueraded });
    }
    all
}

/// Returns the destinations for which a network's pods are not masqueraded. They include multicast, which is not
/// addressed to a single host. flannel exempts it, too.
fn exempt_destinations(own: &NetworkRanges<'_>, family: Family) -> impl Iterator<Item = Cidr> {
    let all =
        own.ranges.iter().chain(&own.network.masquerade_exempt).copied().chain([Cidr::multicast(family)]);
    Cidr::aggregate(all.filter(move |range| range.family() == family)).into_iter()
}

/// Returns the sources from which a closed network accepts connections on other links than Tartan's. The network's own pods
/// are among them only if their packets can arrive without a tunnel.
fn admitted_clients(own: &NetworkRanges<'_>, family: Family) -> impl Iterator<Item = Cidr> {
    let mut all = own.network.masquerade_exempt.clone();
    for range in &own.ranges {
        if own.network.paths.contains(&Path::Direct) || own.network.paths_to(range).contains(&Path::Direct) {
            all.push(*range);
        }
    }
    Cidr::aggregate(all.into_iter().filter(|range| range.family() == family)).into_iter()
}

/// Returns the pairs that masquerade traffic from outside the cluster to a segment's pool. `taken` lists the ranges of
/// all networks.
///
/// Any node forwards such traffic to any pod of the segment. Without masquerading, a remote pod would reply through its
/// own node, which does not know the connection. Local pods are exempted individually, whichever block their address is
/// from ([`tartan_dataplane::masquerade::LOCAL_PODS`]).
fn from_outside(pool: Cidr, taken: &[Cidr]) -> impl Iterator<Item = (Cidr, Cidr)> {
    Cidr::everything(pool.family()).without(taken).into_iter().map(move |from| (from, pool))
}

/// Returns the pairs from one network's ranges to the ranges of all other networks.
fn cross_network_pairs<'a>(
    own: &'a NetworkRanges<'_>,
    all: &'a [NetworkRanges<'_>],
) -> impl Iterator<Item = (Cidr, Cidr)> + use<'a> {
    let others = all.iter().filter(|other| other.network.name != own.network.name);
    let to = others.flat_map(|other| &other.ranges);
    to.flat_map(|to| own.ranges.iter().map(move |from| (*from, *to)))
        .filter(|(from, to)| from.family() == to.family())
}

fn any_pair_matches(pairs: &[(Cidr, Cidr)], from: IpAddr, to: IpAddr) -> bool {
    pairs.iter().any(|(sources, targets)| sources.contains(from) && targets.contains(to))
}
