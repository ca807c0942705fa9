//! Explains why a rule does not match a connection.

use std::collections::BTreeSet;
use std::fmt;

use tartan_model::{Cidr, Direction, DomainName, Family, ProtocolNumber};

use crate::engine::{Engine, Key};
use crate::explain::{Flow, Step};
use crate::form::{Action, PeerMatch, PortSet, Ports, Rule, Traffic};
use crate::occupant::Occupant;
use crate::rule_matcher::RuleMatcher;
use crate::selector_words::{conjuncts, describe, describe_nodes_or_backends, label_name, with_value};
use crate::{Labels, Selector};

/// Maximum number of alternatives that a message lists.
const MAX_LISTED: usize = 4;

/// A condition of a rule, and what the connection has instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mismatch {
    /// The alternatives, of which one would have to hold.
    wanted: Vec<String>,
    found: String,
    /// How many of the rule's earlier conditions hold.
    progress: u8,
    /// The rank among mismatches. A rule with a higher value is closer to allowing the connection.
    pub closeness: u8,
}

impl<K: Key> Engine<K> {
    /// Returns why the rule of a step does not match. Returns `None` if it does, or if it is not one of the user's rules.
    pub fn mismatch(&self, flow: &Flow, step: &Step, names: &[DomainName]) -> Option<Mismatch> {
        let policy = self.enforced_policies().find(|policy| policy.id == step.policy)?;
        let matcher =
            RuleMatcher { names, ..self.matchers(flow, step.direction).into_iter().flatten().next()? };
        let rules = policy.rules(step.direction)?.iter().filter(|rule| Some(rule.number) == step.rule);
        // One written rule may have expanded into several. The one that comes closest explains most.
        let ranked =
            |rule| Some(Mismatch { closeness: closeness(&matcher, rule), ..Mismatch::of(&matcher, rule)? });
        let all: Option<Vec<Mismatch>> = rules.map(ranked).collect();
        all?.into_iter().rev().max_by_key(|mismatch| mismatch.progress)
    }
}

impl Mismatch {
    fn of<K: Key>(matcher: &RuleMatcher<'_, K>, rule: &Rule) -> Option<Mismatch> {
        let RuleMatcher { flow, own, other, direction, .. } = matcher;
        let single = |wanted: String, found: String, progress| {
            Some(Mismatch { wanted: vec![wanted], found, progress, closeness: 0 })
        };
        let family = Family::of(flow.client);
        if matcher.matches_connection(rule) {
            return None;
        }
        if let Some(wanted) = rule.family.filter(|wanted| *wanted != family) {
            return single(wanted.to_string(), format!("this is {family}"), 0);
        }
        if let Some(wanted) = rule.own.as_ref().filter(|wanted| !own.matches(wanted)) {
            let end = if *direction == Direction::Ingress { "server" } else { "client" };
            let mismatch = Mismatch::of_end(own, std::slice::from_ref(wanted));
            return single(format!("a {end} with {}", listed(&mismatch.wanted)), mismatch.found, 1);
        }
        if let Some(peers) =
            rule.peers.as_ref().filter(|peers| !peers.iter().any(|peer| matcher.matches_peer(peer)))
        {
            if rule.names().next().is_some() {
                return Some(Mismatch::of_names(matcher, rule));
            }
            return Some(Mismatch::of_end(other, peers));
        }
        let protocol = ProtocolNumber(flow.protocol);
        let found = match protocol.has_ports() {
            true if matcher.restricts_client_port(rule) => {
                format!("this is {protocol} port {} from port {}", flow.port, flow.client_port)
            }
            true => format!("this is {protocol} port {}", flow.port),
            false => format!("this is {protocol}"),
        };
        if rule.not_protocol == Some(flow.protocol) {
            return single(format!("any protocol but {protocol}"), found, 3);
        }
        Some(Mismatch {
            wanted: rule.traffic.iter().flatten().map(traffic).collect(),
            found,
            progress: 3,
            closeness: 0,
        })
    }

    /// Describes why a server matches none of a rule's names.
    fn of_names<K>(RuleMatcher { names, other, .. }: &RuleMatcher<'_, K>, rule: &Rule) -> Mismatch {
        let wanted =
            rule.names().flat_map(|it| it.patterns()).map(|pattern| format!("name {pattern}")).collect();
        let found = match names.first() {
            Some(_) if rule.names().any(|it| it.has_name(names)) => {
                format!("the rule excludes {}", other.address)
            }
            Some(name) => format!("this is {name}"),
            None if other.pod.is_some() => "names do not match pods".into(),
            None => "the pod has no valid lookup of this address".into(),
        };
        Mismatch { wanted, found, progress: 2, closeness: 0 }
    }

    /// Describes why one end of the connection matches none of the alternatives.
    fn of_end(end: &Occupant<'_>, alternatives: &[PeerMatch]) -> Mismatch {
        let (mut wanted, mut facts) = (Vec::new(), BTreeSet::new());
        for alternative in alternatives {
            let (condition, labels) = unmet_condition(end, alternative);
            wanted.push(condition);
            facts.extend(match (&end.pod, labels) {
                (Some((_, own)), Some(labels)) => labels.into_iter().map(|label| fact(own, label)).collect(),
                (Some(_), None) => vec![format!("address {}", end.address)],
                (None, _) => Vec::new(),
            });
        }
        let facts = Vec::from_iter(facts).join(", ");
        let may_select_pods = |selector: &Selector| describe_nodes_or_backends(selector).is_none();
        let found = match &end.pod {
            Some((pod, _)) if facts.is_empty() => format!("this is pod {}", pod.full_name()),
            Some((pod, _)) => format!("pod {} has {facts}", pod.full_name().trim_start_matches("default/")),
            None if !alternatives.iter().filter_map(|it| it.selector.as_ref()).all(may_select_pods) => {
                format!("this is {}", end.address)
            }
            None => format!("this is {}, which is not a pod", end.address),
        };
        Mismatch { wanted, found, progress: 2, closeness: 0 }
    }
}

