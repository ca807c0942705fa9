//! Compares two sets of policies and reports the connections whose verdict would change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hashbrown::HashMap;
use tartan_model::{Family, Verdict};

use super::evaluator::protocols;
use super::groups::{Groups, Kind, SubgroupPair};
use super::interner::Interner;
use super::pairs::{Pairs, Row, merge_families};
use super::rows::AT;
use super::samples::{self, NameSample};
use super::sides::{Outcome, ResultPool, SideResults, Sides};
use super::spans::{add_range, overlay};
use super::{Change, DecidingRule, Differences, EvaluatedEnds, OpenPorts, Party, Survey};
use crate::Rulebook;
use crate::engine::Key;
use crate::explain::DEFAULT_CLIENT_PORT;
use crate::ranges::{merge_ranges, without};

/// Maximum number of client ports besides the usual one. Each repeats the whole comparison.
const MAX_CLIENT_PORTS: usize = 8;

/// Port ranges of one protocol where the verdict or the allowed HTTP requests change. `C` represents the allowed
/// requests, and `D` the rule that decides after the change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Changed<C, D> {
    protocol: u8,
    ports: Vec<(u16, u16)>,
    before: (Verdict, C),
    after: (Verdict, C),
    by: Option<D>,
}

/// Compares the verdicts of two policy sets for all connections between parties that exist in both.
pub fn differences<K: Key>(before: &Survey<'_, K>, after: &Survey<'_, K>) -> Differences {
    let none: OpenPorts<'_> = &|_, _, _| Vec::new();
    differences_with_open_ports(before, after, [none, none], false)
}

