//! The policy linter: finds policies and rules that probably do not do what their author intended.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_model::{Direction, Family, Names, Stage};
use tartan_objects::istio::PROXY_LABEL;

use super::budget::{Budget, TooLarge};
use super::evaluator::{GroupEvaluator, Peers, Representative, protocols};
use super::groups::{Groups, Kind};
use super::tunnels::{Class, TunnelFindings};
use super::{Finding, Survey};
use crate::engine::{Engine, Key};
use crate::explain::Step;
use crate::form::{Action, Endpoint, PeerMatch, Policy, PolicyId, Ports, Rule, Traffic};
use crate::mesh::authorization::is_implied;
use crate::mesh::hazards::WITHOUT_PORTS;
use crate::mesh::pod_policies::PodPolicies;
use crate::ports::ICMP;
use crate::rulebook::count_request_rules;
use crate::selector_words::matches_nothing;
use crate::{PolicyWarning, Selector};

/// Maximum number of pods listed in a message.
const MAX_LISTED_PODS: usize = 20;
const DNS_PORT: u16 = 53;
/// Finding code for a selector that matches nothing.
const MATCHES_NOTHING: &str = "SelectorMatchesNothing";

/// Records which policies and rules have an effect on the known parties.
#[derive(Default)]
struct Effects {
    /// Policies that select at least one endpoint.
    selecting: BTreeSet<PolicyId>,
    /// Rules that decide or log at least one connection.
    deciding: BTreeSet<(PolicyId, Direction, usize)>,
    /// Rule selectors that match at least one party, ignoring the rule's other conditions.
    matching_selectors: BTreeSet<PeerMatch>,
    /// The address families in which pods or host endpoints have addresses.
    families: BTreeSet<Family>,
    tunnels: TunnelFindings,
    /// Policies that allow at least one connection.
    allowing: BTreeSet<PolicyId>,
    /// Policies that allow untracked packets whose replies no rule allows.
    replies_denied: BTreeSet<PolicyId>,
    /// True if the analysis was cut short. The lint then cannot prove that a rule has no effect.
    is_partial: bool,
}

/// Returns probable mistakes in the policies, sorted by policy and rule.
pub fn lint<K: Key>(of: &Survey<'_, K>) -> Vec<Finding> {
    let mut effects = Effects::default();
    effects.is_partial = Family::ALL.into_iter().any(|family| effects.record_family(of, family).is_err());
    let mut findings: Vec<Finding> =
        of.rulebook.enforced_policies().flat_map(|policy| effects.findings(policy)).collect();
    findings.extend(
        of.rulebook.enforced_policies().filter_map(|policy| missing_proxy(of.rulebook.engine(), policy)),
    );
    findings.extend(effects.is_partial.then(|| incomplete(of)).flatten());
    findings.extend(super::unmatched::multicast_denials(of));
    for warning in of.rulebook.warnings() {
        if let PolicyWarning::MissingTier { tier, policies } = warning {
            findings.extend(policies.into_iter().map(|policy| missing_tier(policy, &tier)));
        }
    }
    findings.extend(effects.tunnels.findings());
    findings.extend(rules_without_ports(of.rulebook.engine()));
    findings
        .extend(effects.replies_denied.difference(&effects.allowing).cloned().map(replies_denied_finding));
    super::unmatched::explain_sets_of_names(of, &mut findings);
    findings.sort_unstable();
    findings
}

/// Reports a policy whose rules match HTTP requests, but which selects pods without a proxy to enforce those rules.
fn missing_proxy<K: Key>(engine: &Engine<K>, policy: &Policy) -> Option<Finding> {
    let (rules, pods) = (count_request_rules(policy, |_| true), engine.pods_without_proxy(policy));
    if rules == 0 || pods.is_empty() {
        return None;
    }
    let [ask, matched, let_in] =
        if rules == 1 { ["rule has", "matches", "allows"] } else { ["rules have", "match", "allow"] };
    let message = if engine.has_service_mesh() {
        let mut names: Vec<String> = pods.into_iter().map(Endpoint::full_name).collect();
        names.sort_unstable();
        let names = Names::first(MAX_LISTED_PODS, names.iter());
        format!(
            "{rules} {ask} HTTP conditions and {let_in} no traffic to {names}: no proxy found; inject one, or \
             label the pod {PROXY_LABEL}: envoy if its Envoy queries @tartan-authz; a waypoint needs a CUSTOM policy \
             with the provider tartan"
        )
    } else {
        format!(
            "{rules} {ask} HTTP conditions and {matched} nothing; set serviceMesh: true in the ClusterNetwork"
        )
    };
    Some(Finding::new(policy.id.clone(), "NobodyAsks", message))
}

