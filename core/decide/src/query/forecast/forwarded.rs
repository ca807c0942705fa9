//! Finds the connections of pods whose verdict changes at a node that forwards them.
//!
//! The few policies for forwarded traffic distinguish few classes, so those are compared first. All policies are evaluated only
//! where that comparison shows a difference.

use std::collections::BTreeMap;
use std::slice;

use tartan_model::{Direction, Family, Stage};
use tartan_objects::object::PolicyObjectKind;
use tartan_policy::analysis::{AT, Party, sample_names};
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Flow};
use tartan_policy::form::Policy;
use tartan_policy::{MatchCriteria, Rulebook};

use super::classes::{Group, Kind, classify, groups};
use super::comparison::{Comparison, Names, PortRange};
use crate::World;
use crate::query::evaluation::{Attempt, denying_node};
use crate::query::policies;
use crate::query::topology::Topology;

/// Returns `None` if the comparison has reached its limit.
pub(super) fn compare(comparison: &mut Comparison<'_>, parties: &[Party]) -> Option<()> {
    if !comparison.topologies.iter().any(Topology::has_forwarding_policies) {
        return Some(());
    }
    let worlds @ [_, world] = comparison.worlds;
    let rulebooks @ [_, rulebook] = worlds.map(|world| world.policy.rulebook());
    let [old, new] = worlds.map(forwarding_policies);
    let of_nodes = MatchCriteria::of(old.iter().chain(&new).copied());
    let of_all = Rulebook::joint_criteria(rulebooks);
    for family in Family::ALL {
        let coarse = classify(comparison, parties, &of_nodes, family);
        if old == new && comparison.is_same_topology() && !coarse.iter().any(|member| member.is_changed) {
            continue;
        }
        let class_of = BTreeMap::from_iter(coarse.iter().map(|member| (member.name, member.class)));
        let failsafe = worlds
            .map(|it| super::open_ports(it, it.local.name().as_str(), Direction::Ingress, family))
            .concat();
        let [coarse_ports, ports] =
            [&of_nodes, &of_all].map(|it| it.server_ports(rulebook, family, &failsafe));
        let mut fine: BTreeMap<_, Vec<Group<'_>>> = BTreeMap::new();
        for group in groups(&classify(comparison, parties, &of_all, family), |_| ()) {
            fine.entry(class_of.get(group.first.name).copied()).or_default().push(group);
        }
        let parts = |group: &Group<'_>| fine.get(&Some(group.first.class)).map_or(&[][..], Vec::as_slice);
        let coarse = groups(&coarse, |_| ());
        for ([clients, servers], flow) in pairs(world, &coarse, &coarse) {
            for range in changed_at_nodes(comparison, flow, &coarse_ports, &ports)? {
                for (ends, flow) in pairs(world, parts(clients), parts(servers)) {
                    compare_range(comparison, ends, flow, range)?;
                }
            }
        }
    }
    Some(())
}

/// Describes the connections that were not compared if changed policies for forwarded traffic name source ports.
pub(super) fn other_source_ports(worlds @ [_, after]: [&World; 2]) -> Option<String> {
    let [old, new] = worlds.map(forwarding_policies);
    let ports =
        MatchCriteria::of(old.iter().chain(&new).copied()).other_client_ports(after.policy.rulebook());
    (may_differ(worlds, [&old, &new]) && !ports.is_empty()).then(|| {
        format!("forwarded connections from other source ports than {DEFAULT_CLIENT_PORT}, which rules name")
    })
}

/// Describes the connections that were not compared if policies change that see a port before its translation.
pub(super) fn translated_ports(worlds: [&World; 2]) -> Option<String> {
    let [old, new] = worlds.map(|world| {
        let mut policies = forwarding_policies(world);
        policies.retain(|policy| !policy.stages.contains(&Stage::Forwarded));
        policies
    });
    let has_hosts = worlds.iter().any(|world| !world.policy.hosts().all().is_empty());
    (has_hosts && may_differ(worlds, [&old, &new])).then(|| {
        "connections to published ports and kube-proxy's node ports, to which preDNAT and doNotTrack policies apply".into()
    })
}

