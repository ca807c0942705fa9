//! Why a connection may be or may not: the policies walked one by one, as they are written.

use crate::Selector;
use crate::call::{Call, Certificate, fits};
use crate::engine::{Engine, Key, either_way};
use crate::form::{Action, Direction, End, Judgement, Policy, PolicyId, Rule, Stage, Verdict};
use crate::walk::Walk;

pub use crate::flow::{Flow, USUAL_CLIENT_PORT};

/// Why it may be or may not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// What becomes of it.
    pub verdict: Verdict,
    /// The step that decides; None if nobody is isolated.
    pub decisive: Option<Step>,
    /// Every rule that was asked, in order.
    pub steps: Vec<Step>,
    /// If no call was asked about: the only ones that may be, as [`Calls::texts`](crate::calls::Calls::texts) has them. All may
    /// if there is none here.
    pub calls: Vec<String>,
}

/// A rule that was asked, or the end of a tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Whose side: the client's egress or the server's ingress.
    pub direction: Direction,
    /// The policy; at the end of a tier the first of those that are about the endpoint. Behind the profiles of a host
    /// endpoint it is the host endpoint.
    pub policy: PolicyId,
    /// The rule as it is written, counted from 0; None at the end of a tier.
    pub rule: Option<usize>,
    /// What it does; None if it is about something else.
    pub action: Option<Action>,
    /// It is about the connection, and asks for something that only a proxy can see.
    pub asks_call: bool,
    /// The policy lets the connection pass untracked, and no rule its answers.
    pub is_unanswered: bool,
}

/// A call that is asked about: what the client's certificate says, and what is called. None stands for any.
type Asked<'a> = Option<(&'a Certificate, &'a Call)>;

impl<K: Key> Engine<K> {
    /// Why a connection may be or may not. It may if some call in it may. One end to itself always may. Which links it passes
    /// is not known here, so what host endpoints say of forwarded traffic is left out: ask [`Engine::explain_host`].
    pub fn explain(&self, flow: &Flow) -> Explanation {
        self.explain_sides(flow, &[Direction::Egress, Direction::Ingress], None)
    }

    /// The same by the policies of one side only.
    pub fn explain_side(&self, flow: &Flow, direction: Direction) -> Explanation {
        self.explain_sides(flow, &[direction], None)
    }

    /// Why a call in a connection may be or may not.
    pub(crate) fn explain_call(&self, flow: &Flow, certificate: &Certificate, call: &Call) -> Explanation {
        self.explain_sides(flow, &[Direction::Egress, Direction::Ingress], Some((certificate, call)))
    }

    /// Why a connection of a pod may or may not pass a host endpoint of the pod's node: ingress where it comes in, and egress where it
    /// leaves. `called` is the same connection as its client opens it, before any translation; None if its port is always open, so
    /// that only [`Stage::Forwarded`] is asked.
    pub fn explain_host(
        &self,
        host: &K,
        direction: Direction,
        flow: &Flow,
        called: Option<&Flow>,
    ) -> Explanation {
        let walks = self.passing_walks(host, flow, direction);
        let by_packet: Vec<Walk<'_, K>> = match (called, direction) {
            (None, _) => Vec::new(),
            (Some(called), Direction::Ingress) => self.passing_walks(host, called, direction),
            // Each answer is judged by itself as it comes in.
            (Some(_), Direction::Egress) => walks.iter().filter_map(Walk::answer).collect(),
        };
        let asked: [(Vec<Walk<'_, K>>, &[Stage]); 2] = match direction {
            Direction::Ingress => {
                [(by_packet, &[Stage::Untracked, Stage::BeforeDnat]), (walks, &[Stage::Forwarded])]
            }
            Direction::Egress => [(walks, &[Stage::Forwarded]), (by_packet, &[Stage::Untracked])],
        };
        let mut all = Explanation::open();
        for (walks, stages) in asked {
            let told = walks.into_iter().filter_map(|walk| {
                let mut explainer = Explainer { walk, asked: None, steps: Vec::new() };
                Some((explainer.stages(stages)?, explainer.steps))
            });
            let Some((judgement, steps)) = told.max_by_key(|(judgement, _)| *judgement) else { continue };
            all.add(steps);
            if judgement == Judgement::Deny {
                all.verdict = Verdict::Deny;
                return all;
            }
            // What may be called is not asked about again where it comes in.
            if judgement == Judgement::Allow && direction == Direction::Ingress {
                return all;
            }
        }
        all
    }