/// Rates a rule that does not match. The right peer counts most, then the right port, then a similar peer.
fn closeness<K: Key>(matcher: &RuleMatcher<'_, K>, rule: &Rule) -> u8 {
    if matches!(rule.action, Action::Deny | Action::Log) {
        return 0;
    }
    let rate_peer = |peer: &PeerMatch| match (&matcher.other.pod, &peer.selector) {
        _ if matcher.matches_peer(peer) => 6,
        (Some((_, own)), Some(selector)) => {
            let tested = unmet_condition(&matcher.other, peer).1.unwrap_or_else(|| selector.labels());
            let has_one_wrong_value =
                tested.len() == 1 && tested.iter().all(|label| own.label(label).is_some());
            1 + u8::from(has_one_wrong_value)
        }
        (None, _) if peer.names.iter().next().is_some() => 1 + u8::from(!matcher.names.is_empty()),
        (None, None) => 1,
        _ => 0,
    };
    let of_peer = rule.peers.iter().flatten().map(rate_peer).max().unwrap_or(1);
    let has_port = matcher.matches_connection(&Rule { peers: None, ..rule.clone() });
    // A rule for another kind of peer is not close, whatever its ports.
    1 + of_peer + if has_port && of_peer > 0 { 3 } else { 0 }
}

/// Returns the condition that an end does not meet, and the labels that it tests unless it tests the address.
fn unmet_condition<'a>(end: &Occupant<'_>, wanted: &'a PeerMatch) -> (String, Option<BTreeSet<&'a str>>) {
    let holds = |selector: &Selector| {
        end.matches(&PeerMatch {
            selector: Some(selector.clone()),
            pods_only: wanted.pods_only,
            ..PeerMatch::default()
        })
    };
    let nets = |nets: &[Cidr]| listed(&nets.iter().map(ToString::to_string).collect::<Vec<_>>());
    if let Some(selector) = wanted.selector.as_ref().filter(|selector| !holds(selector)) {
        // A pod's labels do not explain why it is not a node or a Service's backend.
        if let Some(condition) = describe_nodes_or_backends(selector) {
            return (condition, Some(BTreeSet::new()));
        }
        let mut unmet = conjuncts(selector);
        unmet.retain(|part| !holds(part));
        let labels = unmet.iter().flat_map(|part| part.labels()).collect();
        let unmet = if unmet.is_empty() { vec![selector] } else { unmet };
        return (unmet.into_iter().map(describe).collect::<Vec<_>>().join(", "), Some(labels));
    }
    if let Some(selector) = wanted.not_selector.as_ref().filter(|selector| holds(selector)) {
        return (format!("not ({})", describe(selector)), Some(selector.labels()));
    }
    match wanted.nets.as_ref().filter(|nets| !nets.iter().any(|net| net.contains(end.address))) {
        Some(allowed) => (format!("an address in {}", nets(allowed)), None),
        None => (format!("an address outside {}", nets(&wanted.not_nets)), None),
    }
}

/// Describes the value that an endpoint has for a label.
fn fact(labels: &impl Labels, label: &str) -> String {
    match labels.label(label) {
        Some(value) => with_value(label, value),
        None if label_name(label).contains(' ') => format!("no {}", label_name(label)),
        None => format!("no label {}", label_name(label)),
    }
}

fn traffic(Traffic { protocol, server, client }: &Traffic) -> String {
    let protocol = ProtocolNumber(*protocol);
    let port = |ports: &Ports| match ports {
        Ports::Named(name) => name.clone(),
        // For ICMP, the high byte is the type.
        Ports::Range(first, _) if !protocol.has_ports() => (first >> 8).to_string(),
        Ports::Range(first, last) if first == last => first.to_string(),
        Ports::Range(first, last) => format!("{first}-{last}"),
    };
    let list = |ports: &[Ports]| listed(&ports.iter().map(port).collect::<Vec<_>>());
    let mut text = protocol.to_string();
    let noun = if protocol.has_ports() { "port" } else { "type" };
    for (PortSet { any_of, none_of }, noun) in [(server, noun), (client, "from port")] {
        let any_of = any_of.as_deref().filter(|ports| *ports != [Ports::ALL]);
        text.extend(any_of.map(|ports| format!(" {noun} {}", list(ports))));
        text.extend((!none_of.is_empty()).then(|| format!(" except {noun} {}", list(none_of))));
    }
    text
}

fn listed(alternatives: &[String]) -> String {
    let shown = alternatives.get(..MAX_LISTED).unwrap_or(alternatives).join(" or ");
    match alternatives.len().saturating_sub(MAX_LISTED) {
        0 if shown.is_empty() => "an entry of an empty list".into(),
        0 => shown,
        more => format!("{shown} or {more} more"),
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "wants {}; {}", listed(&self.wanted), self.found)
    }
}
