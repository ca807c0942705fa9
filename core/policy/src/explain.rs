//! Explains why a connection is allowed or denied, by evaluating the policies rule by rule instead of using the
//! compiled tables.

use std::borrow::Cow;

use tartan_model::DomainName;
use tartan_objects::istio::HBONE;

use crate::Selector;
use crate::engine::{Engine, Key};
use crate::form::{
    Action, Direction, Policy, PolicyId, Rule, Stage, StageVerdict, TCP, TierDefault, Verdict,
};
use crate::mesh::authorization::{IMPLIED, is_implied};
use crate::mesh::guard::Guard;
use crate::mesh::optimistic::with_optimistic_tiers;
use crate::mesh::pod_policies::PodPolicies;
use crate::request::{Certificate, ProxyRequest, matches_request};
use crate::rule_matcher::RuleMatcher;

pub use crate::flow::{DEFAULT_CLIENT_PORT, Flow};
pub use crate::mismatch::Mismatch;

/// The verdict for a connection, with the rules that led to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    pub verdict: Verdict,
    /// The step that decided the verdict. `None` if no policy decided, as when neither endpoint is isolated.
    pub decisive: Option<Step>,
    /// Every rule that was evaluated, in order.
    pub steps: Vec<Step>,
    /// The HTTP requests that the connection is restricted to, formatted by
    /// [`RequestRules::describe`](crate::request_rules::RequestRules::describe). Empty if all requests are allowed, or if the query named a
    /// specific request.
    pub allowed_requests: Vec<String>,
}

/// One step of an explanation: an evaluated rule, or a tier's default action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Egress for the client's policies, ingress for the server's.
    pub direction: Direction,
    /// The policy that contains the rule. For a tier's default action, the tier's first policy that selects the
    /// endpoint. For the final deny after a host endpoint's profiles, the host endpoint itself.
    pub policy: PolicyId,
    /// Zero-based index of the rule in the source object. `None` for a tier's default action.
    pub rule: Option<usize>,
    /// The action taken. `None` if the rule did not match.
    pub action: Option<Action>,
    /// True if the rule matches the connection but also has a condition that only a proxy can check.
    pub needs_proxy: bool,
    /// True if the policy allows the connection without connection tracking, but no rule allows the replies.
    pub replies_denied: bool,
    /// Set if the step closes a tunnel, because it denies something that the kernel cannot see there.
    pub hidden: Option<Hidden>,
    /// Set if the step was evaluated for another connection on the way through a service mesh, or by a proxy.
    pub hop: Option<Hop>,
}

/// The part of a connection that the kernel cannot see in Istio's tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hidden {
    /// The port inside the tunnel. This is one of those that are denied.
    Port(u16),
    /// The pod beyond a waypoint.
    Peer,
    /// A server outside the cluster, to which a waypoint may forward on this port.
    Exit(u16),
}

/// The place at which a step was evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hop {
    pub flow: Flow,
    pub by: Enforcer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Enforcer {
    Kernel,
    /// The agent, when a proxy asks it.
    Agent,
    /// One of Istio's proxies by itself.
    Istio,
}

/// The policies of a pod that are evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All that the kernel enforces.
    Kernel,
    /// The policies of the kernel, except the AuthorizationPolicies that Istio also enforces.
    Network,
}

/// The client certificate and request to explain. `None` explains the connection as a whole, for any request.
type RequestQuery<'a> = Option<(&'a Certificate, &'a ProxyRequest)>;

impl<K: Key> Engine<K> {
    /// Explains the kernel's verdict for a connection. It is allowed if at least one request on it would be. A
    /// connection from an address to itself is always allowed.
    ///
    /// The engine does not know which interfaces a connection crosses, so host endpoint policies for forwarded traffic
    /// are not included. Use [`Engine::explain_host`] for those.
    pub fn explain(&self, flow: &Flow) -> Explanation {
        self.explain_sides(flow, &[Direction::Egress, Direction::Ingress], &[])
    }

    /// Explains a connection using only the client's egress policies or only the server's ingress policies.
    pub fn explain_side(&self, flow: &Flow, direction: Direction) -> Explanation {
        self.explain_named(flow, direction, &[])
    }

    /// Like [`Engine::explain_side`], for a server that the client has looked up by these names.
    pub fn explain_named(&self, flow: &Flow, direction: Direction, names: &[DomainName]) -> Explanation {
        self.explain_sides(flow, &[direction], names)
    }

