//! Computes the egress and ingress verdicts for pairs of groups, by port range. Each is computed on first use.

use std::collections::BTreeSet;
use std::slice;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use tartan_model::{Direction, DomainName, Verdict};

use super::budget::{Budget, TooLarge};
use super::evaluator::{GroupEvaluator, Peers, Representative};
use super::groups::Groups;
use super::interner::Interner;
use super::samples::NameSample;
use super::spans::{Span, first_port, marked, overlay, push};
use super::{DecidingRule, EvaluatedEnds};
use crate::Rulebook;
use crate::engine::Key;
use crate::explain::Explanation;
use crate::form::Action;

/// The number of the result that allows all ports without a rule.
pub(super) const UNRESTRICTED: usize = 0;
/// The outcome if no rule decides. The empty list of requests has the number 0.
const DEFAULT_ALLOW: Outcome = Outcome { verdict: Verdict::Allow, by: None, calls: 0 };

/// The verdict for a connection, with the rule that decided it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Outcome {
    pub(super) verdict: Verdict,
    /// The interned number of the deciding rule, or None if no rule decides.
    pub(super) by: Option<usize>,
    /// The interned number of the list of allowed HTTP requests.
    pub(super) calls: usize,
}

/// Interned evaluation results. Many pairs of groups have the same result, which is stored only once.
pub(super) struct ResultPool {
    span_lists: Interner<Vec<Span<Outcome>>>,
    /// For each result, the number of the result that has the same effect and names no rules.
    effects: Vec<usize>,
    pub(super) deciding_rules: Interner<DecidingRule>,
    /// Lists of allowed HTTP requests. An empty list means that requests are not restricted.
    pub(super) calls: Interner<Vec<String>>,
}

/// The inputs that the evaluations of all policy versions share, in one address family.
pub(super) struct Scope<'a> {
    pub(super) groups: &'a Groups<'a>,
    pub(super) protocols: &'a BTreeSet<u8>,
    pub(super) client_port: u16,
    pub(super) budget: &'a Budget,
}

/// The egress and ingress results of one version of the policies. A result is the number of a span list in the
/// [`ResultPool`].
pub(super) struct Sides<'a, K> {
    evaluator: GroupEvaluator<'a, K>,
    scope: &'a Scope<'a>,
    open: &'a NodePorts<'a>,
    /// The rules of each group and direction. None if no policy applies.
    rows: HashMap<(usize, Direction), Option<Row>>,
}

struct Row {
    peers: Peers,
    /// The result of each class that was evaluated.
    results: Vec<Option<usize>>,
}

/// Returns the ports of a node that stay open regardless of policy, as (protocol, first port, last port).
pub(super) type NodePorts<'a> = dyn Fn(&str, Direction) -> Vec<(u8, u16, u16)> + 'a;

/// The interned egress result and ingress result for one pair of groups.
pub(super) type SideResults = [usize; 2];

impl<'a, K: Key> Sides<'a, K> {
    /// `survey` is a rulebook with its index among the surveys that the groups were built from. The node ports that `open`
    /// returns are always allowed.
    pub(super) fn new(
        survey: (&'a Rulebook<K>, usize),
        scope: &'a Scope<'a>,
        open: &'a NodePorts<'a>,
    ) -> Sides<'a, K> {
        let evaluator = GroupEvaluator::new(survey, scope.groups, scope.protocols, scope.budget);
        Sides { evaluator, scope, open, rows: HashMap::new() }
    }

