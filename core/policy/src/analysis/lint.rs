//! Rules that do not do what they seem to.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_model::{Direction, Family, Stage, Verdict};
use tartan_objects::istio::{HBONE, PROXY_LABEL, has_proxy};

use super::groups::{Groups, Kind, groups_left_out};
use super::inquiry::{Inquiry, Representative, protocols};
use super::{Finding, MOST_GROUPS, Survey};
use crate::authorization::is_implied;
use crate::engine::{Engine, Key};
use crate::explain::{Flow, USUAL_CLIENT_PORT};
use crate::form::{Action, Endpoint, Policy, PolicyId, Remote, Rule, TCP, Traffic};
use crate::ports::ICMP;
use crate::rulebook::asking;
use crate::{Selector, waypoint};

/// How many pods are named.
const NAMED: usize = 20;
/// The code of selectors that nobody fits.
const MATCHES_NOTHING: &str = "SelectorMatchesNothing";

/// What rules do for the parties that are known.
#[derive(Default)]
struct Effects {
    /// Policies that select an endpoint.
    selecting: BTreeSet<PolicyId>,
    /// Rules that decide about some connection, or log it.
    deciding: BTreeSet<(PolicyId, Direction, usize)>,
    /// Selectors of rules, each alone, that fit a party.
    fitting: BTreeSet<Remote>,
    /// The families in which pods and host endpoints have addresses.
    families: BTreeSet<Family>,
    /// Policies that let somebody in to pods in ambient mode, but no tunnels.
    shutting: BTreeSet<Finding>,
    /// Policies that allow connections, and those that let some pass untracked to which no answers come.
    allowing: BTreeSet<PolicyId>,
    unanswered: BTreeSet<PolicyId>,
    /// There are more groups than are asked about, so that nothing can be said of what has no effect.
    is_partial: bool,
}

/// Returns what is hardly as it was meant, by policy and rule.
pub fn lint<K: Key>(of: &Survey<'_, K>) -> Vec<Finding> {
    let mut effects = Effects::default();
    for family in Family::ALL {
        effects.look(of, family);
    }
    let mut findings: Vec<Finding> = of.book.written().flat_map(|policy| effects.findings(policy)).collect();
    findings.extend(of.book.written().filter_map(|policy| nobody_asks(of.book.engine(), policy)));
    findings.extend(effects.is_partial.then(|| incomplete(of)).flatten());
    findings.extend(super::unmatched::group_denials(of));
    findings.extend(effects.shutting);
    findings.extend(effects.unanswered.difference(&effects.allowing).cloned().map(answers_denied));
    findings.sort_unstable();
    findings
}

/// What is to be said of rules about calls to pods that have nobody who asks.
fn nobody_asks<K: Key>(engine: &Engine<K>, policy: &Policy) -> Option<Finding> {
    let (rules, pods) = (asking(policy, |_| true), engine.unasked(policy));
    if rules == 0 || pods.is_empty() {
        return None;
    }
    let [ask, matched, let_in] =
        if rules == 1 { ["rule asks", "matches", "lets"] } else { ["rules ask", "match", "let"] };
    let message = if engine.has_service_mesh() {
        let mut names: Vec<String> = pods.into_iter().map(Endpoint::full_name).collect();
        names.sort_unstable();
        let more = names.len().saturating_sub(NAMED);
        names.truncate(NAMED);
        let names = names.join(", ") + &if more > 0 { format!(" and {more} more") } else { String::new() };
        format!(
            "{rules} {ask} about requests and {let_in} nothing in to {names}: no proxy is there; inject one, or \
             label the pod {PROXY_LABEL}: envoy if its Envoy asks @tartan-authz"
        )
    } else {
        format!(
            "{rules} {ask} about requests and {matched} nothing; set serviceMesh: true in the ClusterNetwork"
        )
    };
    Some(Finding { policy: policy.id.clone(), rule: None, code: "NobodyAsks", message, selector: None })
}

