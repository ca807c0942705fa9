//! Compares two sets of policies and reports the connections whose verdict would change.

use std::collections::BTreeSet;

use hashbrown::HashMap;
use tartan_model::{Family, Verdict};

use super::evaluator::protocols;
use super::groups::{Groups, Kind, SubgroupPair};
use super::interner::Interner;
use super::pairs::{Pairs, Row, merge_families};
use super::sides::{Outcome, ResultPool, SideResults, Sides};
use super::spans::{add_range, overlay};
use super::{Change, DecidingRule, Differences, EvaluatedEnds, OpenPorts, Survey};
use crate::engine::Key;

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
    let surveys = [before, after];
    let mut left_out = 0;
    let of_families = Family::ALL.map(|family| {
        let (rows, more) = rows_for_family(&surveys, open, same_ends, family);
        left_out = more.max(left_out);
        rows
    });
    let change = |Row { to, from, result }| {
        let Changed { protocol, ports, before, after, by } = result;
        let ((before, calls_before), (after, calls_after)) = (before, after);
        Change {
            from,
            to,
            protocol,
            ports,
            before,
            after,
            requests_before: calls_before,
            requests_after: calls_after,
            decided_by: by,
        }
    };
    Differences { changes: merge_families(of_families).into_iter().map(change).collect(), left_out }
}

type ChangedRow = Row<Changed<Vec<String>, DecidingRule>>;

fn rows_for_family<K: Key>(
    surveys: &[&Survey<'_, K>; 2],
    open: [OpenPorts<'_>; 2],
    same_ends: bool,
    family: Family,
) -> (Vec<ChangedRow>, u64) {
    let groups = Groups::of(surveys, family);
    let protocols = protocols(surveys, family);
    let mut pool = ResultPool::default();
    let ([before, after], [was_open, will_be_open]) = (*surveys, open);
    let was_open = |node: &str, direction| was_open(node, direction, family);
    let will_be_open = |node: &str, direction| will_be_open(node, direction, family);
    let before = Sides::of((before, 0), &groups, &protocols, &was_open, &mut pool);
    let after = Sides::of((after, 1), &groups, &protocols, &will_be_open, &mut pool);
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
    let Comparison { pool, changed, .. } = comparison;
    let rows = pairs.merged_rows(&groups, |number| {
        let Changed { protocol, ports, before, after, by } = changed.get(number)?.clone();
        let by = by.and_then(|by| pool.deciding_rules.get(by)).cloned();
        let resolve = |(verdict, calls)| (verdict, pool.calls.get(calls).cloned().unwrap_or_default());
        Some(Changed { protocol, ports, before: resolve(before), after: resolve(after), by })
    });
    (rows, groups.left_out)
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