/// Compares two policy sets, taking into account the node ports that stay open regardless of policy. `open` gives those
/// ports before and after the change.
///
/// Set `same_ends` if both surveys evaluate every connection at the same ends. Most pairs of groups can then be
/// skipped.
pub fn differences_with_open_ports<K: Key>(
    before: &Survey<'_, K>,
    after: &Survey<'_, K>,
    open: [OpenPorts<'_>; 2],
    same_ends: bool,
) -> Differences {
    let sample = |address: IpAddr| Party { name: address.to_string(), addresses: vec![address], node: None };
    let mut parties = after.parties.to_vec();
    parties.extend(samples::more_addresses(&[before, after]).into_iter().map(sample));
    let surveys = [before, &Survey { parties: &parties, ..*after }];
    let mut found = Differences::default();
    let change = |Row { to, from, result }| {
        let Changed { protocol, ports, before, after, by } = result;
        let ((before, calls_before), (after, calls_after)) = (before, after);
        Change {
            from,
            to,
            protocol,
            ports,
            client_port: None,
            before,
            after,
            requests_before: calls_before,
            requests_after: calls_after,
            decided_by: by,
        }
    };
    let mut compare = |client_port| {
        let rows = Family::ALL
            .map(|family| rows_for_family(&surveys, open, same_ends, family, client_port, &mut found));
        Vec::from_iter(merge_families(rows).into_iter().map(change))
    };
    let mut changes = compare(DEFAULT_CLIENT_PORT);
    let mut ports =
        Rulebook::joint_criteria([before.rulebook, after.rulebook]).other_client_ports(after.rulebook);
    let skipped_client_ports = ports.split_off(ports.len().min(MAX_CLIENT_PORTS));
    for port in ports {
        for other in compare(port) {
            if !changes.iter().any(|usual| usual.covers(&other)) {
                changes.push(Change { client_port: Some(port), ..other });
            }
        }
    }
    Differences { changes, skipped_client_ports, ..found }
}

type ChangedRow = Row<Changed<Vec<String>, DecidingRule>>;

/// Returns the changes in one address family, and adds its other results to `found`.
fn rows_for_family<K: Key>(
    surveys: &[&Survey<'_, K>; 2],
    open: [OpenPorts<'_>; 2],
    same_ends: bool,
    family: Family,
    client_port: u16,
    found: &mut Differences,
) -> Vec<ChangedRow> {
    let groups = Groups::of(surveys, family);
    found.left_out = found.left_out.max(groups.left_out);
    let names = samples::names(surveys, &groups);
    let protocols = protocols(surveys, family);
    let mut pool = ResultPool::default();
    let ([before, after], [was_open, will_be_open]) = (*surveys, open);
    let outside = after.rulebook.sample_addresses().into_iter().find(|it| Family::of(*it) == family);
    let was_open = |node: &str, direction| was_open(node, direction, family);
    let will_be_open = |node: &str, direction| will_be_open(node, direction, family);
    let before = Sides::of((before, 0), &groups, &protocols, &was_open, &names, client_port, &mut pool);
    let after = Sides::of((after, 1), &groups, &protocols, &will_be_open, &names, client_port, &mut pool);
    let mut comparison = Comparison { pool, cache: HashMap::new(), changed: Interner::default() };
    let mut pairs = Pairs::default();
    let masquerading_nodes = masquerading_nodes(&groups, [&before, &after]);
    for (client, server) in groups.pairs() {
        let mut changed = |was, will_be| {
            let before = before.between(client, server, was);
            comparison.changed(before, after.between(client, server, will_be))
        };
        // Working out the evaluated ends for each group member is slow, so first check whether any possible choice of
        // ends shows a change. If the ends may differ after the change, all choices must also give the same result.
        let ends = possible_ends(&groups, client, server, &masquerading_nodes);
        let mut is_unchanged = |was, will_be| changed(was, will_be).is_empty();
        let itself = EvaluatedEnds::Both(client);
        let is_same = ends.iter().all(|one| is_unchanged(*one, *one))
            && (same_ends || ends.iter().all(|one| is_unchanged(itself, *one) && is_unchanged(*one, itself)));
        if is_same {
            continue;
        }
        let evaluate = |ends: &[EvaluatedEnds<usize>]| match ends {
            [was, will_be] => changed(*was, *will_be),
            _ => Vec::new(),
        };
        for SubgroupPair { from, to, result } in groups.subgroup_pairs(client, server, surveys, evaluate) {
            pairs.add(result, from, to);
        }
    }
    let by_name = comparison.by_name(&groups, &names, [&before, &after], outside);
    let Comparison { pool, changed, .. } = comparison;
    found.moved_denial =
        found.moved_denial.take().or_else(|| moved_denial(&groups, [&before, &after], &pool));
    let result_of = |number| {
        let Changed { protocol, ports, before, after, by } = changed.get(number)?.clone();
        let by = by.and_then(|by| pool.deciding_rules.get(by)).cloned();
        let resolve = |(verdict, calls)| (verdict, pool.calls.get(calls).cloned().unwrap_or_default());
        Some(Changed { protocol, ports, before: resolve(before), after: resolve(after), by })
    };
    let mut rows = pairs.merged_rows(&groups, result_of);
    for ((number, to), from) in by_name {
        rows.extend(result_of(number).map(|result| Row { to, from: Vec::from_iter(from), result }));
    }
    rows
}

/// Returns a client and a server with a port that both versions deny, but that a mix of the versions at the two ends allows.
fn moved_denial(groups: &Groups<'_>, both: [&Sides; 2], pool: &ResultPool) -> Option<[String; 2]> {
    let mut seen = BTreeSet::new();
    let count_allowing = |one, other| {
        let allows = |outcome: Outcome| u8::from(outcome.verdict == Verdict::Allow);
        overlay(&pool.verdicts(one), &pool.verdicts(other), |one, other| allows(one) + allows(other))
    };
    let (client, server) = groups.pairs().find(|(client, server)| {
        let [old, new] = both.map(|sides| sides.between(*client, *server, EvaluatedEnds::Both(*client)));
        if old[0] == new[0] || old[1] == new[1] || !seen.insert([old, new]) {
            return false;
        }
        let mixed = count_allowing([old[0], new[1]], [new[0], old[1]]);
        let leaks = overlay(&count_allowing(old, new), &mixed, |pure, mixed| pure == 0 && mixed > 0);
        leaks.iter().any(|span| span.value)
    })?;
    Some([groups.names_of(client).into_iter().next()?, groups.names_of(server).pop()?])
}

/// For each server node, returns one client node from each class of nodes that the server's ingress rules distinguish,
/// before or after the change. Pods may reach the server masqueraded to these nodes' addresses.
fn masquerading_nodes(groups: &Groups<'_>, both: [&Sides; 2]) -> HashMap<usize, Vec<usize>> {
    let of_server = |server: usize| -> (usize, Vec<usize>) {
        let mut seen = BTreeSet::new();
        let mut is_new = |node: usize| {
            seen.insert(both.map(|sides| sides.between(node, server, EvaluatedEnds::Both(node))[1]))
        };
        (server, groups.nodes().filter(|node| is_new(*node)).collect())
    };
    groups.nodes().map(of_server).collect()
}

/// Returns every choice of evaluated ends that can occur between members of these two groups.
fn possible_ends(
    groups: &Groups<'_>,
    client: usize,
    server: usize,
    masquerading_nodes: &HashMap<usize, Vec<usize>>,
) -> Vec<EvaluatedEnds<usize>> {
    let mut all = vec![EvaluatedEnds::Both(client)];
    let is_node = |group| groups.get(group).is_some_and(|group| group.kind == Kind::Node);
    if is_node(client) {
        all.push(EvaluatedEnds::Neither);
    } else if is_node(server) {
        all.extend([EvaluatedEnds::Neither, EvaluatedEnds::Client]);
        all.extend(masquerading_nodes.get(&server).into_iter().flatten().copied().map(EvaluatedEnds::Both));
    }
    all
}

/// Compares per-port verdicts before and after a change, and caches the results.
struct Comparison {
    pool: ResultPool,
    cache: HashMap<[SideResults; 2], Vec<usize>>,
    changed: Interner<Changed<usize, usize>>,
}

impl Comparison {
    /// Returns the clients for each change and list of names. `outside` is an address that no rule mentions. Omits the changes
    /// that apply to an address regardless of its name.
    fn by_name(
        &mut self,
        groups: &Groups<'_>,
        names: &[NameSample],
        both: [&Sides; 2],
        outside: Option<IpAddr>,
    ) -> BTreeMap<(usize, Vec<String>), BTreeSet<String>> {
        let is_outside = |name: &String| name.parse().ok() == outside;
        let is_address = |group: &usize| groups.get(*group).is_some_and(|group| group.kind == Kind::Address);
        let mut rows: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for (sample, NameSample { client, patterns, .. }) in names.iter().enumerate() {
            let mut servers: BTreeMap<usize, Vec<String>> = BTreeMap::new();
            for server in (0..groups.count()).filter(is_address) {
                let [before, after] = both.map(|sides| sides.between(*client, server, EvaluatedEnds::Client));
                let by_address = self.changed(before, after);
                let [before, after] = both.map(|sides| sides.by_name(sample, server));
                for change in self.changed(before, after) {
                    if !self.is_covered(change, &by_address) {
                        servers.entry(change).or_default().extend(groups.names_of(server));
                    }
                }
            }
            for (change, addresses) in servers {
                let mut to = patterns.clone();
                if !addresses.iter().any(is_outside) {
                    let at = |pattern| addresses.iter().map(move |address| format!("{pattern}{AT}{address}"));
                    to = patterns.iter().flat_map(at).collect();
                }
                rows.entry((change, to)).or_default().extend(groups.names_of(*client));
            }
        }
        rows
    }

    /// Returns true if other changes give all ports of a change the same new verdict.
    fn is_covered(&self, change: usize, others: &[usize]) -> bool {
        let Some(change) = self.changed.get(change) else { return true };
        let others = others.iter().filter_map(|other| self.changed.get(*other));
        let alike = others.filter(|other| other.protocol == change.protocol && other.after == change.after);
        without(&change.ports, &merge_ranges(alike.flat_map(|other| other.ports.clone()).collect()))
            .is_empty()
    }

    /// Returns the interned numbers of the changes between two pairs of egress and ingress results.
    fn changed(&mut self, before: SideResults, after: SideResults) -> Vec<usize> {
        if before == after {
            return Vec::new();
        }
        if let Some(known) = self.cache.get(&[before, after]) {
            return known.clone();
        }
        let (was, will_be) = (self.pool.verdicts(before), self.pool.verdicts(after));
        let both = overlay(&was, &will_be, |was, will_be| ((was.verdict, was.calls), will_be));
        let mut changed: Vec<Changed<usize, usize>> = Vec::new();
        for span in both {
            let (before, Outcome { verdict, calls, by }) = span.value;
            let (protocol, after) = (span.protocol, (verdict, calls));
            if before == after {
                continue;
            }
            let is_same_change = |known: &&mut Changed<usize, usize>| {
                (known.protocol, known.before, known.after, known.by) == (protocol, before, after, by)
            };
            match changed.iter_mut().find(is_same_change) {
                Some(known) => add_range(&mut known.ports, (span.first, span.last)),
                None => {
                    let ports = vec![(span.first, span.last)];
                    changed.push(Changed { protocol, ports, before, after, by });
                }
            }
        }
        let numbers: Vec<usize> = changed.into_iter().map(|it| self.changed.intern(it)).collect();
        self.cache.insert([before, after], numbers.clone());
        numbers
    }
}
