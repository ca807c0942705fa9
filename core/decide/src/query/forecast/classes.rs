//! Divides pods, nodes and addresses into classes that policies treat alike, including the policies of a pod's node.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, Family, NodeId};
use tartan_policy::MatchCriteria;
use tartan_policy::analysis::{AddressNames, Party, Survey, more_addresses};

use super::comparison::{Comparison, Names};
use crate::policy::endpoints::EndpointId;
use crate::query::topology::Topology;
use crate::services::node::ZONE;
use crate::{World, addresses};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Outside,
    Node,
    Pod,
}

/// A party in one address family.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    pub(super) name: &'a str,
    pub(super) kind: Kind,
    pub(super) address: IpAddr,
    pub(super) node: Option<NodeId>,
    pub(super) class: usize,
    /// True if the change alters which rules match the party.
    pub(super) is_changed: bool,
}

impl Member<'_> {
    /// Returns the address with which the member connects to a pod.
    pub(super) fn source(&self, world: &World, pod: IpAddr) -> IpAddr {
        let node = self.node.filter(|_| self.kind == Kind::Node).and_then(|id| addresses::node(world, id));
        node.and_then(|node| addresses::pod_source(world, &node, pod)).unwrap_or(self.address)
    }
}

/// Members that need only one evaluation.
pub(super) struct Group<'a> {
    pub(super) first: Member<'a>,
    /// A member on another node than the first one.
    pub(super) second: Option<Member<'a>>,
    pub(super) names: Names,
}

impl<'a> Group<'a> {
    /// Returns a member that is not on this node.
    pub(super) fn apart_from(&self, node: Option<NodeId>) -> Option<Member<'a>> {
        if node.is_some() && self.first.node == node { self.second } else { Some(self.first) }
    }
}

/// Groups members by their class and by a key. Addresses outside come first, because a comparison may end early.
pub(super) fn groups<'a, K: Ord>(members: &[Member<'a>], key: impl Fn(&Member<'a>) -> K) -> Vec<Group<'a>> {
    let mut all: BTreeMap<_, Vec<Member<'a>>> = BTreeMap::new();
    for member in members {
        all.entry((member.kind, member.class, key(member))).or_default().push(*member);
    }
    let group = |members: Vec<Member<'a>>| {
        let first = *members.first()?;
        let second = members.iter().copied().find(|member| member.node != first.node);
        Some(Group { first, second, names: members.iter().map(|member| member.name.to_owned()).collect() })
    };
    all.into_values().filter_map(group).collect()
}

/// Adds a sample address for each part into which these ranges divide each other.
pub(super) fn add_samples(ranges: &BTreeSet<Cidr>, parties: &mut Vec<Party>, names: &mut AddressNames) {
    let next = |address| match address {
        IpAddr::V4(address) => IpAddr::V4(address.to_bits().saturating_add(1).into()),
        IpAddr::V6(address) => IpAddr::V6(address.to_bits().saturating_add(1).into()),
    };
    for address in ranges.iter().flat_map(|range| [range.first(), next(range.last())]) {
        let smallest =
            ranges.iter().filter(|range| range.contains(address)).max_by_key(|range| range.length());
        if let Entry::Vacant(entry) = names.entry(address.to_string())
            && let Some(range) = smallest
        {
            entry.insert(range.to_string());
            parties.push(sample(address));
        }
    }
}

fn sample(address: IpAddr) -> Party {
    Party { name: address.to_string(), addresses: vec![address], node: None }
}

/// Returns the pods, the nodes, and the sample addresses of both versions.
pub(super) fn parties(surveys: [&Survey<'_, EndpointId>; 2]) -> Vec<Party> {
    let all = surveys.iter().flat_map(|survey| survey.parties).cloned();
    let all = all.chain(more_addresses(&surveys).into_iter().map(sample));
    let mut names = BTreeSet::new();
    all.filter(|party| names.insert(party.name.clone())).collect()
}

/// Returns the parties of a family, with the classes that the criteria give them in both versions.
pub(super) fn classify<'a>(
    comparison: &Comparison<'_>,
    parties: &'a [Party],
    criteria: &MatchCriteria,
    family: Family,
) -> Vec<Member<'a>> {
    let worlds @ [_, world] = comparison.worlds;
    let [_, topology] = &comparison.topologies;
    let mut members = Vec::new();
    let mut classes = BTreeMap::new();
    for party in parties {
        let own = || party.addresses.iter().copied().filter(|address| Family::of(*address) == family);
        let Some(address) = own().next() else { continue };
        let node = topology.node_at(address);
        let kind = match node {
            None => Kind::Outside,
            Some(_) if party.node.is_some() => Kind::Node,
            // The sample of a range is the address of another party.
            Some(_) if party.name.parse::<IpAddr>().is_ok() => continue,
            Some(_) => Kind::Pod,
        };
        let [before, after] = worlds.map(|world| {
            let rulebook = world.policy.rulebook();
            let mut hosts = Vec::new();
            for (name, host) in world.policy.hosts().all().iter().take_while(|_| kind == Kind::Node) {
                if party.node.as_deref() == Some(host.node.as_str()) {
                    hosts.push((
                        &host.interface,
                        criteria.host_signature(rulebook, &EndpointId::Host(name.clone())),
                    ));
                }
            }
            (hosts, Vec::from_iter(own().map(|address| criteria.address_signature(rulebook, address))))
        });
        // The subnet decides the path and so the source address, and the zone can decide the endpoints.
        let place =
            node.filter(|_| kind == Kind::Node).and_then(|id| addresses::node(world, id)).map(|node| {
                let subnets = node.addresses.iter().map(|it| it.network()).filter(|it| it.size() > 1);
                (Vec::from_iter(subnets), world.objects.node_labels(&node).remove(ZONE))
            });
        let pool = addresses::network_containing(world, address)
            .and_then(|it| it.ranges().find(|it| it.contains(address)));
        let is_changed = before != after;
        let class = number(&mut classes, (kind, before, after, place, pool));
        members.push(Member { name: &party.name, kind, address, node, class, is_changed });
    }
    let mut of_nodes: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for member in members.iter().filter(|member| member.kind == Kind::Node) {
        of_nodes.entry(member.node).or_default().push(member.class);
    }
    let mut placed = BTreeMap::new();
    for member in &mut members {
        member.class = number(&mut placed, (member.class, of_nodes.get(&member.node)));
    }
    members
}

fn number<K: Ord>(numbers: &mut BTreeMap<K, usize>, key: K) -> usize {
    let next = numbers.len();
    *numbers.entry(key).or_insert(next)
}
