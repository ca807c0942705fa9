//! Translates Kubernetes' NetworkPolicy to the internal form (Kubernetes API reference, NetworkPolicySpec).

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Name, Order};
use tartan_objects::label::{LabelSelector, Operator, Requirement};
use tartan_objects::policy::{Direction as Type, Peer, PolicyPort, PolicySpec, Ports as WrittenPorts};

use crate::Selector;
use crate::form::{Action, PeerMatch, Policy, PolicyId, PortSet, Ports, Rule, Stage, Tier, Traffic};
use crate::labels::{NAMESPACE, NAMESPACE_PREFIX, own_label};

/// The `order` of Kubernetes NetworkPolicies, which places them among the other policies in their tier.
const ORDER: f64 = 1000.0;

/// Translates a NetworkPolicy in `namespace` to the internal form.
pub(crate) fn policy(id: PolicyId, namespace: &Name, spec: &PolicySpec, tier: Tier) -> Policy {
    let rules = |direction, rules: Vec<Rule>| spec.policy_types.contains(&direction).then_some(rules);
    let ingress = spec.ingress.iter().enumerate();
    let ingress = ingress.map(|(at, rule)| allow(namespace, at, &rule.from.0, &rule.ports.0));
    let egress = spec.egress.iter().enumerate();
    let egress = egress.map(|(at, rule)| allow(namespace, at, &rule.to.0, &rule.ports.0));
    Policy {
        id,
        tier,
        order: Order::from(ORDER),
        stored_name: None,
        targets: Vec::new(),
        selector: within(namespace, pods(&spec.pod_selector)),
        stages: BTreeSet::from([Stage::Local]),
        ingress: rules(Type::Ingress, ingress.collect()),
        egress: rules(Type::Egress, egress.collect()),
    }
}

fn allow(namespace: &Name, number: usize, peers: &[Peer], ports: &[PolicyPort]) -> Rule {
    let has_named_ports = ports.iter().any(|port| matches!(port.ports, WrittenPorts::Named(_)));
    let remotes = match peers {
        [] if !has_named_ports => None,
        // Only pods can match a named port in a NetworkPolicy.
        [] => Some(vec![PeerMatch { pods_only: true, ..PeerMatch::default() }]),
        _ => Some(peers.iter().map(|peer| remote(namespace, peer)).collect()),
    };
    Rule {
        traffic: (!ports.is_empty()).then(|| ports.iter().map(traffic).collect()),
        peers: remotes,
        ..Rule::new(number, Action::Allow)
    }
}

/// Translates one entry of a rule's `ports` list.
pub(crate) fn traffic(port: &PolicyPort) -> Traffic {
    let server = PortSet { any_of: Some(vec![ports(&port.ports)]), none_of: Vec::new() };
    Traffic { protocol: port.protocol.number(), server, client: PortSet::default() }
}

/// Converts an API port specification to the internal form.
pub(crate) fn ports(ports: &WrittenPorts) -> Ports {
    match ports {
        WrittenPorts::All => Ports::ALL,
        WrittenPorts::Range(first, last) => Ports::Range(*first, *last),
        WrittenPorts::Named(name) => Ports::Named(name.clone()),
    }
}

fn remote(namespace: &Name, peer: &Peer) -> PeerMatch {
    match peer {
        Peer::Block(block) => PeerMatch {
            nets: Some(vec![block.cidr]),
            not_nets: block.except.clone(),
            pods_only: true,
            ..PeerMatch::default()
        },
        Peer::Pods { namespaces, pods: pod_selector } => {
            let pod_selector = pod_selector.as_ref().map_or(Selector::All, pods);
            pods_with(match namespaces {
                None => within(namespace, pod_selector),
                Some(namespaces) => of_namespaces(namespaces).and(pod_selector),
            })
        }
    }
}

/// Returns a peer condition that matches the pods that `selector` selects.
pub(crate) fn pods_with(selector: Selector) -> PeerMatch {
    PeerMatch { selector: Some(selector), pods_only: true, ..PeerMatch::default() }
}

/// Returns a selector for every pod.
pub(crate) fn any_pod() -> Selector {
    Selector::Has(NAMESPACE.into())
}

/// Restricts a selector to one namespace.
pub(crate) fn within(namespace: &Name, selector: Selector) -> Selector {
    Selector::Is(NAMESPACE.into(), namespace.to_string()).and(selector)
}

/// Translates a namespace selector: it matches the pods whose namespace has these labels.
pub(crate) fn of_namespaces(written: &LabelSelector) -> Selector {
    selector(written, |label| format!("{NAMESPACE_PREFIX}{label}"))
}

/// Translates a pod selector: it matches the pods that have these labels themselves.
pub(crate) fn pods(written: &LabelSelector) -> Selector {
    selector(written, |label| own_label(label).into_owned())
}

/// Restricts `among` to the pods that have all these labels, as a Service's selector does.
pub(crate) fn with_labels(labels: &BTreeMap<String, String>, among: Selector) -> Selector {
    let is = labels.iter().map(|(label, value)| Selector::Is(own_label(label).into_owned(), value.clone()));
    is.fold(among, Selector::and)
}

/// Translates a label selector. `internal_key` maps each label key to the key that the engine uses for it.
fn selector(written: &LabelSelector, internal_key: impl Fn(&str) -> String) -> Selector {
    let is = written
        .match_labels
        .iter()
        .map(|(label, value)| Selector::Is(internal_key(label.as_str()), value.as_str().to_owned()));
    let expressions =
        written.match_expressions.iter().map(|it| expression(internal_key(it.key.as_str()), it));
    is.chain(expressions).fold(Selector::All, Selector::and)
}

fn expression(label: String, requirement: &Requirement) -> Selector {
    let values =
        || -> BTreeSet<String> { requirement.values.iter().map(|value| value.as_str().to_owned()).collect() };
    match requirement.operator {
        Operator::In => Selector::In(label, values()),
        Operator::NotIn => Selector::NotIn(label, values()),
        Operator::Exists => Selector::Has(label),
        Operator::DoesNotExist => Selector::Not(Box::new(Selector::Has(label))),
    }
}
