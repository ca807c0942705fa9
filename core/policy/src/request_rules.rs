//! Reduces the policies to the few rules that can still decide requests between one client and one server. A proxy's
//! authorization checks are then answered from these rules instead of from all policies.

use std::borrow::Cow;
use std::mem::take;
use std::sync::Arc;

use tartan_objects::http::RequestMatch;

use crate::Selector;
use crate::engine::{Engine, Key};
use crate::explain::Step;
use crate::flow::Flow;
use crate::form::{Action, Direction, Policy, Rule, TierDefault, Verdict};
use crate::mesh::pod_policies::PodPolicies;
use crate::request::{Certificate, ProxyRequest, describe_condition, matches_request};
use crate::rule_matcher::RuleMatcher;

/// The rules that can decide requests between one client and one server, by tier, up to the first rule that decides
/// every request. The default value allows all requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestRules {
    /// One list of tiers for each combination of endpoints that may own the two addresses. Every list must allow a
    /// request.
    tier_lists: Vec<Vec<RequestTier>>,
    by_client_port: bool,
}

/// The rules of one tier that match the connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct RequestTier {
    /// Every rule except possibly the last has a condition on the request or the certificate.
    rules: Vec<RequestRule>,
    /// The tier's default deny, for requests that match no rule. `None` continues with the next tier.
    end: Option<Step>,
}

/// A rule that matches the connection, with the conditions that remain to be checked for each request.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RequestRule {
    action: Action,
    step: Step,
    call: Option<Arc<RequestMatch>>,
    /// The selector that the client's certificate must match. Set only if the certificate is unknown.
    certificate: Option<Selector>,
}

impl RequestRules {
    /// Returns the verdict for a request, and the step that decided it. The step is `None` if no policy decided.
    pub fn evaluate(&self, call: &ProxyRequest) -> (Verdict, Option<&Step>) {
        let mut decisive = None;
        for tiers in &self.tier_lists {
            for tier in tiers {
                let step = tier.step(call);
                decisive = step.or(decisive);
                match step.and_then(|step| step.action) {
                    Some(Action::Deny) => return (Verdict::Deny, step),
                    Some(Action::Allow) => break,
                    Some(Action::Pass | Action::Log) | None => {}
                }
            }
        }
        (Verdict::Allow, decisive)
    }

    /// Describes which requests are allowed, for example `GET /api/**` or `not DELETE *`. Returns an empty list if no
    /// rule depends on the request.
    pub fn describe(&self) -> Vec<String> {
        let mut groups: Vec<Vec<String>> = Vec::new();
        for tiers in &self.tier_lists {
            let mut group = Vec::new();
            for tier in tiers {
                let conditional_rules = tier.conditional_rules();
                group.extend(conditional_rules.iter().map(|rule| rule.text()));
                // A request must first get through this tier's `Pass` rules and then be allowed by the next tier, so
                // start a new group of conditions.
                if tier.end.is_some() && conditional_rules.iter().any(|rule| rule.action == Action::Pass) {
                    groups.push(take(&mut group));
                }
            }
            groups.push(group);
        }
        conjoin(groups)
    }

    /// Returns rules that deny every request, and report this step.
    pub(crate) fn denying(step: Step) -> RequestRules {
        let tier = RequestTier { rules: Vec::new(), end: Some(step) };
        RequestRules { tier_lists: vec![vec![tier]], by_client_port: false }
    }

    /// Returns true if no policy applies.
    pub fn is_empty(&self) -> bool {
        self.tier_lists.is_empty()
    }

    /// Returns true if the rules could differ for another client port.
    pub fn depends_on_client_port(&self) -> bool {
        self.by_client_port
    }

    /// Adds another set of rules. A request must then be allowed by both sets.
    pub fn extend(&mut self, more: RequestRules) {
        self.tier_lists.extend(more.tier_lists);
        self.by_client_port |= more.by_client_port;
    }
}

/// Describes the requests that meet one condition of every group.
pub(crate) fn conjoin(mut groups: Vec<Vec<String>>) -> Vec<String> {
    groups.retain(|group| !group.is_empty());
    groups.dedup();
    if groups.len() <= 1 {
        return groups.pop().unwrap_or_default();
    }
    let groups = groups.iter().map(|group| format!("({})", group.join(", ")));
    vec![groups.collect::<Vec<_>>().join(" and ")]
}

impl RequestTier {
    fn step(&self, call: &ProxyRequest) -> Option<&Step> {
        let rule = self.rules.iter().find(|rule| rule.matches(call));
        rule.map(|rule| &rule.step).or(self.end.as_ref())
    }

    /// Returns the rules with a condition on the request or certificate, omitting trailing rules whose action equals
    /// the fallback.
    fn conditional_rules(&self) -> Vec<&RequestRule> {
        let (mut conditional_rules, others): (Vec<_>, Vec<_>) =
            self.rules.iter().partition(|rule| rule.is_conditional());
        let end = if self.end.is_some() { Action::Deny } else { Action::Pass };
        let otherwise = others.first().map_or(end, |rule| rule.action);
        while conditional_rules.last().is_some_and(|rule| rule.action == otherwise) {
            conditional_rules.pop();
        }
        conditional_rules
    }
}

