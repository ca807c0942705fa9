//! Precomputes the egress and ingress verdicts for every pair of groups, by port range.

use std::collections::BTreeSet;

use tartan_model::{Direction, Verdict};

use super::evaluator::{GroupEvaluator, Representative};
use super::groups::Groups;
use super::interner::Interner;
use super::samples::NameSample;
use super::spans::{Span, first_port, marked, overlay, push};
use super::{DecidingRule, EvaluatedEnds, Survey};
use crate::engine::Key;
use crate::form::Action;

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
#[derive(Default)]
pub(super) struct ResultPool {
    span_lists: Interner<Vec<Span<Outcome>>>,
    pub(super) deciding_rules: Interner<DecidingRule>,
    /// Lists of allowed HTTP requests. An empty list means that requests are not restricted.
    pub(super) calls: Interner<Vec<String>>,
}

/// The egress and ingress results for each pair of groups. Each entry is the number of a span list in the
/// [`ResultPool`].
pub(super) struct Sides {
    /// Indexed by client group, then by server group.
    egress: Vec<Vec<usize>>,
    /// Indexed by server group, then by client group.
    ingress: Vec<Vec<usize>>,
    /// The egress results, indexed by sample name, then by server group.
    by_name: Vec<Vec<usize>>,
    /// The result for an end where no policy is evaluated: all ports are allowed.
    unrestricted: usize,
}

/// Returns the ports of a node that stay open regardless of policy, as (protocol, first port, last port).
pub(super) type NodePorts<'a> = dyn Fn(&str, Direction) -> Vec<(u8, u16, u16)> + 'a;

/// The interned egress result and ingress result for one pair of groups.
pub(super) type SideResults = [usize; 2];

impl Sides {
    /// Evaluates a survey's policies for all pairs of groups. `number` is the survey's index among those that `groups`
    /// was built from. The node ports that `open` returns are always allowed.
    pub(super) fn of<K: Key>(
        (survey, number): (&Survey<'_, K>, usize),
        groups: &Groups<'_>,
        protocols: &BTreeSet<u8>,
        open: &NodePorts<'_>,
        names: &[NameSample],
        client_port: u16,
        pool: &mut ResultPool,
    ) -> Sides {
        let default_allow =
            Outcome { verdict: Verdict::Allow, by: None, calls: pool.calls.intern(Vec::new()) };
        let unrestricted = protocols.iter().map(|protocol| Span {
            protocol: *protocol,
            first: first_port(*protocol),
            last: u16::MAX,
            value: default_allow,
        });
        let unrestricted = pool.span_lists.intern(unrestricted.collect());
        let mut evaluator = GroupEvaluator::new(survey.rulebook.engine(), groups, number, protocols);
        let mut row = |own_group: usize, direction: Direction, dns_names| {
            evaluator.dns_names = dns_names;
            let Some(peer_classes) = evaluator.peer_classes(own_group, direction) else {
                return vec![unrestricted; groups.count()];
            };
            let open = groups.get(own_group).and_then(|group| group.node).map(|node| open(node, direction));
            let open = open.map(|ports| marked(protocols, &ports)).unwrap_or_default();
            let evaluate_class = |Representative { group: other, ports, .. }: &Representative| {
                let mut spans = Vec::new();
                for &(protocol, first, last) in ports {
                    let traffic = (protocol, first, client_port);
                    let value = evaluator.evaluate((own_group, direction), *other, traffic).map_or(
                        default_allow,
                        |explanation| {
                            // A connection that passes all tiers is allowed by default, without a deciding rule.
                            let decides = |action| {
                                explanation.verdict == Verdict::Deny || action == Some(Action::Allow)
                            };
                            let by = explanation.decisive.filter(|step| decides(step.action)).map(|step| {
                                let (policy, rule) = (step.policy, step.rule);
                                pool.deciding_rules.intern(DecidingRule { direction, policy, rule })
                            });
                            Outcome {
                                verdict: explanation.verdict,
                                by,
                                calls: pool.calls.intern(explanation.allowed_requests),
                            }
                        },
                    );
                    push(&mut spans, Span { protocol, first, last, value });
                }
                if !open.is_empty() {
                    spans =
                        overlay(&spans, &open, |value, is_open| if is_open { default_allow } else { value });
                }
                pool.span_lists.intern(spans)
            };
            let span_lists: Vec<usize> = peer_classes.representatives.iter().map(evaluate_class).collect();
            let spans = |class: &Option<usize>| class.and_then(|class| span_lists.get(class).copied());
            peer_classes.classes.iter().map(|class| spans(class).unwrap_or(unrestricted)).collect()
        };
        let by_name = names
            .iter()
            .map(|it| row(it.client, Direction::Egress, std::slice::from_ref(&it.name)))
            .collect();
        let mut rows =
            |direction| (0..groups.count()).map(|own_group| row(own_group, direction, &[])).collect();
        Sides { egress: rows(Direction::Egress), ingress: rows(Direction::Ingress), by_name, unrestricted }
    }

    /// Returns the results for connections to addresses outside the cluster that the client has looked up by a sample name.
    pub(super) fn by_name(&self, sample: usize, server: usize) -> SideResults {
        let egress = self.by_name.get(sample).and_then(|row| row.get(server));
        [egress.copied().unwrap_or(self.unrestricted), self.unrestricted]
    }

    /// Returns the results for connections from one group to another. An end that is not evaluated allows everything.
    pub(super) fn between(&self, client: usize, server: usize, ends: EvaluatedEnds<usize>) -> SideResults {
        let lookup = |rows: &[Vec<usize>], own_group: usize, other: usize| {
            rows.get(own_group).and_then(|row| row.get(other)).copied().unwrap_or(self.unrestricted)
        };
        let egress = || lookup(&self.egress, client, server);
        match ends {
            EvaluatedEnds::Neither => [self.unrestricted; 2],
            EvaluatedEnds::Client => [egress(), self.unrestricted],
            EvaluatedEnds::Both(seen_as) => [egress(), lookup(&self.ingress, server, seen_as)],
        }
    }
}

impl ResultPool {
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