/// Reports the policies whose HTTP rules lack the ports of a pod's own Envoy.
fn rules_without_ports<K: Key>(engine: &Engine<K>) -> Vec<Finding> {
    let mut ids = BTreeSet::new();
    for (slot, _) in engine.pods().filter(|(_, pod)| pod.has_proxy) {
        ids.extend(
            PodPolicies::new(engine, slot, Direction::Ingress)
                .with_idle_http_rules()
                .map(|policy| &policy.id),
        );
    }
    ids.into_iter().map(|id| Finding::new(id.clone(), "HttpRuleWithoutPorts", WITHOUT_PORTS.into())).collect()
}

impl Effects {
    fn record_family<K: Key>(&mut self, survey: &Survey<'_, K>, family: Family) -> Result<(), TooLarge> {
        let surveys = [survey];
        let (groups, protocols) = (Groups::of(&surveys, family), protocols(&surveys, family));
        let (engine, budget) = (survey.rulebook.engine(), Budget::default());
        let mut evaluator = GroupEvaluator::new((survey.rulebook, 0), &groups, &protocols, &budget);
        for own_group in 0..groups.count() {
            let addresses = [false, true].map(|to_pods| groups.get(own_group)?.address(0, to_pods));
            let addresses: BTreeSet<IpAddr> = addresses.into_iter().flatten().collect();
            for direction in Direction::ALL {
                for (slot, _) in addresses.iter().flat_map(|address| engine.endpoints_at(*address)) {
                    self.families.insert(family);
                    let policies =
                        Stage::ALL.into_iter().flat_map(|at| engine.policies_of(slot, direction, at));
                    self.selecting.extend(policies.map(|policy| policy.id.clone()));
                }
                let Some(Peers { classes, mut representatives }) = evaluator.peers(own_group, direction)?
                else {
                    continue;
                };
                // If pod traffic is masqueraded, a node sees pods of other nodes under their node's address.
                if direction == Direction::Ingress && groups.is_of_kind(own_group, Kind::Node) {
                    budget.spend(groups.count())?;
                    let mut seen = BTreeSet::new();
                    for other in 0..groups.count() {
                        let class = classes.class_of(other);
                        if !seen.contains(&class) && groups.is_seen(other, own_group, (0, &survey)) {
                            seen.insert(class);
                        }
                    }
                    representatives.retain(|it| seen.contains(&classes.class_of(it.group)));
                }
                let own = (own_group, direction);
                for representative in &representatives {
                    self.record_class(&evaluator, own, representative);
                    let class = classes.class_of(representative.group);
                    let is_member = &|other| classes.class_of(other) == class;
                    self.tunnels.record(engine, &groups, &Class { own, representative, is_member });
                }
            }
        }
        let selectors: BTreeSet<PeerMatch> =
            survey.rulebook.enforced_policies().flat_map(Policy::all_rules).flat_map(selectors).collect();
        for selector in selectors {
            if evaluator.any_party_matches(&selector)? {
                self.matching_selectors.insert(selector);
            }
        }
        Ok(())
    }

    /// Evaluates a group's rules for one class of peers, and records the rules that decide a connection.
    fn record_class<K: Key>(
        &mut self,
        evaluator: &GroupEvaluator<'_, K>,
        own: (usize, Direction),
        peer: &Representative,
    ) {
        for (protocol, first, _) in &peer.ports {
            for client_port in &peer.client_ports {
                let ports = (*protocol, *first, *client_port);
                let real = evaluator.evaluate(own, peer.group, ports, &[]);
                for explanation in real.into_iter().chain(evaluator.evaluate_packets(own, peer.group, ports))
                {
                    self.record_steps(explanation.steps);
                }
            }
        }
    }

    fn record_steps(&mut self, steps: Vec<Step>) {
        match steps.last() {
            Some(step) if step.replies_denied => {
                self.replies_denied.insert(step.policy.clone());
            }
            Some(step) if step.action == Some(Action::Allow) => {
                self.allowing.insert(step.policy.clone());
            }
            _ => {}
        }
        let decisive = steps.into_iter().filter(|step| step.action.is_some());
        self.deciding.extend(decisive.filter_map(|step| Some((step.policy, step.direction, step.rule?))));
    }