impl Effects {
    fn look<K: Key>(&mut self, survey: &Survey<'_, K>, family: Family) {
        let surveys = [survey];
        let (groups, protocols) = (Groups::of(&surveys, family), protocols(&surveys, family));
        self.is_partial |= groups.left_out > 0;
        if self.is_partial {
            return;
        }
        let engine = survey.book.engine();
        let mut inquiry = Inquiry::new(engine, &groups, 0, &protocols);
        for mine in 0..groups.count() {
            // A node sees pods of other nodes by the address of their node, if that is how their connections leave it.
            let is_node = groups.get(mine).is_some_and(|group| group.kind == Kind::Node);
            let is_seen = |other| !is_node || groups.is_seen(other, mine, (0, &survey));
            let addresses = [false, true].map(|calls_pods| groups.get(mine)?.address(0, calls_pods));
            let addresses: BTreeSet<IpAddr> = addresses.into_iter().flatten().collect();
            let mut pods = addresses.iter().flat_map(|address| engine.at(*address)).map(|(_, pod)| pod);
            let in_tunnels = pods.find(|pod| takes_tunnels(engine, pod));
            let directly =
                in_tunnels.filter(|pod| engine.waypoint_of(pod).is_none()).map(Endpoint::full_name);
            for direction in Direction::ALL {
                for (slot, _) in addresses.iter().flat_map(|address| engine.at(*address)) {
                    self.families.insert(family);
                    let about = Stage::ALL.into_iter().flat_map(|at| engine.policies_of(slot, direction, at));
                    self.selecting.extend(about.map(|policy| policy.id.clone()));
                }
                let is_reached = self.ask(&mut inquiry, (mine, direction), directly.as_deref(), &is_seen);
                if is_reached && direction == Direction::Ingress {
                    self.shutting.extend(in_tunnels.and_then(|pod| waypoint_shut_out(engine, pod, family)));
                }
            }
        }
        let selectors: BTreeSet<Remote> =
            survey.book.written().flat_map(Policy::all_rules).flat_map(selectors).collect();
        self.fitting.extend(selectors.into_iter().filter(|selector| inquiry.has(selector)));
    }

    /// Notes the rules about a group that decide about connections with others. `in_tunnels` is the name of a pod of it if
    /// other pods' connections come to it in tunnels, from themselves; `is_seen` tells whether another group calls this
    /// one with its own address. Returns whether a pod may connect by TCP.
    fn ask<K: Key>(
        &mut self,
        inquiry: &mut Inquiry<'_, K>,
        (mine, direction): (usize, Direction),
        in_tunnels: Option<&str>,
        is_seen: &dyn Fn(usize) -> bool,
    ) -> bool {
        let Some(distinction) = inquiry.distinction(mine, direction) else { return false };
        let in_tunnels = in_tunnels.filter(|_| direction == Direction::Ingress);
        let mut is_reached = false;
        let others = distinction.classes.iter().enumerate();
        let seen = others.filter(|(other, _)| direction == Direction::Egress || is_seen(*other));
        let seen: BTreeSet<usize> = seen.filter_map(|(_, class)| *class).collect();
        let all = distinction.representatives.into_iter().enumerate();
        for (_, Representative { group: other, ports, client_ports }) in
            all.filter(|(class, _)| seen.contains(class))
        {
            let (mut is_let_in, mut shut_by) = (false, None);
            for (protocol, first, last) in &ports {
                for client_port in &client_ports {
                    let asked = (*protocol, *first, *client_port);
                    let Some(told) = inquiry.ask((mine, direction), other, asked) else { continue };
                    let is_tcp = *protocol == TCP;
                    is_let_in |= is_tcp && told.verdict == Verdict::Allow;
                    if is_tcp && told.verdict == Verdict::Deny && (*first..=*last).contains(&HBONE) {
                        shut_by = told.decisive;
                    }
                    match told.steps.last() {
                        Some(step) if step.is_unanswered => {
                            self.unanswered.insert(step.policy.clone());
                        }
                        Some(step) if step.action == Some(Action::Allow) => {
                            self.allowing.insert(step.policy.clone());
                        }
                        _ => {}
                    }
                    let decisive = told.steps.into_iter().filter(|step| step.action.is_some());
                    self.deciding
                        .extend(decisive.filter_map(|step| Some((step.policy, direction, step.rule?))));
                }
            }
            let is_pod_let_in = is_let_in && inquiry.is_pod(other);
            is_reached |= is_pod_let_in;
            let shut_by = shut_by.filter(|_| is_pod_let_in);
            self.shutting.extend(in_tunnels.zip(shut_by).map(|(pod, step)| tunnels_shut(pod, step.policy)));
        }
        is_reached
    }

