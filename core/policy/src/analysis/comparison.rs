//! Compares two versions of the policies in one address family.
//!
//! A verdict can change only if the result at one end does. So each group's own rules are compared first, and the other end
//! is evaluated only for the peers whose result differs. Rules that have not changed are compared only for changed peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hashbrown::{HashMap, HashSet};
use tartan_model::{Direction, Verdict};

use super::budget::{PAIR_STEPS, TooLarge};
use super::differences::Versions;
use super::groups::Kind;
use super::interner::Interner;
use super::pairs::{Pairs, Row};
use super::rows::AT;
use super::samples::{self, NameSample};
use super::sides::{Outcome, ResultPool, Scope, SideResults, Sides};
use super::spans::{add_range, overlay};
use super::{DecidingRule, Differences, EvaluatedEnds};
use crate::engine::Key;
use crate::mesh::Journey;
use crate::ranges::{merge_ranges, without};

/// Port ranges of one protocol where the verdict or the allowed HTTP requests change. `C` represents the allowed
/// requests, and `D` the rule that decides after the change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Changed<C, D> {
    pub(super) protocol: u8,
    pub(super) ports: Vec<(u16, u16)>,
    pub(super) before: (Verdict, C),
    pub(super) after: (Verdict, C),
    pub(super) by: Option<D>,
}

pub(super) type ChangedRow = Row<Changed<Vec<String>, DecidingRule>>;

/// The indexes of a client group and a server group.
type Pair = (usize, usize);

pub(super) struct Comparison<'a, K> {
    versions: &'a Versions<'a, K>,
    scope: &'a Scope<'a>,
    sides: [Sides<'a, K>; 2],
    pool: ResultPool,
    nodes: Vec<usize>,
    /// The groups that rules match differently after the change, as after a change of labels. Sorted.
    changed_groups: Vec<usize>,
    /// For each server node, one client node from each class of nodes that its ingress rules distinguish.
    masquerading_nodes: HashMap<usize, Vec<usize>>,
    /// The numbers of the changes between two pairs of results.
    cache: HashMap<[SideResults; 2], Vec<usize>>,
    changes: Interner<Changed<usize, usize>>,
    pairs: Pairs,
    /// The clients for each change and list of DNS names.
    by_name: BTreeMap<(usize, Vec<String>), BTreeSet<String>>,
    /// The results that were checked for a denial that moves.
    checked_moves: HashSet<[SideResults; 2]>,
}