    fn findings(&self, policy: &Policy) -> Vec<Finding> {
        let id = || policy.id.clone();
        if !self.is_partial && !self.selecting.contains(&policy.id) {
            return vec![selects_no_endpoint(policy)];
        }
        let mut findings = Vec::new();
        for direction in Direction::ALL {
            let rules = policy.rules(direction).unwrap_or_default();
            for expanded in rules.chunk_by(|one, next| one.number == next.number) {
                let written = expanded.first().filter(|rule| !is_implied(policy, rule));
                let Some(number) = written.map(|rule| rule.number) else { continue };
                let decides = self.deciding.contains(&(policy.id.clone(), direction, number))
                    || self.repeats_default_dns(&policy.id, direction, expanded);
                if let Some((code, message, selector)) = self.check_rule(rules, expanded, decides) {
                    let message = format!("{direction} rule {number} {message}");
                    findings.push(Finding {
                        rule: Some(number),
                        selector,
                        ..Finding::new(id(), code, message)
                    });
                }
            }
        }
        findings
    }

    /// Returns true if a rule allows only DNS, and the namespace's default deny has an exception that comes first. The workload
    /// needs its own rule before the default deny exists, and after it is deleted.
    fn repeats_default_dns(&self, policy: &PolicyId, direction: Direction, expanded: &[Rule]) -> bool {
        let is_dns =
            |traffic: &Traffic| traffic.server.any_of == Some(vec![Ports::Range(DNS_PORT, DNS_PORT)]);
        let allows_dns = |rule: &Rule| {
            rule.action == Action::Allow
                && rule.traffic.as_ref().is_some_and(|all| all.iter().all(is_dns))
                && selectors(rule).iter().all(|selector| self.matching_selectors.contains(selector))
        };
        let is_default = |id: &PolicyId| {
            id != policy && id.namespace == policy.namespace && id.name.as_str() == "default-deny"
        };
        direction == Direction::Egress
            && expanded.iter().all(allows_dns)
            && self.allowing.iter().any(is_default)
    }

    /// Checks one rule as the user wrote it. `expanded` holds the internal rules that it was translated to, and `rules`
    /// all rules of that direction. Returns the finding's code, its message, and the selector that matches nothing, if
    /// any.
    fn check_rule(
        &self,
        rules: &[Rule],
        expanded: &[Rule],
        decides: bool,
    ) -> Option<(&'static str, String, Option<Selector>)> {
        if allows_by_accident(rules, expanded) {
            let message = "allows every connection: add match conditions, or delete the other rules";
            return Some(("AllowsEverything", message.into(), None));
        }
        // Whether an HTTP rule decides anything depends on the requests, which the lint does not know.
        if self.is_partial
            || decides
            || expanded.iter().any(|rule| rule.request.is_some() || rule.names().next().is_some())
        {
            return None;
        }
        // Users often write a rule for each IP family even in a single-stack cluster, so do not report the unused one.
        if expanded.iter().filter_map(only_family).any(|family| !self.families.contains(&family)) {
            return None;
        }
        let unmatched =
            expanded.iter().flat_map(selectors).find(|selector| !self.matching_selectors.contains(selector));
        if let Some(selector) = unmatched.and_then(|unmatched| unmatched.selector) {
            let message = format!("matches nothing: {}", matches_nothing(&selector));
            return Some((MATCHES_NOTHING, message, Some(selector)));
        }
        let message = "decides no connection: earlier rules match first, or nothing meets all its conditions";
        Some(("RuleNeverDecides", message.into(), None))
    }
}

pub(super) fn selects_no_endpoint(policy: &Policy) -> Finding {
    let message = format!("it has no effect: {}", matches_nothing(&policy.selector));
    let selector = Some(policy.selector.clone());
    Finding { selector, ..Finding::new(policy.id.clone(), MATCHES_NOTHING, message) }
}

pub(super) fn unmatched_rule(
    policy: &Policy,
    direction: Direction,
    number: usize,
    selector: Selector,
) -> Finding {
    let message = format!("{direction} rule {number}: {}", matches_nothing(&selector));
    Finding {
        rule: Some(number),
        selector: Some(selector),
        ..Finding::new(policy.id.clone(), MATCHES_NOTHING, message)
    }
}

