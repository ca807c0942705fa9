//! Divides a pod's policies among those who enforce them: the kernel, the agent on behalf of a proxy, and Istio.

use std::borrow::Cow;

use super::authorization::{self, Target, is_implied};
use super::ports::covers_all_ports;
use super::role::{Member, MeshRole};
use super::waypoint;
use crate::engine::{Engine, Key};
use crate::form::{Action, Direction, PeerMatch, Policy, Rule, Stage, TCP, Traffic};
use crate::index::Slot;
use crate::kubernetes::any_pod;
use crate::request::{ProxyRequest, matches_request};

/// The policies that select a pod in one direction, in evaluation order.
pub(crate) struct PodPolicies<'a> {
    pub(crate) role: MeshRole,
    direction: Direction,
    /// The AuthorizationPolicies, including those that only a waypoint enforces.
    pub(crate) istio: Vec<&'a Policy>,
    network: Vec<&'a Policy>,
}

impl<'a> PodPolicies<'a> {
    pub(crate) fn new<K: Key>(engine: &'a Engine<K>, slot: Slot, direction: Direction) -> PodPolicies<'a> {
        let all = engine.policies_of(slot, direction, Stage::Local);
        let (istio, network) = all.into_iter().partition(|policy| policy.is_istios());
        PodPolicies { role: engine.role_at(slot), direction, istio, network }
    }

    /// Returns true if the kernel leaves the conditions on requests to a proxy in the pod.
    pub(crate) fn has_proxy(&self) -> bool {
        self.direction == Direction::Ingress && self.role.has_proxy
    }

    /// Returns the policies that the kernel enforces, apart from the [guards](super::guard).
    pub(crate) fn for_kernel(&self) -> Vec<Cow<'a, Policy>> {
        let mut all = Vec::new();
        if self.role.is_istios() && self.role.member != Member::Waypoint {
            for policy in self.of_istio() {
                let mut policy = rewritten(&policy, certain_part);
                if self.role.accepts_tunnels {
                    policy.ingress.get_or_insert_default().insert(0, authorization::passing_tunnels());
                }
                all.push(Cow::Owned(policy));
            }
        }
        all.extend(self.for_requests());
        all
    }

    /// Returns the policies by which the agent answers the pod's own proxy. They lack those that Istio enforces.
    pub(crate) fn for_requests(&self) -> Vec<Cow<'a, Policy>> {
        let mut all = Vec::new();
        if !self.role.is_istios() && !self.role.has_opted_out {
            let is_at_pod = |policy: &&&Policy| policy.targets.is_empty() || self.role.waypoints.is_empty();
            all.extend(self.istio.iter().filter(is_at_pod).map(|policy| self.on_proxy_ports(policy)));
        }
        if self.direction == Direction::Ingress && !self.network.is_empty() {
            let mut rules = self.network.iter().flat_map(|policy| policy.ingress.iter().flatten());
            let has_http_rules = rules.any(|rule| rule.request.is_some());
            all.extend(waypoint::policy(&self.role.waypoints, has_http_rules).map(Cow::Owned));
        }
        all.extend(self.network());
        all
    }

    /// Returns the user's network policies.
    pub(crate) fn network(&self) -> Vec<Cow<'a, Policy>> {
        self.network.iter().map(|policy| self.on_proxy_ports(policy)).collect()
    }

    /// Returns the AuthorizationPolicies that the pod's own Istio proxy enforces, as that proxy reads them.
    pub(crate) fn of_istio(&self) -> Vec<Cow<'a, Policy>> {
        let is_own = |target: &Target| match target {
            Target::Gateway(name) => self.role.gateway.as_ref() == Some(name),
            Target::Waypoints => self.role.member == Member::Waypoint,
            Target::Service(_) => false,
        };
        let mut all = Vec::new();
        for policy in &self.istio {
            if !self.role.is_istios() || !policy.targets.is_empty() && !policy.targets.iter().any(is_own) {
                continue;
            }
            if self.role.member == Member::Ambient {
                all.push(Cow::Owned(rewritten(policy, without_http)));
            } else {
                all.push(Cow::Borrowed(*policy));
            }
        }
        all
    }

    /// Keeps rules without ports from relying on a proxy that may not serve every port. Istio's proxies intercept all ports.
    fn on_proxy_ports(&self, policy: &'a Policy) -> Cow<'a, Policy> {
        if !self.has_partial_proxy() || !policy.ingress.iter().flatten().any(opens_all_ports) {
            return Cow::Borrowed(policy);
        }
        let restrict = |policy: &Policy, rule: &Rule| {
            if !opens_all_ports(rule) {
                return Some(rule.clone());
            }
            // Without a Pass rule, a later Allow could match the requests that the next tier denies.
            let is_pass = rule.action == Action::Pass && !policy.is_istios();
            is_pass.then(|| Rule { action: Action::Deny, ..rule.clone() })
        };
        Cow::Owned(rewritten(policy, restrict))
    }

    /// Returns the policies with HTTP rules that allow nothing, because they list no ports.
    pub(crate) fn with_idle_http_rules(&self) -> impl Iterator<Item = &'a Policy> {
        let is_idle = |rule: &Rule| rule.request.is_some() && opens_all_ports(rule);
        let all = self.istio.iter().chain(&self.network).copied();
        all.filter(move |policy| self.has_partial_proxy() && policy.ingress.iter().flatten().any(is_idle))
    }

    /// Returns true if the pod's proxy serves only the ports of its own configuration.
    fn has_partial_proxy(&self) -> bool {
        self.has_proxy() && matches!(self.role.member, Member::None | Member::Ambient)
    }
}