    fn explain_sides(&self, flow: &Flow, directions: &[Direction], asked: Asked<'_>) -> Explanation {
        let mut all = Explanation::open();
        if flow.client == flow.server {
            return all;
        }
        for walks in directions.iter().flat_map(|direction| self.walks(flow, *direction)) {
            let explainers = walks.into_iter().map(|walk| Explainer { walk, asked, steps: Vec::new() });
            // Who is at the other end is not certain if two say so: it is allowed what both are.
            let told = explainers.filter_map(Explainer::judge).max_by_key(|(judgement, _)| *judgement);
            let Some((judgement, steps)) = told else { continue };
            all.add(steps);
            if judgement == Judgement::Deny {
                all.verdict = Verdict::Deny;
                return all;
            }
        }
        if asked.is_none() && all.steps.iter().any(|step| step.asks_call) {
            all.calls = self.calls(flow, &Certificate::Unknown).texts();
        }
        all
    }
}

impl Explanation {
    /// Allowed, as no rule was asked.
    fn open() -> Explanation {
        Explanation { verdict: Verdict::Allow, decisive: None, steps: Vec::new(), calls: Vec::new() }
    }

    /// Adds rules that were asked. Those that are about something else decide nothing, nor does one that only logs.
    fn add(&mut self, steps: Vec<Step>) {
        self.steps.extend(steps);
        let decides = |step: &&Step| step.action.is_some_and(|action| action != Action::Log);
        self.decisive = self.steps.iter().rev().find(decides).cloned();
    }
}

/// Asks the rules about an endpoint, and notes each.
struct Explainer<'a, K> {
    walk: Walk<'a, K>,
    asked: Asked<'a>,
    steps: Vec<Step>,
}