    fn row(&mut self, own: (usize, Direction)) -> Result<Option<&mut Row>, TooLarge> {
        let row = match self.rows.entry(own) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let peers = self.evaluator.peers(own.0, own.1)?;
                new.insert(peers.map(|peers| Row { results: vec![None; peers.representatives.len()], peers }))
            }
        };
        Ok(row.as_mut())
    }

    /// Returns true if a policy applies to a group in this direction.
    pub(super) fn is_restricted(&mut self, own: (usize, Direction)) -> Result<bool, TooLarge> {
        Ok(self.row(own)?.is_some())
    }

    /// Returns the result of one group's rules for a peer.
    pub(super) fn result(
        &mut self,
        own: (usize, Direction),
        other: usize,
        pool: &mut ResultPool,
    ) -> Result<usize, TooLarge> {
        let Some(row) = self.row(own)? else { return Ok(UNRESTRICTED) };
        let Some(class) = row.peers.classes.class_of(other) else { return Ok(UNRESTRICTED) };
        if let Some(Some(known)) = row.results.get(class) {
            return Ok(*known);
        }
        let result = self.evaluate(own, class, &[], pool);
        if let Some(known) = self.row(own)?.and_then(|row| row.results.get_mut(class)) {
            *known = Some(result);
        }
        Ok(result)
    }

    /// Returns the results of one group's rules for all groups.
    pub(super) fn results(
        &mut self,
        own: (usize, Direction),
        pool: &mut ResultPool,
    ) -> Result<Vec<usize>, TooLarge> {
        let count = self.scope.groups.count();
        self.scope.budget.spend(count)?;
        let representatives = self.row(own)?.map(|row| row.peers.classes.representatives.clone());
        let mut of_classes = Vec::new();
        for other in representatives.unwrap_or_default() {
            of_classes.push(self.result(own, other, pool)?);
        }
        let Some(row) = self.row(own)? else { return Ok(vec![UNRESTRICTED; count]) };
        let result = |other| of_classes.get(row.peers.classes.class_of(other)?).copied();
        Ok((0..count).map(|other| result(other).unwrap_or(UNRESTRICTED)).collect())
    }

    /// Returns the results for connections to an address outside the cluster that the client has looked up by a sample name.
    pub(super) fn by_name(
        &mut self,
        sample: &NameSample,
        server: usize,
        pool: &mut ResultPool,
    ) -> Result<SideResults, TooLarge> {
        let own = (sample.client, Direction::Egress);
        let class = self.row(own)?.and_then(|row| row.peers.classes.class_of(server));
        let egress = class.map(|class| self.evaluate(own, class, slice::from_ref(&sample.name), pool));
        Ok([egress.unwrap_or(UNRESTRICTED), UNRESTRICTED])
    }

    /// Returns the results for connections from one group to another. An end that is not evaluated allows everything.
    pub(super) fn between(
        &mut self,
        (client, server): (usize, usize),
        ends: EvaluatedEnds<usize>,
        pool: &mut ResultPool,
    ) -> Result<SideResults, TooLarge> {
        if ends == EvaluatedEnds::Neither {
            return Ok([UNRESTRICTED; 2]);
        }
        let egress = self.result((client, Direction::Egress), server, pool)?;
        let EvaluatedEnds::Both(seen_as) = ends else { return Ok([egress, UNRESTRICTED]) };
        Ok([egress, self.result((server, Direction::Ingress), seen_as, pool)?])
    }

    fn evaluate(
        &self,
        own: (usize, Direction),
        class: usize,
        names: &[DomainName],
        pool: &mut ResultPool,
    ) -> usize {
        let (own_group, direction) = own;
        let row = self.rows.get(&own).and_then(Option::as_ref);
        let Some(Representative { group: other, ports, .. }) =
            row.and_then(|it| it.peers.representatives.get(class))
        else {
            return UNRESTRICTED;
        };
        let mut spans = Vec::new();
        for &(protocol, first, last) in ports {
            let explanation =
                self.evaluator.evaluate(own, *other, (protocol, first, self.scope.client_port), names);
            let value = explanation.map_or(DEFAULT_ALLOW, |explanation| pool.outcome(explanation, direction));
            push(&mut spans, Span { protocol, first, last, value });
        }
        if let Some(node) = self.scope.groups.get(own_group).and_then(|group| group.node) {
            let open = marked(self.scope.protocols, &(self.open)(node, direction));
            spans = overlay(&spans, &open, |value, is_open| if is_open { DEFAULT_ALLOW } else { value });
        }
        pool.intern(spans)
    }
}

impl ResultPool {
    pub(super) fn new(protocols: &BTreeSet<u8>) -> ResultPool {
        let (span_lists, effects, deciding_rules, calls) = Default::default();
        let mut pool = ResultPool { span_lists, effects, deciding_rules, calls };
        pool.calls.intern(Vec::new());
        let all_ports =
            |&protocol| Span { protocol, first: first_port(protocol), last: u16::MAX, value: DEFAULT_ALLOW };
        pool.intern(protocols.iter().map(all_ports).collect());
        pool
    }

    fn intern(&mut self, spans: Vec<Span<Outcome>>) -> usize {
        let mut without_rules = Vec::new();
        for span in &spans {
            push(&mut without_rules, Span { value: Outcome { by: None, ..span.value }, ..*span });
        }
        let effect = self.span_lists.intern(without_rules);
        let number = self.span_lists.intern(spans);
        self.effects.resize(self.effects.len().max(number + 1), effect);
        number
    }

    fn outcome(&mut self, explanation: Explanation, direction: Direction) -> Outcome {
        let Explanation { verdict, decisive, allowed_requests, .. } = explanation;
        // A connection that passes all tiers is allowed by default, without a deciding rule.
        let step = decisive.filter(|step| verdict == Verdict::Deny || step.action == Some(Action::Allow));
        let rule = step.map(|step| DecidingRule { direction, policy: step.policy, rule: step.rule });
        let by = rule.map(|rule| self.deciding_rules.intern(rule));
        Outcome { verdict, by, calls: self.calls.intern(allowed_requests) }
    }

    /// Returns true if two results have the same verdicts and requests, whichever rules decide them.
    pub(super) fn have_same_effect(&self, one: usize, other: usize) -> bool {
        self.effects.get(one) == self.effects.get(other)
    }

    pub(super) fn denies_all(&self, result: usize) -> bool {
        self.span_lists.get(result).into_iter().flatten().all(|span| span.value.verdict == Verdict::Deny)
    }

    /// Combines an egress result and an ingress result into final verdicts by port range.
    pub(super) fn verdicts(&self, [egress, ingress]: SideResults) -> Vec<Span<Outcome>> {
        let spans = |number| self.span_lists.get(number).map(Vec::as_slice).unwrap_or_default();
        // A deny at either end wins. If both ends allow, report the server's rule. Only the server's side can restrict
        // HTTP requests.
        overlay(spans(egress), spans(ingress), |egress: Outcome, ingress: Outcome| {
            if egress.verdict == Verdict::Deny {
                egress
            } else {
                Outcome { by: ingress.by.or(egress.by), ..ingress }
            }
        })
    }
}