/// Returns true if the kernel would open unlisted ports for a rule whose conditions only a proxy can check.
fn opens_all_ports(rule: &Rule) -> bool {
    let lists_none = |traffic: &Traffic| traffic.protocol == TCP && traffic.server.any_of.is_none();
    let is_open = covers_all_ports(rule) || rule.traffic.iter().flatten().any(lists_none);
    matches!(rule.action, Action::Allow | Action::Pass) && rule.needs_proxy() && is_open
}

fn rewritten(policy: &Policy, rewrite: impl Fn(&Policy, &Rule) -> Option<Rule>) -> Policy {
    let rules = policy.ingress.iter().flatten().filter_map(|rule| rewrite(policy, rule));
    Policy { ingress: Some(rules.collect()), ..policy.clone() }
}

/// Returns a rule as ztunnel applies it to a pod. It sees no HTTP, and sees certificates only in tunnels.
fn without_http(_: &Policy, rule: &Rule) -> Option<Rule> {
    let connection = ProxyRequest { http: None, by_istio: true };
    let applies =
        rule.request.as_ref().is_none_or(|condition| matches_request(condition, &connection, rule.action));
    (applies && rule.certificate.is_none()).then(|| Rule { request: None, ..rule.clone() })
}

/// Weakens a rule of an AuthorizationPolicy, so that the kernel denies only what Istio denies too. The kernel knows the pod at
/// an address, but not whether the pod shows its certificate, nor which certificate any other client has.
fn certain_part(policy: &Policy, rule: &Rule) -> Option<Rule> {
    if is_implied(policy, rule) {
        return Some(rule.clone());
    }
    let mut rule = rule.clone();
    if rule.action != Action::Deny {
        if rule.certificate.take().is_none() {
            rule.peers.iter_mut().flatten().for_each(|peer| peer.not_selector = None);
        }
        return Some(Rule { request: None, ..rule });
    }
    if rule.needs_proxy() {
        return None;
    }
    if let Some(peers) = &mut rule.peers {
        peers.retain(|peer| peer.selector.is_none());
        for peer in peers.iter_mut().filter(|peer| peer.not_selector.is_some()) {
            *peer = PeerMatch { selector: Some(any_pod()), ..peer.clone() };
        }
    }
    Some(rule)
}