/// Reports that the analysis was cut short. The finding names the policy with the most rules, which is the likely
/// cause.
fn incomplete<K: Key>(of: &Survey<'_, K>) -> Option<Finding> {
    let policy = of.rulebook.enforced_policies().max_by_key(|policy| policy.all_rules().count())?.id.clone();
    let message = String::from(
        "no policy was checked for rules without effect: the policies distinguish too many kinds of connections; \
         lint fewer files at a time, or put addresses into a network set",
    );
    Some(Finding::new(policy, "AnalysisIncomplete", message))
}

fn missing_tier(policy: PolicyId, tier: &str) -> Finding {
    let message = format!("its tier {tier} does not exist; correct spec.tier, or add the Tier");
    Finding::new(policy, "TierMissing", message)
}

fn replies_denied_finding(policy: PolicyId) -> Finding {
    let message = "the policy has doNotTrack and allows packets whose replies no rule allows; add rules for the \
     other direction, such as {action: Allow, protocol: TCP, source: {ports: [80]}} for a server";
    Finding::new(policy, "AnswersDenied", message.into())
}

/// Returns each selector of a rule as a peer condition of its own, without the rule's other conditions.
pub(super) fn selectors(rule: &Rule) -> Vec<PeerMatch> {
    let remotes = rule.own.iter().chain(rule.peers.iter().flatten());
    let alone = remotes.filter(|remote| remote.selector.is_some() && remote.names.is_none()).map(|remote| {
        PeerMatch { selector: remote.selector.clone(), pods_only: remote.pods_only, ..PeerMatch::default() }
    });
    alone.collect()
}

/// Returns the rule's address family if the rule can match only one family.
fn only_family(rule: &Rule) -> Option<Family> {
    let by_protocol = |traffic: &Traffic| {
        let mut all = ICMP.into_iter().zip(Family::ALL);
        all.find(|(icmp, _)| *icmp == traffic.protocol).map(|(_, family)| family)
    };
    let by_nets =
        |remote: &PeerMatch| common_family(remote.nets.as_ref()?.iter().map(|net| Some(net.family())));
    let of_traffic = || common_family(rule.traffic.iter().flatten().map(by_protocol));
    let of_remotes = || common_family(rule.peers.iter().flatten().map(by_nets));
    rule.family.or_else(of_traffic).or_else(of_remotes)
}

/// Returns the family that all items share, or None if they differ or there are none.
fn common_family(mut families: impl Iterator<Item = Option<Family>>) -> Option<Family> {
    let first = families.next()??;
    families.all(|other| other == Some(first)).then_some(first)
}

/// Returns true if a rule allows everything and so makes the policy's other rules pointless. An allow-all rule that
/// follows a Deny or Pass rule is taken to be intentional.
fn allows_by_accident(rules: &[Rule], expanded: &[Rule]) -> bool {
    let [rule] = expanded else { return false };
    let mut before = rules.iter().take_while(|other| other.number != rule.number);
    *rule == Rule::new(rule.number, Action::Allow)
        && rules.iter().any(|other| other.number != rule.number)
        && before.all(|other| matches!(other.action, Action::Allow | Action::Log))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::form::PortSet;

    #[test]
    fn only_family_is_derived_from_ranges_and_icmp() {
        let to = |nets: &[&str]| PeerMatch {
            nets: Some(nets.iter().filter_map(|net| net.parse().ok()).collect()),
            ..PeerMatch::default()
        };
        let only = |remotes: Vec<PeerMatch>| {
            only_family(&Rule { peers: Some(remotes), ..Rule::new(0, Action::Allow) })
        };
        let (ipv4, ipv6) = (to(&["10.0.0.0/8"]), to(&["2001:db8::/32", "fd00::/8"]));
        assert_eq!(only(vec![ipv6.clone()]), Some(Family::Ipv6));
        assert_eq!(only(vec![ipv4, ipv6.clone()]), None);
        assert_eq!(only(vec![ipv6, PeerMatch::default()]), None, "the default peer matches any address");
        let ping = Traffic { protocol: 58, server: PortSet::default(), client: PortSet::default() };
        let ping = Rule { traffic: Some(vec![ping]), ..Rule::new(0, Action::Allow) };
        assert_eq!(only_family(&ping), Some(Family::Ipv6));
    }
}