    /// Explains why a pod's connection is allowed or denied at a host endpoint of the pod's node. `direction` is
    /// ingress where the connection enters the node, and egress where it leaves.
    ///
    /// `pre_dnat` is the same connection as the client opened it, before any NAT. Pass `None` if a failsafe rule keeps
    /// the port open, in which case only [`Stage::Forwarded`] is evaluated.
    pub fn explain_host(
        &self,
        host: &K,
        direction: Direction,
        flow: &Flow,
        pre_dnat: Option<&Flow>,
    ) -> Explanation {
        let matchers = self.transit_matchers(host, flow, direction);
        let by_packet: Vec<RuleMatcher<'_, K>> = match (pre_dnat, direction) {
            (None, _) => Vec::new(),
            (Some(pre_dnat), Direction::Ingress) => self.transit_matchers(host, pre_dnat, direction),
            // The untracked stage evaluates each incoming reply packet on its own.
            (Some(_), Direction::Egress) => matchers.iter().filter_map(RuleMatcher::reply).collect(),
        };
        let passes: [(Vec<RuleMatcher<'_, K>>, &[Stage]); 2] = match direction {
            Direction::Ingress => {
                [(by_packet, &[Stage::Untracked, Stage::BeforeDnat]), (matchers, &[Stage::Forwarded])]
            }
            Direction::Egress => [(matchers, &[Stage::Forwarded]), (by_packet, &[Stage::Untracked])],
        };
        let mut all = Explanation::allowed();
        for (matchers, stages) in passes {
            let results = matchers.into_iter().filter_map(|matcher| {
                let mut explainer = Explainer::new(matcher, None);
                Some((explainer.evaluate_stages(stages)?, explainer.steps))
            });
            let Some((verdict, steps)) = results.max_by_key(|(verdict, _)| *verdict) else { continue };
            all.add(steps);
            if verdict == StageVerdict::Deny {
                all.verdict = Verdict::Deny;
                return all;
            }
            // On ingress, an allow at the untracked or pre-DNAT stage is final, so the forwarded stage is skipped.
            if verdict == StageVerdict::Allow && direction == Direction::Ingress {
                return all;
            }
        }
        all
    }

    fn explain_sides(&self, flow: &Flow, directions: &[Direction], names: &[DomainName]) -> Explanation {
        if flow.client == flow.server {
            return Explanation::allowed();
        }
        self.evaluate_sides(flow, directions, None, names, Scope::Kernel)
    }

    /// Evaluates the policies at the given ends, even for a connection from an address to itself.
    pub(crate) fn evaluate_sides(
        &self,
        flow: &Flow,
        directions: &[Direction],
        query: RequestQuery<'_>,
        names: &[DomainName],
        scope: Scope,
    ) -> Explanation {
        let mut all = Explanation::allowed();
        for matchers in directions.iter().flat_map(|direction| self.matchers(flow, *direction)) {
            let explainers =
                matchers.into_iter().map(|matcher| Explainer::new(RuleMatcher { names, ..matcher }, query));
            // If two pods claim the peer's address, the real owner is unknown, so the stricter verdict wins.
            let strictest = explainers
                .filter_map(|explainer| explainer.evaluate(scope))
                .max_by_key(|(verdict, _)| *verdict);
            let Some((verdict, steps)) = strictest else { continue };
            all.add(steps);
            if verdict == StageVerdict::Deny {
                all.verdict = Verdict::Deny;
                return all;
            }
        }
        if query.is_none() && all.steps.iter().any(|step| step.needs_proxy) {
            all.allowed_requests = self.request_rules(flow, &Certificate::Unknown).describe();
        }
        all
    }
}

impl<K: Key> RuleMatcher<'_, K> {
    /// Evaluates these policies as a proxy does that sees the requests.
    pub(crate) fn explain_policies(
        self,
        policies: &[Cow<'_, Policy>],
        query: RequestQuery<'_>,
    ) -> Explanation {
        let mut all = Explanation::allowed();
        let optimistic = query.is_none().then(|| with_optimistic_tiers(policies, self.direction));
        let evaluated: Vec<&Policy> =
            optimistic.as_deref().unwrap_or(policies).iter().map(|it| &**it).collect();
        let mut explainer = Explainer { is_proxied: true, ..Explainer::new(self, query) };
        if explainer.evaluate_tiers(&evaluated, Stage::Local) == StageVerdict::Deny {
            all.verdict = Verdict::Deny;
        } else if query.is_none() {
            all.allowed_requests =
                explainer.matcher.request_rules(policies, true, &Certificate::Unknown).describe();
        }
        all.add(explainer.steps);
        all
    }
}

