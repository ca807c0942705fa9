//! The way out of the networks that are served here, and what keeps them apart.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tartan_model::{Cidr, Family};
use tartan_objects::network::Network;

use crate::{Condition, World};

/// How many ranges of a network that no pool covers any more are taken for its own. Behind a pool of thousands of blocks
/// that was taken away they would make millions of pairs.
const MOST_STALE: usize = 256;

/// What connections of pods become once they are routed: pairs of ranges, from one to another. No two pairs of one kind
/// share a pair of addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressRules {
    /// From the first to the second a connection takes the node's address.
    pub masquerade: Vec<(Cidr, Cidr)>,
    /// But not from the first to the second of these.
    pub no_masquerade: Vec<(Cidr, Cidr)>,
    /// The first is of one network, the second of another.
    pub cross_network: Vec<(Cidr, Cidr)>,
    /// The ranges that pods of all networks have addresses from; no two overlap.
    pub pods: Vec<Cidr>,
}

impl EgressRules {
    /// Whether connections from one address to another take the address of the node that they leave.
    pub(crate) fn is_masqueraded(&self, from: IpAddr, to: IpAddr) -> bool {
        are_among(&self.masquerade, from, to) && !are_among(&self.no_masquerade, from, to)
    }

    /// Whether the two addresses are of different networks, between which nothing is forwarded.
    pub(crate) fn is_apart(&self, from: IpAddr, to: IpAddr) -> bool {
        are_among(&self.cross_network, from, to)
    }
}

fn are_among(pairs: &[(Cidr, Cidr)], from: IpAddr, to: IpAddr) -> bool {
    pairs.iter().any(|(sources, targets)| sources.contains(from) && targets.contains(to))
}

/// A network and all that is its own.
struct Own<'a> {
    network: &'a Network,
    ranges: Vec<Cidr>,
    /// How many more there are.
    left_out: usize,
    /// The ranges from which connections take the node's address.
    masqueraded: Vec<Cidr>,
}

/// None as long as not all networks are known, or none can be served: what the kernel has then stays.
pub(crate) fn egress_rules(world: &World) -> Option<EgressRules> {
    world.local.node().filter(|_| world.local.in_sync())?;
    let all = own_ranges(world);
    let mut out = EgressRules::default();
    for own in &all {
        out.cross_network.extend(across(own, &all));
        let from = || own.masqueraded.iter();
        out.masquerade.extend(from().map(|from| (*from, Cidr::everything(from.family()))));
        out.no_masquerade.extend(from().flat_map(|from| kept(own, from.family()).map(move |to| (*from, to))));
    }
    let taken: Vec<Cidr> = all.iter().flat_map(|own| &own.ranges).copied().collect();
    for own in all.iter().filter(|own| own.network.is_segment()) {
        out.masquerade.extend(own.network.ranges().flat_map(|pool| from_outside(pool, &taken)));
    }
    out.pods = Cidr::aggregate(taken);
    Some(out)
}

/// Networks with more ranges behind than are looked after.
pub(crate) fn too_many_ranges(world: &World) -> impl Iterator<Item = Condition> {
    let of_own = |own: &Own<'_>| {
        let network = own.network.name.clone();
        (own.left_out > 0).then_some(Condition::TooManyRanges { network, ranges: own.left_out })
    };
    own_ranges(world).iter().filter_map(of_own).collect::<Vec<_>>().into_iter()
}

/// Beside a network's pools that is what its pods may still have addresses from.
fn own_ranges(world: &World) -> Vec<Own<'_>> {
    let served =
        || world.networks.iter().filter(|network| world.networks.conflict(network, &world.local).is_none());
    let mut taken: Vec<Cidr> = served().flat_map(Network::ranges).collect();
    let mut all = Vec::new();
    for network in served() {
        let blocks = world.ipam.taken_in(&network.name);
        let free = blocks.filter(|block| !taken.iter().any(|other| other.overlaps(block)));
        let mut stale = Cidr::aggregate(free.copied());
        let left_out = stale.len().saturating_sub(MOST_STALE);
        stale.truncate(MOST_STALE);
        taken.extend(&stale);
        let ranges: Vec<Cidr> = network.ranges().chain(stale).collect();
        let masqueraded = ranges.iter().copied().filter(|range| network.masquerades(range));
        let masqueraded = Cidr::aggregate(masqueraded);
        all.push(Own { network, ranges: Cidr::aggregate(ranges), left_out, masqueraded });
    }
    all
}

/// Destinations of a family to which a network's pods keep their own address. Groups are no host that could be told an
/// address; flannel excepts them, too.
fn kept(own: &Own<'_>, family: Family) -> impl Iterator<Item = Cidr> {
    let groups = match family {
        Family::Ipv4 => Cidr::containing(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
        Family::Ipv6 => Cidr::containing(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
    };
    let all = own.ranges.iter().chain(&own.network.masquerade_exempt).copied().chain(groups);
    Cidr::aggregate(all.filter(move |range| range.family() == family)).into_iter()
}

/// Every node forwards packets from outside to all pods of a segment. A pod on another node answers by that node, which knows
/// nothing of the connection: unless it seems to be from this one. Pods of this node are excepted one by one, wherever their
/// addresses are from ([`tartan_dataplane::ElementValue::LocalPod`]). `taken` is what all networks have.
fn from_outside(pool: Cidr, taken: &[Cidr]) -> impl Iterator<Item = (Cidr, Cidr)> {
    without(Cidr::everything(pool.family()), taken).into_iter().map(move |from| (from, pool))
}

/// A range without what these have of it.
fn without(range: Cidr, taken: &[Cidr]) -> Vec<Cidr> {
    let taken: Vec<Cidr> = taken.iter().copied().filter(|other| other.overlaps(&range)).collect();
    if taken.is_empty() {
        return vec![range];
    }
    if taken.iter().any(|other| other.covers(&range)) {
        return Vec::new();
    }
    let halves = [0, 1].map(|half| range.part(range.length() + 1, half));
    halves.into_iter().flatten().flat_map(|half| without(half, &taken)).collect()
}

fn across<'a>(own: &'a Own<'_>, all: &'a [Own<'_>]) -> impl Iterator<Item = (Cidr, Cidr)> + use<'a> {
    let others = all.iter().filter(|other| other.network.name != own.network.name);
    let to = others.flat_map(|other| &other.ranges);
    to.flat_map(|to| own.ranges.iter().map(move |from| (*from, *to)))
        .filter(|(from, to)| from.family() == to.family())
}
