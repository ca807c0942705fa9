//! What the rules at both ends of connections say, by group and port.

use std::collections::BTreeSet;

use tartan_model::{Direction, Verdict};

use super::groups::Groups;
use super::inquiry::{Inquiry, Representative};
use super::numbered::Numbered;
use super::spans::{Span, first_port, marked, overlay, push};
use super::{AskedEnds, Decider, Survey};
use crate::engine::Key;
use crate::explain::USUAL_CLIENT_PORT;
use crate::form::Action;

/// What becomes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Opinion {
    pub(super) verdict: Verdict,
    /// The number of who decides; None if nobody does.
    pub(super) by: Option<usize>,
    /// The number of the only calls that are allowed in it.
    pub(super) calls: usize,
}

/// Everything that rules have said, each once.
#[derive(Default)]
pub(super) struct Answers {
    lines: Numbered<Vec<Span<Opinion>>>,
    pub(super) deciders: Numbered<Decider>,
    /// Texts about calls; none stands for all of them.
    pub(super) calls: Numbered<Vec<String>>,
}

/// What the rules of a survey say about each pair of groups, as numbers among the [`Answers`].
pub(super) struct Sides {
    /// By client, and then server.
    egress: Vec<Vec<usize>>,
    /// By server, and then client.
    ingress: Vec<Vec<usize>>,
    /// What is said where no policy is asked.
    silence: usize,
}

/// Ports of a node that are open whatever its rules say: protocol, first and last.
pub(super) type NodePorts<'a> = dyn Fn(&str, Direction) -> Vec<(u8, u16, u16)> + 'a;

/// What both sides say of connections of a pair: egress and ingress.
pub(super) type Said = [usize; 2];

impl Sides {
    /// Asks the rules of the survey of this number among those that the groups are made for. Some ports of nodes are open
    /// whatever these say.
    pub(super) fn of<K: Key>(
        (survey, number): (&Survey<'_, K>, usize),
        groups: &Groups<'_>,
        protocols: &BTreeSet<u8>,
        open: &NodePorts<'_>,
        answers: &mut Answers,
    ) -> Sides {
        let nobody = Opinion { verdict: Verdict::Allow, by: None, calls: answers.calls.number(Vec::new()) };
        let silence = protocols.iter().map(|protocol| Span {
            protocol: *protocol,
            first: first_port(*protocol),
            last: u16::MAX,
            says: nobody,
        });
        let silence = answers.lines.number(silence.collect());
        let mut inquiry = Inquiry::new(survey.book.engine(), groups, number, protocols);
        let mut row = |mine: usize, direction: Direction| {
            let Some(distinction) = inquiry.distinction(mine, direction) else {
                return vec![silence; groups.count()];
            };
            let open = groups.get(mine).and_then(|group| group.node).map(|node| open(node, direction));
            let open = open.map(|ports| marked(protocols, &ports)).unwrap_or_default();
            let hear = |Representative { group: other, ports, .. }: &Representative| {
                let mut line = Vec::new();
                for &(protocol, first, last) in ports {
                    let asked = (protocol, first, USUAL_CLIENT_PORT);
                    let says = inquiry.ask((mine, direction), *other, asked).map_or(nobody, |told| {
                        // Behind the last tier nobody decides.
                        let decides = |action| told.verdict == Verdict::Deny || action == Some(Action::Allow);
                        let by = told.decisive.filter(|step| decides(step.action)).map(|step| {
                            let (policy, rule) = (step.policy, step.rule);
                            answers.deciders.number(Decider { direction, policy, rule })
                        });
                        Opinion { verdict: told.verdict, by, calls: answers.calls.number(told.calls) }
                    });
                    push(&mut line, Span { protocol, first, last, says });
                }
                if !open.is_empty() {
                    line = overlay(&line, &open, |says, is_open| if is_open { nobody } else { says });
                }
                answers.lines.number(line)
            };
            let lines: Vec<usize> = distinction.representatives.iter().map(hear).collect();
            let line = |class: &Option<usize>| class.and_then(|class| lines.get(class).copied());
            distinction.classes.iter().map(|class| line(class).unwrap_or(silence)).collect()
        };
        let mut rows = |direction| (0..groups.count()).map(|mine| row(mine, direction)).collect();
        Sides { egress: rows(Direction::Egress), ingress: rows(Direction::Ingress), silence }
    }

    /// What those who are asked say of connections from one group to another.
    pub(super) fn between(&self, client: usize, server: usize, asked: AskedEnds<usize>) -> Said {
        let said = |rows: &[Vec<usize>], mine: usize, other: usize| {
            rows.get(mine).and_then(|row| row.get(other)).copied().unwrap_or(self.silence)
        };
        let egress = || said(&self.egress, client, server);
        match asked {
            AskedEnds::Neither => [self.silence; 2],
            AskedEnds::Client => [egress(), self.silence],
            AskedEnds::Both(caller) => [egress(), said(&self.ingress, server, caller)],
        }
    }
}

impl Answers {
    /// What becomes of connections of which both sides say this.
    pub(super) fn verdicts(&self, [egress, ingress]: Said) -> Vec<Span<Opinion>> {
        let line = |number| self.lines.get(number).map(Vec::as_slice).unwrap_or_default();
        // The stricter decides; of two that allow it is the server's. Only there calls are asked about.
        overlay(line(egress), line(ingress), |egress: Opinion, ingress: Opinion| {
            if egress.verdict == Verdict::Deny {
                egress
            } else {
                Opinion { by: ingress.by.or(egress.by), ..ingress }
            }
        })
    }
}