impl Explanation {
    /// Returns the initial explanation: allowed, with no rules evaluated.
    pub fn allowed() -> Explanation {
        Explanation {
            verdict: Verdict::Allow,
            decisive: None,
            steps: Vec::new(),
            allowed_requests: Vec::new(),
        }
    }

    pub(crate) fn denied(step: Step) -> Explanation {
        let steps = vec![step.clone()];
        Explanation { verdict: Verdict::Deny, decisive: Some(step), steps, allowed_requests: Vec::new() }
    }

    /// Appends the result of the next evaluation on the connection's path, unless the connection is already denied.
    pub fn append(&mut self, next: Explanation) {
        if self.verdict == Verdict::Allow {
            self.verdict = next.verdict;
            self.decisive = next.decisive.or(self.decisive.take());
            self.steps.extend(next.steps);
            self.allowed_requests.extend(next.allowed_requests);
        }
    }

    /// Appends steps and updates the decisive step, which is the last one that matched and is not a `Log` rule.
    fn add(&mut self, steps: Vec<Step>) {
        self.steps.extend(steps);
        let decides = |step: &&Step| step.action.is_some_and(|action| action != Action::Log);
        self.decisive = self.steps.iter().rev().find(decides).cloned();
    }
}

/// Evaluates the rules that apply to one endpoint, and records each as a [`Step`].
struct Explainer<'a, K> {
    matcher: RuleMatcher<'a, K>,
    query: RequestQuery<'a>,
    /// True if a proxy checks the conditions on requests.
    is_proxied: bool,
    steps: Vec<Step>,
}