impl<K: Key> Explainer<'_, K> {
    /// What becomes of the connection at this end, with every step; None if nothing is said of it.
    fn judge(mut self) -> Option<(Judgement, Vec<Step>)> {
        let Walk { engine, direction, slot, endpoint, is_asked, .. } = self.walk;
        if !endpoint.is_host() {
            let mut policies = engine.policies_of_pod(slot, direction);
            if is_asked && self.asked.is_none() {
                policies = either_way(&policies, direction);
            }
            let policies: Vec<&Policy> = policies.iter().map(|policy| &**policy).collect();
            let judgement = (!policies.is_empty()).then(|| self.tiers(&policies, Stage::Local))?;
            return Some((judgement, self.steps));
        }
        let mut judgement = self.stages(&[Stage::Untracked]);
        if judgement == Some(Judgement::Allow) {
            let passing = self.steps.last().filter(|_| !self.is_answered()).cloned();
            if let Some(step) = passing {
                let (rule, action) = (None, Some(Action::Deny));
                self.steps.push(Step { rule, action, is_unanswered: true, ..step });
                judgement = Some(Judgement::Deny);
            }
        } else if judgement != Some(Judgement::Deny) {
            judgement = self.stages(&[Stage::BeforeDnat, Stage::Local]).or(judgement);
        }
        judgement.map(|judgement| (judgement, self.steps))
    }

    /// What stages of a host endpoint say, one after the other until one decides; None if nothing is asked there.
    fn stages(&mut self, stages: &[Stage]) -> Option<Judgement> {
        let Walk { engine, direction, slot, .. } = self.walk;
        let mut judgement = None;
        for stage in stages {
            let Some((policies, behind)) = engine.rules_of_host(slot, direction, *stage) else { continue };
            let policies: Vec<&Policy> = policies.into_iter().chain(&behind).collect();
            judgement = Some(self.tiers(&policies, *stage));
            if judgement != Some(Judgement::Undecided) {
                break;
            }
        }
        judgement
    }

    /// Whether answers pass to a connection that passes untracked. They are judged by themselves: without tracking, or as new
    /// connections if the kernel takes them for such.
    fn is_answered(&self) -> bool {
        let Some(walk) = self.walk.answer() else { return true };
        let all = [Stage::Untracked, Stage::BeforeDnat, Stage::Local];
        let stages = if walk.may_begin() { all.as_slice() } else { &[Stage::Untracked] };
        Explainer { walk, asked: None, steps: Vec::new() }.stages(stages) == Some(Judgement::Allow)
    }

    /// What tiers say, one after the other.
    fn tiers(&mut self, policies: &[&Policy], stage: Stage) -> Judgement {
        let is_early = matches!(stage, Stage::Untracked | Stage::BeforeDnat);
        for tier in policies.chunk_by(|one, next| one.tier == next.tier) {
            let action = tier.iter().find_map(|policy| self.policy(policy));
            match (action, tier.first()) {
                (Some(Action::Allow), _) => return Judgement::Allow,
                (Some(Action::Deny), _) => return Judgement::Deny,
                (None, Some(first)) if first.tier.end == End::Deny && !is_early => {
                    self.steps.push(Step::end(self.walk.direction, first));
                    return Judgement::Deny;
                }
                _ => {}
            }
        }
        if is_early { Judgement::Undecided } else { Judgement::Allow }
    }

    /// What the first rule does that is about the connection and decides.
    fn policy(&mut self, policy: &Policy) -> Option<Action> {
        for rule in policy.rules(self.walk.direction).unwrap_or_default() {
            let concerns = self.walk.concerns(rule);
            if !concerns && crate::authorization::is_implied(policy, rule) {
                continue;
            }
            let action = (concerns && self.holds(rule)).then_some(rule.action);
            self.note(Step {
                direction: self.walk.direction,
                policy: policy.id.clone(),
                rule: Some(rule.number),
                action,
                asks_call: concerns && rule.asks_call(),
                is_unanswered: false,
            });
            if action.is_some_and(|action| action != Action::Log) {
                return action;
            }
        }
        None
    }

    /// Notes a step. Rules that stand for one that is written are one step.
    fn note(&mut self, step: Step) {
        match self.steps.last_mut() {
            Some(last) if last.rule == step.rule && last.policy == step.policy => {
                if last.action.is_none() {
                    last.asks_call = step.asks_call || (last.asks_call && step.action.is_none());
                    last.action = step.action;
                }
            }
            _ => self.steps.push(step),
        }
    }

    /// Whether a rule that is about the connection is about the call, too.
    fn holds(&self, rule: &Rule) -> bool {
        let Some((certificate, call)) = self.asked.filter(|_| self.walk.is_asked) else {
            return rule.counts(self.walk.is_asked);
        };
        let is_client = |selector: &Selector| {
            // What cannot be known fits what denies.
            self.walk.engine.names(certificate, selector).unwrap_or(rule.action == Action::Deny)
        };
        rule.certificate.as_ref().is_none_or(is_client)
            && rule.call.as_ref().is_none_or(|asked| fits(asked, call, rule.action))
    }
}

impl Step {
    /// The end of a tier that denies, by the first of its policies that are about the endpoint.
    pub(crate) fn end(direction: Direction, first: &Policy) -> Step {
        let (policy, action) = (first.id.clone(), Some(Action::Deny));
        Step { direction, policy, rule: None, action, asks_call: false, is_unanswered: false }
    }
}