impl<'a, K: Key> Comparison<'a, K> {
    pub(super) fn new(versions: &'a Versions<'a, K>, scope: &'a Scope<'a>, sides: [Sides<'a, K>; 2]) -> Self {
        let is_changed = |group: &usize| {
            let [before, after] = [0, 1].map(|survey| {
                let rulebook = versions.surveys.get(survey)?.rulebook;
                let addresses =
                    [false, true].map(|to_pods| scope.groups.get(*group)?.address(survey, to_pods));
                Some(addresses.map(|address| Some(versions.criteria.address_signature(rulebook, address?))))
            });
            before != after
        };
        Comparison {
            versions,
            scope,
            sides,
            pool: ResultPool::new(scope.protocols),
            nodes: scope.groups.of_kind(Kind::Node),
            changed_groups: (0..scope.groups.count()).filter(is_changed).collect(),
            masquerading_nodes: HashMap::new(),
            cache: HashMap::new(),
            changes: Interner::default(),
            pairs: Pairs::default(),
            by_name: BTreeMap::new(),
            checked_moves: HashSet::new(),
        }
    }

    /// Returns the changes, and adds the other results to `found`. `outside` is an address that no rule mentions.
    pub(super) fn run(mut self, outside: Option<IpAddr>, found: &mut Differences) -> Vec<ChangedRow> {
        let groups = self.scope.groups;
        for group in 0..groups.count() {
            if self.compare_group(group, outside, found).is_err() {
                found.left_out = found.left_out.max((groups.count() - group) as u64);
                break;
            }
        }
        let Comparison { pool, changes, pairs, by_name, .. } = self;
        let result_of = |number| {
            let Changed { protocol, ports, before, after, by } = changes.get(number)?.clone();
            let by = by.and_then(|by| pool.deciding_rules.get(by)).cloned();
            let resolve = |(verdict, calls)| (verdict, pool.calls.get(calls).cloned().unwrap_or_default());
            Some(Changed { protocol, ports, before: resolve(before), after: resolve(after), by })
        };
        let mut rows = pairs.merged_rows(groups, result_of);
        for ((number, to), from) in by_name {
            rows.extend(result_of(number).map(|result| Row { to, from: Vec::from_iter(from), result }));
        }
        rows
    }

    /// Compares the connections for which a group's own rules may have another effect.
    fn compare_group(
        &mut self,
        group: usize,
        outside: Option<IpAddr>,
        found: &mut Differences,
    ) -> Result<(), TooLarge> {
        let groups = self.scope.groups;
        for direction in Direction::ALL {
            let own = (group, direction);
            let has_same_rules = self.has_same_rules(own);
            let mut peers = self.changed_peers(own, has_same_rules)?;
            let is_node = groups.is_of_kind(group, Kind::Node);
            // Pods may reach a node with the address of their own node.
            if is_node
                && direction == Direction::Ingress
                && self.nodes.iter().any(|node| peers.contains(node))
            {
                peers.extend(groups.of_kind(Kind::Pod));
            }
            if !self.versions.same_ends && self.is_restricted(own)? {
                peers.extend(if is_node { Vec::from_iter(0..groups.count()) } else { self.nodes.clone() });
            }
            for peer in peers {
                let pair = if direction == Direction::Egress { (group, peer) } else { (peer, group) };
                self.compare_pair(pair, found)?;
            }
            if direction == Direction::Egress && !(has_same_rules && self.changed_groups.is_empty()) {
                for sample in samples::names(&self.versions.surveys, groups, group) {
                    self.compare_names(&sample, outside)?;
                }
            }
        }
        Ok(())
    }

    /// Returns true if the same policies apply to a group in both versions, and match its own end alike.
    fn has_same_rules(&self, (group, direction): (usize, Direction)) -> bool {
        let [before, after] = [0, 1].map(|survey| {
            let engine = self.versions.surveys.get(survey)?.rulebook.engine();
            let mut policies = Vec::new();
            for to_pods in [false, true] {
                for (slot, endpoint) in
                    engine.endpoints_at(self.scope.groups.get(group)?.address(survey, to_pods)?)
                {
                    // A host endpoint's verdicts also depend on its interface and on the failsafe ports.
                    if endpoint.is_host() {
                        return None;
                    }
                    policies.extend(Journey::policies(engine, slot, direction));
                }
            }
            Some(policies)
        });
        before.is_some() && before == after && self.changed_groups.binary_search(&group).is_err()
    }

    fn is_restricted(&mut self, own: (usize, Direction)) -> Result<bool, TooLarge> {
        let [before, after] = &mut self.sides;
        Ok(before.is_restricted(own)? || after.is_restricted(own)?)
    }

    /// Returns the peers for which a group's own rules have another effect after the change.
    fn changed_peers(
        &mut self,
        own: (usize, Direction),
        has_same_rules: bool,
    ) -> Result<BTreeSet<usize>, TooLarge> {
        let mut peers = BTreeSet::new();
        if has_same_rules && self.changed_groups.is_empty() || !self.is_restricted(own)? {
            return Ok(peers);
        }
        let ([before, after], pool) = (&mut self.sides, &mut self.pool);
        if has_same_rules {
            self.scope.budget.spend(4 * self.changed_groups.len())?;
            for &peer in &self.changed_groups {
                let (was, will_be) = (before.result(own, peer, pool)?, after.result(own, peer, pool)?);
                peers.extend((!pool.have_same_effect(was, will_be)).then_some(peer));
            }
        } else {
            let (old, new) = (before.results(own, pool)?, after.results(own, pool)?);
            for (peer, (was, will_be)) in old.into_iter().zip(new).enumerate() {
                peers.extend((!pool.have_same_effect(was, will_be)).then_some(peer));
            }
        }
        Ok(peers)
    }

    fn compare_pair(
        &mut self,
        pair @ (client, server): Pair,
        found: &mut Differences,
    ) -> Result<(), TooLarge> {
        let Scope { groups, budget, .. } = self.scope;
        let itself = EvaluatedEnds::Both(client);
        let results @ [[old_egress, _], [new_egress, _]] = self.results(pair, [itself; 2])?;
        if found.moved_denial.is_none() && self.moves_denial(results) {
            let ends = groups.names_of(client).into_iter().next().zip(groups.names_of(server).pop());
            found.moved_denial = ends.map(Into::into);
        }
        found.changes_egress_to_nodes |= groups.is_of_kind(server, Kind::Node)
            && !self.pool.have_same_effect(old_egress, new_egress)
            && self.is_restricted((server, Direction::Ingress))?;
        // Working out the evaluated ends for each group member is slow, so first check whether any possible choice of
        // ends shows a change. If the ends may differ after the change, all choices must also give the same result.
        let mut choices = Vec::new();
        for ends in self.possible_ends(pair)? {
            choices.push([ends, ends]);
            if !self.versions.same_ends {
                choices.extend([[itself, ends], [ends, itself]]);
            }
        }
        let mut has_change = false;
        for ends in choices {
            budget.spend(PAIR_STEPS)?;
            let [before, after] = self.results(pair, ends)?;
            has_change |= !self.changed(before, after).is_empty();
        }
        if !has_change {
            return Ok(());
        }
        let versions = self.versions;
        let changed = groups.subgroup_pairs(client, server, &versions.surveys, |ends| {
            let &[was, will_be] = ends else { return Ok(Vec::new()) };
            budget.spend(PAIR_STEPS)?;
            let [before, after] = self.results(pair, [was, will_be])?;
            Ok(self.changed(before, after))
        })?;
        self.pairs.add(changed, self.scope)
    }

    fn results(
        &mut self,
        pair: Pair,
        [was, will_be]: [EvaluatedEnds<usize>; 2],
    ) -> Result<[SideResults; 2], TooLarge> {
        let [before, after] = &mut self.sides;
        Ok([before.between(pair, was, &mut self.pool)?, after.between(pair, will_be, &mut self.pool)?])
    }

    /// Returns every choice of evaluated ends that can occur between members of two groups.
    fn possible_ends(&mut self, (client, server): Pair) -> Result<Vec<EvaluatedEnds<usize>>, TooLarge> {
        let mut all = vec![EvaluatedEnds::Both(client)];
        if self.scope.groups.is_of_kind(client, Kind::Node) {
            all.push(EvaluatedEnds::Neither);
        } else if self.scope.groups.is_of_kind(server, Kind::Node) {
            all.extend([EvaluatedEnds::Neither, EvaluatedEnds::Client]);
            if !self.masquerading_nodes.contains_key(&server) {
                let ([before, after], own) = (&mut self.sides, (server, Direction::Ingress));
                let (old, new) = (before.results(own, &mut self.pool)?, after.results(own, &mut self.pool)?);
                let mut seen = BTreeSet::new();
                let distinct =
                    self.nodes.iter().filter(|node| seen.insert((old.get(**node), new.get(**node))));
                self.masquerading_nodes.insert(server, distinct.copied().collect());
            }
            all.extend(
                self.masquerading_nodes.get(&server).into_iter().flatten().copied().map(EvaluatedEnds::Both),
            );
        }
        Ok(all)
    }

    /// Returns true if both versions deny a port that a mix of the versions at the two ends allows.
    fn moves_denial(&mut self, [old, new]: [SideResults; 2]) -> bool {
        if old[0] == new[0] || old[1] == new[1] || !self.checked_moves.insert([old, new]) {
            return false;
        }
        let count_allowing = |one, other| {
            let allows = |outcome: Outcome| u8::from(outcome.verdict == Verdict::Allow);
            overlay(&self.pool.verdicts(one), &self.pool.verdicts(other), |one, other| {
                allows(one) + allows(other)
            })
        };
        let mixed = count_allowing([old[0], new[1]], [new[0], old[1]]);
        let leaks = overlay(&count_allowing(old, new), &mixed, |pure, mixed| pure == 0 && mixed > 0);
        leaks.iter().any(|span| span.value)
    }

    /// Compares a client's connections to addresses that it has looked up by a name. Omits the changes that apply to an
    /// address regardless of its name.
    fn compare_names(&mut self, sample: &NameSample, outside: Option<IpAddr>) -> Result<(), TooLarge> {
        let Scope { groups, budget, .. } = self.scope;
        let mut servers: BTreeMap<usize, Vec<String>> = BTreeMap::new();
        for server in groups.of_kind(Kind::Address) {
            budget.spend(50 * PAIR_STEPS)?;
            let [before, after] = self.results((sample.client, server), [EvaluatedEnds::Client; 2])?;
            let by_address = self.changed(before, after);
            let ([before, after], pool) = (&mut self.sides, &mut self.pool);
            let (before, after) =
                (before.by_name(sample, server, pool)?, after.by_name(sample, server, pool)?);
            for change in self.changed(before, after) {
                if !self.is_covered(change, &by_address) {
                    servers.entry(change).or_default().extend(groups.names_of(server));
                }
            }
        }
        for (change, addresses) in servers {
            let mut to = sample.patterns.clone();
            if !addresses.iter().any(|name| name.parse().ok() == outside) {
                let at = |pattern| addresses.iter().map(move |address| format!("{pattern}{AT}{address}"));
                to = sample.patterns.iter().flat_map(at).collect();
            }
            self.by_name.entry((change, to)).or_default().extend(groups.names_of(sample.client));
        }
        Ok(())
    }

    /// Returns true if other changes give all ports of a change the same new verdict.
    fn is_covered(&self, change: usize, others: &[usize]) -> bool {
        let Some(change) = self.changes.get(change) else { return true };
        let others = others.iter().filter_map(|other| self.changes.get(*other));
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
        let numbers: Vec<usize> = changed.into_iter().map(|it| self.changes.intern(it)).collect();
        self.cache.insert([before, after], numbers.clone());
        numbers
    }
}