impl RequestRule {
    fn is_conditional(&self) -> bool {
        self.call.is_some() || self.certificate.is_some()
    }

    /// Returns true if the request matches. A condition on an unknown certificate matches only in deny rules (fail
    /// closed).
    fn matches(&self, call: &ProxyRequest) -> bool {
        (self.certificate.is_none() || self.action == Action::Deny)
            && self.call.as_ref().is_none_or(|condition| matches_request(condition, call, self.action))
    }

    fn text(&self) -> String {
        let call = self.call.as_deref().map(describe_condition);
        let certificate = self.certificate.as_ref().map(|selector| format!("certificate of {selector}"));
        let both: Vec<String> = call.into_iter().chain(certificate).collect();
        let not = if self.action == Action::Deny { "not " } else { "" };
        format!("{not}{}", both.join(" with "))
    }
}

impl<K: Key> Engine<K> {
    /// Returns the server's ingress rules that can decide requests on this connection. Host endpoints are skipped,
    /// because their rules never depend on requests.
    pub(crate) fn request_rules(&self, flow: &Flow, certificate: &Certificate) -> RequestRules {
        self.rules_for_proxy(flow, certificate, false)
    }

    /// Like [`Engine::request_rules`]. With `is_waypoint`, the requests are checked even if the server has no proxy.
    pub(crate) fn rules_for_proxy(
        &self,
        flow: &Flow,
        certificate: &Certificate,
        is_waypoint: bool,
    ) -> RequestRules {
        let mut calls = RequestRules::default();
        if flow.client == flow.server {
            return calls;
        }
        let matchers = self.matchers(flow, Direction::Ingress).into_iter().flatten();
        for matcher in matchers.filter(|matcher| !matcher.endpoint.is_host()) {
            let own = PodPolicies::new(self, matcher.slot, Direction::Ingress);
            calls.extend(matcher.request_rules(
                &own.for_requests(),
                is_waypoint || own.has_proxy(),
                certificate,
            ));
        }
        calls
    }
}

impl<K: Key> RuleMatcher<'_, K> {
    /// Reduces these policies to the rules that can decide requests on the connection.
    pub(crate) fn request_rules(
        &self,
        policies: &[Cow<'_, Policy>],
        is_proxied: bool,
        certificate: &Certificate,
    ) -> RequestRules {
        let (mut tiers, mut by_client_port) = (Vec::new(), false);
        for policies in policies.chunk_by(|one, next| one.tier == next.tier) {
            let mut tier = RequestTier::default();
            let rules = policies.iter().flat_map(|policy| {
                let rules = policy.rules(self.direction).unwrap_or_default().iter();
                rules.map(move |rule| (policy, rule))
            });
            let mut decides = None;
            for (policy, rule) in rules.filter(|(_, rule)| rule.action != Action::Log) {
                by_client_port |= self.restricts_client_port(rule);
                let Some((call, certificate)) = self.conditions(rule, is_proxied, certificate) else {
                    continue;
                };
                let is_last = call.is_none() && certificate.is_none();
                let step = Step {
                    rule: Some(rule.number),
                    action: Some(rule.action),
                    needs_proxy: rule.needs_proxy(),
                    ..Step::end(self.direction, policy)
                };
                tier.rules.push(RequestRule { action: rule.action, step, call, certificate });
                if is_last {
                    decides = Some(rule.action);
                    break;
                }
            }
            let first = policies
                .first()
                .filter(|first| decides.is_none() && first.tier.default_action == TierDefault::Deny);
            tier.end = first.map(|first| Step::end(self.direction, first));
            let is_last = tier.end.is_some() || matches!(decides, Some(Action::Allow | Action::Deny));
            let passes_some = tier.rules.iter().any(|rule| rule.action == Action::Pass);
            if !tier.rules.is_empty() || tier.end.is_some() {
                tiers.push(tier);
            }
            if is_last && !passes_some {
                break;
            }
        }
        let tier_lists = if tiers.is_empty() { Vec::new() } else { vec![tiers] };
        RequestRules { tier_lists, by_client_port }
    }

    /// Returns the conditions of a rule that remain to be checked for each request: the HTTP condition, and the
    /// certificate selector if the certificate is unknown. Returns `None` if the rule cannot match this connection.
    fn conditions(
        &self,
        rule: &Rule,
        is_proxied: bool,
        certificate: &Certificate,
    ) -> Option<(Option<Arc<RequestMatch>>, Option<Selector>)> {
        if !self.matches_connection(rule) || (!is_proxied && !rule.applies_to_connection(false)) {
            return None;
        }
        if !is_proxied {
            return Some((None, None));
        }
        let unknown = match &rule.certificate {
            None => None,
            Some(selector) => match self.engine.certificate_matches(certificate, selector) {
                Some(false) => return None,
                Some(true) => None,
                None => Some(selector.clone()),
            },
        };
        Some((rule.request.clone(), unknown))
    }
}