/// Returns true if policies differ between two worlds, or may select network sets or host endpoints that differ.
fn may_differ(worlds: [&World; 2], [old, new]: [&[&Policy]; 2]) -> bool {
    use PolicyObjectKind::{GlobalNetworkSet, HostEndpoint, NetworkSet};
    let has_selectors = new.iter().any(|policy| policy.all_matches().any(|it| it.selector.is_some()));
    let [before, after] = worlds.map(|world| {
        let objects = world.policy.rulebook().objects();
        objects.filter(|it| {
            it.kind() == HostEndpoint || has_selectors && [GlobalNetworkSet, NetworkSet].contains(&it.kind())
        })
    });
    old != new || !new.is_empty() && before.ne(after)
}

fn forwarding_policies(world: &World) -> Vec<&Policy> {
    world.policy.rulebook().enforced_policies().filter(|policy| policy.applies_to_forwarding()).collect()
}

/// Returns each pair of groups between which a node forwards, with one of its connections.
fn pairs<'a>(
    world: &World,
    clients: &'a [Group<'a>],
    servers: &'a [Group<'a>],
) -> impl Iterator<Item = ([&'a Group<'a>; 2], Flow)> {
    clients.iter().flat_map(move |from| {
        servers.iter().filter_map(move |to| Some(([from, to], between(world, from, to)?)))
    })
}

/// Returns a connection between two groups that a node forwards, without its protocol and port.
fn between(world: &World, clients: &Group<'_>, servers: &Group<'_>) -> Option<Flow> {
    if clients.first.kind != Kind::Pod && servers.first.kind != Kind::Pod {
        return None;
    }
    let (client, server) = match servers.apart_from(clients.first.node) {
        Some(server) => (clients.first, server.address),
        None => (clients.second?, servers.first.address),
    };
    Some(Flow {
        client: client.source(world, server),
        server,
        protocol: 0,
        port: 0,
        client_port: DEFAULT_CLIENT_PORT,
    })
}

/// Returns the `fine` ranges on which the forwarding nodes decide differently. They decide alike within each `coarse` range.
fn changed_at_nodes(
    comparison: &Comparison<'_>,
    flow: Flow,
    coarse: &[PortRange],
    fine: &[PortRange],
) -> Option<Vec<PortRange>> {
    let mut changed = Vec::new();
    for &(protocol, port, last) in coarse {
        let flow = Flow { protocol, port, ..flow };
        let [before, after] =
            comparison.both(|world, topology| denying_node(world, topology, &flow, &flow).is_some())?;
        if before != after {
            changed.extend(
                fine.iter().filter(|(of, first, _)| *of == protocol && (port..=last).contains(first)),
            );
        }
    }
    Some(changed)
}

fn compare_range(
    comparison: &mut Comparison<'_>,
    [clients, servers]: [&Group<'_>; 2],
    flow: Flow,
    range: PortRange,
) -> Option<()> {
    let (protocol, port, _) = range;
    let flow = Flow { protocol, port, ..flow };
    let is_changed =
        compare_attempt(comparison, [&clients.names, &servers.names], Attempt::new(flow, &[]), range)?;
    if is_changed || servers.first.kind != Kind::Outside {
        return Some(());
    }
    for (name, patterns) in
        sample_names(comparison.worlds.map(|world| (world.policy.rulebook(), flow.client)))
    {
        let at = |pattern| servers.names.iter().map(move |address| format!("{pattern}{AT}{address}"));
        let names = patterns.iter().flat_map(at).collect();
        compare_attempt(
            comparison,
            [&clients.names, &names],
            Attempt::new(flow, slice::from_ref(&name)),
            range,
        )?;
    }
    Some(())
}

/// Returns true if the verdict changes. Records it, unless the comparison of the two ends has found the same change.
fn compare_attempt(
    comparison: &mut Comparison<'_>,
    ends: [&Names; 2],
    attempt: Attempt<'_>,
    range: PortRange,
) -> Option<bool> {
    let [before, after] = comparison.both(|world, topology| attempt.evaluate(world, topology).policies)?;
    if before.verdict == after.verdict {
        return Some(false);
    }
    let of_ends =
        comparison.both(|world, topology| policies::of_both_ends(world, topology, &attempt).verdict)?;
    if of_ends != [before.verdict, after.verdict] {
        comparison.add(ends, range, &after);
    }
    Some(true)
}