impl<'a, K: Key> Explainer<'a, K> {
    fn new(matcher: RuleMatcher<'a, K>, query: RequestQuery<'a>) -> Explainer<'a, K> {
        Explainer { matcher, query, is_proxied: false, steps: Vec::new() }
    }

    /// Returns the verdict at this end of the connection with all its steps, or `None` if no policy applies.
    fn evaluate(mut self, scope: Scope) -> Option<(StageVerdict, Vec<Step>)> {
        if !self.matcher.endpoint.is_host() {
            return Some((self.evaluate_pod(scope)?, self.steps));
        }
        let mut verdict = self.evaluate_stages(&[Stage::Untracked]);
        if verdict == Some(StageVerdict::Allow) {
            let passing = self.steps.last().filter(|_| !self.allows_replies()).cloned();
            if let Some(step) = passing {
                let (rule, action) = (None, Some(Action::Deny));
                self.steps.push(Step { rule, action, replies_denied: true, ..step });
                verdict = Some(StageVerdict::Deny);
            }
        } else if verdict != Some(StageVerdict::Deny) {
            verdict = self.evaluate_stages(&[Stage::BeforeDnat, Stage::Local]).or(verdict);
        }
        verdict.map(|verdict| (verdict, self.steps))
    }

    fn evaluate_pod(&mut self, scope: Scope) -> Option<StageVerdict> {
        let RuleMatcher { engine, direction, slot, endpoint, flow, .. } = self.matcher;
        let own = PodPolicies::new(engine, slot, direction);
        let mut policies = if scope == Scope::Kernel { own.for_kernel() } else { own.for_requests() };
        self.is_proxied = own.has_proxy();
        if self.is_proxied && self.query.is_none() {
            policies = with_optimistic_tiers(&policies, direction);
        }
        let policies: Vec<&Policy> = policies.iter().map(|policy| &**policy).collect();
        let verdict = (!policies.is_empty()).then(|| self.evaluate_tiers(&policies, Stage::Local))?;
        let is_guarded = flow.protocol == TCP && (flow.port == HBONE || own.role.has_plain_waypoint());
        if verdict != StageVerdict::Allow || !is_guarded {
            return Some(verdict);
        }
        for guard in Guard::all(engine, (slot, endpoint), direction, &own) {
            if let Some((_, Some(step))) =
                guard.rules.into_iter().find(|(rule, _)| self.matcher.matches_connection(rule))
            {
                self.steps.push(step);
                return Some(StageVerdict::Deny);
            }
        }
        Some(verdict)
    }

    /// Evaluates a host endpoint's stages in order until one decides. Returns `None` if none of the stages has
    /// policies.
    fn evaluate_stages(&mut self, stages: &[Stage]) -> Option<StageVerdict> {
        let RuleMatcher { engine, direction, slot, .. } = self.matcher;
        let mut verdict = None;
        for stage in stages {
            let Some((policies, fallback)) = engine.rules_of_host(slot, direction, *stage) else { continue };
            let policies: Vec<&Policy> = policies.into_iter().chain(&fallback).collect();
            verdict = Some(self.evaluate_tiers(&policies, *stage));
            if verdict != Some(StageVerdict::Undecided) {
                break;
            }
        }
        verdict
    }

    /// Returns true if replies to an untracked connection are allowed. Replies are evaluated on their own: at the
    /// untracked stage, and also as new connections if conntrack would treat them as new.
    fn allows_replies(&self) -> bool {
        let Some(matcher) = self.matcher.reply() else { return true };
        let all = [Stage::Untracked, Stage::BeforeDnat, Stage::Local];
        let stages = if matcher.reply_starts_connection() { all.as_slice() } else { &[Stage::Untracked] };
        Explainer::new(matcher, None).evaluate_stages(stages) == Some(StageVerdict::Allow)
    }

    /// Evaluates the policies tier by tier until one tier allows or denies.
    fn evaluate_tiers(&mut self, policies: &[&Policy], stage: Stage) -> StageVerdict {
        let is_early = matches!(stage, Stage::Untracked | Stage::BeforeDnat);
        for tier in policies.chunk_by(|one, next| one.tier == next.tier) {
            let action = tier.iter().find_map(|policy| self.evaluate_policy(policy));
            match (action, tier.first()) {
                (Some(Action::Allow), _) => return StageVerdict::Allow,
                (Some(Action::Deny), _) => return StageVerdict::Deny,
                (None, Some(first)) if first.tier.default_action == TierDefault::Deny && !is_early => {
                    self.steps.push(Step::end(self.matcher.direction, first));
                    return StageVerdict::Deny;
                }
                _ => {}
            }
        }
        if is_early { StageVerdict::Undecided } else { StageVerdict::Allow }
    }

    /// Returns the action of the policy's first matching rule, not counting `Log` rules.
    fn evaluate_policy(&mut self, policy: &Policy) -> Option<Action> {
        for rule in policy.rules(self.matcher.direction).unwrap_or_default() {
            let matches_connection = self.matcher.matches_connection(rule);
            if !matches_connection && is_implied(policy, rule) {
                continue;
            }
            if rule.number == IMPLIED {
                return Some(rule.action);
            }
            let action = (matches_connection && self.matches_proxy_conditions(rule)).then_some(rule.action);
            self.record(Step {
                rule: Some(rule.number),
                action,
                needs_proxy: matches_connection && rule.needs_proxy(),
                ..Step::end(self.matcher.direction, policy)
            });
            if action.is_some_and(|action| action != Action::Log) {
                return action;
            }
        }
        None
    }

    /// Records a step. Internal rules that were expanded from the same source rule are merged into one step.
    fn record(&mut self, step: Step) {
        match self.steps.last_mut() {
            Some(last) if last.rule == step.rule && last.policy == step.policy => {
                if last.action.is_none() {
                    last.needs_proxy = step.needs_proxy || (last.needs_proxy && step.action.is_none());
                    last.action = step.action;
                }
            }
            _ => self.steps.push(step),
        }
    }

    /// Checks the request and certificate conditions of a rule that already matches the connection.
    fn matches_proxy_conditions(&self, rule: &Rule) -> bool {
        let Some((certificate, call)) = self.query.filter(|_| self.is_proxied) else {
            return rule.applies_to_connection(self.is_proxied);
        };
        let is_client = |selector: &Selector| {
            // Fail closed: an unknown certificate matches only deny rules.
            self.matcher
                .engine
                .certificate_matches(certificate, selector)
                .unwrap_or(rule.action == Action::Deny)
        };
        rule.certificate.as_ref().is_none_or(is_client)
            && rule.request.as_ref().is_none_or(|condition| matches_request(condition, call, rule.action))
    }
}

impl Step {
    /// Returns the step for a tier's default deny, attributed to `first`, the tier's first policy that selects the
    /// endpoint.
    pub(crate) fn end(direction: Direction, first: &Policy) -> Step {
        let (policy, action) = (first.id.clone(), Some(Action::Deny));
        Step {
            direction,
            policy,
            rule: None,
            action,
            needs_proxy: false,
            replies_denied: false,
            hidden: None,
            hop: None,
        }
    }
}