    fn findings(&self, policy: &Policy) -> Vec<Finding> {
        let id = || policy.id.clone();
        if !self.is_partial && !self.selecting.contains(&policy.id) {
            return vec![selects_nobody(policy)];
        }
        let mut findings = Vec::new();
        for direction in Direction::ALL {
            let rules = policy.rules(direction).unwrap_or_default();
            for same in rules.chunk_by(|one, next| one.number == next.number) {
                let written = same.first().filter(|rule| !is_implied(policy, rule));
                let Some(number) = written.map(|rule| rule.number) else { continue };
                let decides = self.deciding.contains(&(policy.id.clone(), direction, number));
                if let Some((code, message, selector)) = self.about(rules, same, decides) {
                    let message = format!("{direction} rule {number} {message}");
                    findings.push(Finding { policy: id(), rule: Some(number), code, message, selector });
                }
            }
        }
        findings
    }

    /// What is wrong with a rule, which may stand for several, among those of its direction; with the selector that nobody fits, if
    /// it is that.
    fn about(
        &self,
        rules: &[Rule],
        same: &[Rule],
        decides: bool,
    ) -> Option<(&'static str, String, Option<Selector>)> {
        if allows_by_accident(rules, same) {
            let message = "allows every connection: name what it should match, or delete the others";
            return Some(("AllowsEverything", message.into(), None));
        }
        // Whether a rule about calls decides depends on them.
        if self.is_partial || decides || same.iter().any(|rule| rule.call.is_some()) {
            return None;
        }
        // Many write the same for both families, and have one.
        if same.iter().filter_map(only_family).any(|family| !self.families.contains(&family)) {
            return None;
        }
        let idle = same.iter().flat_map(selectors).find(|selector| !self.fitting.contains(selector));
        if let Some(selector) = idle.and_then(|idle| idle.selector) {
            let message = format!("matches nothing: nobody fits {selector}");
            return Some((MATCHES_NOTHING, message, Some(selector)));
        }
        let message = "decides no connection: rules before it do, or nobody fits all that it asks for";
        Some(("RuleNeverDecides", message.into(), None))
    }
}

/// Whether connections of other pods come to a pod in tunnels, as it is in ambient mode.
fn takes_tunnels<K: Key>(engine: &Engine<K>, pod: &Endpoint) -> bool {
    engine.mesh_role(pod).is_ambient && !has_proxy(&pod.labels)
}

pub(super) fn selects_nobody(policy: &Policy) -> Finding {
    let message = format!("selector {} matches no endpoint", policy.selector);
    let selector = Some(policy.selector.clone());
    Finding { policy: policy.id.clone(), rule: None, code: MATCHES_NOTHING, message, selector }
}

pub(super) fn unmatched_rule(
    policy: &Policy,
    direction: Direction,
    number: usize,
    selector: Selector,
) -> Finding {
    let message = format!("{direction} rule {number} has a selector that matches nothing: {selector}");
    Finding {
        policy: policy.id.clone(),
        rule: Some(number),
        code: MATCHES_NOTHING,
        message,
        selector: Some(selector),
    }
}

/// Says that the analysis was cut short. It is filed under the policy with the most rules, which is the likely cause.
fn incomplete<K: Key>(of: &Survey<'_, K>) -> Option<Finding> {
    let policy = of.book.written().max_by_key(|policy| policy.all_rules().count())?.id.clone();
    let message = format!(
        "no policy was checked for rules without effect: the policies distinguish more than {MOST_GROUPS} groups of pods \
         and addresses, so {} groups were left out; lint fewer files at a time, or put addresses into a network set",
        groups_left_out(of)
    );
    Some(Finding { policy, rule: None, code: "AnalysisIncomplete", message, selector: None })
}

fn answers_denied(policy: PolicyId) -> Finding {
    let message = "it has doNotTrack and lets packets pass whose answers no rule allows; write rules for them in the \
                   other direction, as {action: Allow, protocol: TCP, source: {ports: [80]}} for a server";
    Finding { policy, rule: None, code: "AnswersDenied", message: message.into(), selector: None }
}

fn tunnels_shut(pod: &str, policy: PolicyId) -> Finding {
    let message = format!(
        "{pod} is in ambient mode and takes TCP from other pods, but not on port {HBONE}, where their \
         connections arrive; allow that port, too"
    );
    Finding { policy, rule: None, code: "HbonePortShut", message, selector: None }
}

/// What is wrong if a pod uses a waypoint whose own pods do not get their tunnels through to it.
fn waypoint_shut_out<K: Key>(engine: &Engine<K>, pod: &Endpoint, family: Family) -> Option<Finding> {
    let gateway = engine.waypoint_of(pod)?;
    let namespace = gateway.namespace.as_ref()?;
    let in_family = |address: &&IpAddr| Family::of(**address) == family;
    let server = *pod.addresses.iter().find(in_family)?;
    let pods = engine.pods_in(namespace, &Selector::All).into_iter().map(|(_, pod)| pod);
    let of_waypoint =
        pods.filter(|pod| waypoint::gateway_of(&pod.labels, namespace).as_ref() == Some(&gateway));
    let shut_by = of_waypoint.flat_map(|pod| &pod.addresses).filter(in_family).find_map(|client| {
        let (port, client_port) = (HBONE, USUAL_CLIENT_PORT);
        let flow = Flow { client: *client, server, protocol: TCP, port, client_port };
        let told = engine.explain_side(&flow, Direction::Ingress);
        told.decisive.filter(|_| told.verdict == Verdict::Deny)
    })?;
    let message = format!(
        "connections of other pods come to {} from the waypoint {gateway}, which does not reach port {HBONE} there; allow \
         that port for its pods",
        pod.full_name()
    );
    Some(Finding { policy: shut_by.policy, rule: None, code: "HbonePortShut", message, selector: None })
}

/// The selectors of a rule, each alone.
pub(super) fn selectors(rule: &Rule) -> Vec<Remote> {
    let remotes = rule.own.iter().chain(rule.remotes.iter().flatten());
    let alone = remotes.filter(|remote| remote.selector.is_some()).map(|remote| Remote {
        selector: remote.selector.clone(),
        pods_only: remote.pods_only,
        ..Remote::default()
    });
    alone.collect()
}

/// The family that a rule is about, if it is about one only.
fn only_family(rule: &Rule) -> Option<Family> {
    let by_protocol = |traffic: &Traffic| {
        let mut all = ICMP.into_iter().zip(Family::ALL);
        all.find(|(icmp, _)| *icmp == traffic.protocol).map(|(_, family)| family)
    };
    let by_nets = |remote: &Remote| common(remote.nets.as_ref()?.iter().map(|net| Some(net.family())));
    let of_traffic = || common(rule.traffic.iter().flatten().map(by_protocol));
    let of_remotes = || common(rule.remotes.iter().flatten().map(by_nets));
    rule.family.or_else(of_traffic).or_else(of_remotes)
}

/// The family that all of these name.
fn common(mut families: impl Iterator<Item = Option<Family>>) -> Option<Family> {
    let first = families.next()??;
    families.all(|other| other == Some(first)).then_some(first)
}

/// Whether a rule allows everything beside others that only allow, which it leaves without effect.
fn allows_by_accident(rules: &[Rule], same: &[Rule]) -> bool {
    let [rule] = same else { return false };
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
    fn some_rules_are_about_one_family() {
        let to = |nets: &[&str]| Remote {
            nets: Some(nets.iter().filter_map(|net| net.parse().ok()).collect()),
            ..Remote::default()
        };
        let only = |remotes: Vec<Remote>| {
            only_family(&Rule { remotes: Some(remotes), ..Rule::new(0, Action::Allow) })
        };
        let (ipv4, ipv6) = (to(&["10.0.0.0/8"]), to(&["2001:db8::/32", "fd00::/8"]));
        assert_eq!(only(vec![ipv6.clone()]), Some(Family::Ipv6));
        assert_eq!(only(vec![ipv4, ipv6.clone()]), None);
        assert_eq!(only(vec![ipv6, Remote::default()]), None, "that is everybody");
        let ping = Traffic { protocol: 58, server: PortSet::default(), client: PortSet::default() };
        let ping = Rule { traffic: Some(vec![ping]), ..Rule::new(0, Action::Allow) };
        assert_eq!(only_family(&ping), Some(Family::Ipv6));
    }
}
