//! Generates random Calico objects, Services and ClusterNetworkPolicies. All objects would pass API server validation.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::json;
use tartan_model::Order;
use tartan_objects::calico::{
    CalicoPolicySpec, HostEndpointSpec, HostInterface, NetworkSetSpec, ProfileSpec, RuleAction, TierSpec,
};
use tartan_objects::cluster_policy::{
    ClusterPeer, ClusterPolicySpec, ClusterProtocol, ClusterRule, ClusterSubject, ClusterTier,
};
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_objects::policy::{Direction, PolicyPort, Ports};
use tartan_objects::service::{ServicePort, ServiceSpec};

use super::rules::{account_selector, calico_rule, namespace_selector, selector};
use super::spec::{cidr, selector as label_selector};
use super::{Dice, FAMILIES, LABELS, NAMESPACES, NODES, PORT_NAMES, PORTS, VALUES, labels, nodes, protocol};

/// Names of custom tiers. Their Tier objects are sometimes missing.
const TIERS: [&str; 2] = ["first", "second"];
pub(super) const SERVICES: [&str; 2] = ["front", "back"];
/// Name of the only profile that has a Profile object.
const PROFILE: &str = "own";
const DIRECTIONS: [Direction; 2] = [Direction::Ingress, Direction::Egress];
const MAX_POLICIES: u8 = 7;

pub(super) fn objects(dice: &mut Dice, has_hosts: bool) -> Vec<PolicyObject> {
    let mut objects = Vec::new();
    for name in TIERS {
        let spec = TierSpec {
            order: Order::from(dice.pick(&[1.0, 2000.0, 2_000_000.0])),
            default_action: dice.pick(&[RuleAction::Deny, RuleAction::Pass]),
        };
        if !dice.is_one_in(4) {
            objects.push(object(PolicyObjectKind::Tier, None, name, &BTreeMap::new(), &spec));
        }
    }
    objects.extend((0..dice.roll(5)).map(|number| network_set(dice, number)));
    objects.extend(SERVICES.map(|name| service(dice, name)));
    if has_hosts {
        objects.push(profile(dice));
        objects.extend(NODES.map(|node| host(dice, node)).into_iter().flatten());
    }
    objects.extend((0..dice.roll(MAX_POLICIES + 1)).map(|number| policy(dice, number)));
    objects
}

/// Builds an object by serializing and parsing it, which guarantees that the object is valid.
pub fn object(
    kind: PolicyObjectKind,
    namespace: Option<&str>,
    name: &str,
    labels: &BTreeMap<String, String>,
    spec: &impl Serialize,
) -> PolicyObject {
    let metadata = json!({"name": name, "namespace": namespace, "labels": labels});
    let object = json!({
        "apiVersion": kind.api_version(),
        "kind": kind.kind(),
        "metadata": metadata,
        "spec": spec,
    });
    PolicyObject::from_stored(kind, object.to_string().as_bytes()).unwrap()
}

/// Generates a network set. Its ranges may contain pods, nodes and unused addresses.
fn network_set(dice: &mut Dice, number: u8) -> PolicyObject {
    let range = |dice: &mut Dice| {
        let family = dice.pick(&FAMILIES);
        cidr(dice, family)
    };
    let spec = NetworkSetSpec { nets: dice.some(4, range), allowed_egress_domains: Vec::new() };
    let (labels, name) = (labels(dice), format!("set{number}"));
    if dice.roll(2) == 1 {
        object(PolicyObjectKind::GlobalNetworkSet, None, &name, &labels, &spec)
    } else {
        object(PolicyObjectKind::NetworkSet, Some(dice.pick(&NAMESPACES)), &name, &labels, &spec)
    }
}

fn service(dice: &mut Dice, name: &str) -> PolicyObject {
    let port = |dice: &mut Dice| {
        let number = dice.pick(&PORTS);
        let named = Ports::Named(dice.pick(&PORT_NAMES).to_owned());
        let target = if dice.is_one_in(3) { named } else { Ports::Range(number, number) };
        ServicePort { name: String::new(), protocol: protocol(dice), port: number, node_port: 0, target }
    };
    let selector = [(dice.pick(&LABELS).to_owned(), dice.pick(&VALUES).to_owned())].into();
    let mut ports: Vec<ServicePort> = (0..=dice.roll(2)).map(|_| port(dice)).collect();
    // A Service may list a port only once.
    let mut seen = BTreeSet::new();
    ports.retain(|port| seen.insert((port.protocol, port.port)));
    let spec = ServiceSpec { selector, ports, ..ServiceSpec::default() };
    let namespace = dice.pick(&NAMESPACES);
    object(PolicyObjectKind::Service, Some(namespace), name, &BTreeMap::new(), &spec)
}

fn profile(dice: &mut Dice) -> PolicyObject {
    let labels = labels(dice).into_iter();
    let labels = labels.map(|(key, value)| (key.try_into().unwrap(), value.try_into().unwrap()));
    let mut rules = |direction| {
        let mut rules = dice.some(3, |dice| calico_rule(dice, direction, true));
        // Profiles cannot use Pass, because no tier follows them.
        rules.retain(|rule| rule.action != RuleAction::Pass);
        rules
    };
    let (ingress, egress) = (rules(Direction::Ingress), rules(Direction::Egress));
    let spec = ProfileSpec { labels_to_apply: labels.collect(), ingress, egress };
    object(PolicyObjectKind::Profile, None, PROFILE, &BTreeMap::new(), &spec)
}

/// Generates a host endpoint for all interfaces of a node, or none.
fn host(dice: &mut Dice, node: &str) -> Option<PolicyObject> {
    let profile = dice.pick(&[None, Some("projectcalico-default-allow"), Some(PROFILE)]);
    let (_, addresses) = nodes().into_iter().find(|(name, _)| name.as_str() == node).unwrap();
    let spec = HostEndpointSpec {
        node: node.parse().unwrap(),
        interface_name: Some(HostInterface::Every),
        expected_ips: addresses,
        profiles: profile.iter().map(|name| name.parse().unwrap()).collect(),
        ports: Vec::new(),
    };
    let (labels, is_there) = (labels(dice), dice.roll(2) == 1);
    is_there.then(|| object(PolicyObjectKind::HostEndpoint, None, &format!("{node}-all"), &labels, &spec))
}

/// Generates a policy. Its name sorts before or after the Kubernetes policies' names, which breaks the tie if their
/// `order` is equal.
fn policy(dice: &mut Dice, number: u8) -> PolicyObject {
    let name = format!("{}{number}", dice.pick(&["a", "z"]));
    let is_staged = dice.is_one_in(10);
    let (kind, namespace) = match dice.roll(5) {
        0 => {
            let spec = cluster_policy(dice);
            return object(PolicyObjectKind::ClusterNetworkPolicy, None, &name, &BTreeMap::new(), &spec);
        }
        1 | 2 if is_staged => (PolicyObjectKind::StagedNetworkPolicy, Some(dice.pick(&NAMESPACES))),
        1 | 2 => (PolicyObjectKind::CalicoNetworkPolicy, Some(dice.pick(&NAMESPACES))),
        _ if is_staged => (PolicyObjectKind::StagedGlobalNetworkPolicy, None),
        _ => (PolicyObjectKind::GlobalNetworkPolicy, None),
    };
    object(kind, namespace, &name, &BTreeMap::new(), &calico_policy(dice, namespace.is_none()))
}

fn calico_policy(dice: &mut Dice, is_global: bool) -> CalicoPolicySpec {
    let tier = dice.pick(&[None, None, Some("kube-admin"), Some(TIERS[0]), Some(TIERS[1])]);
    let order = dice.pick(&[Order::from(0.5), Order::from(1000.0), Order::LAST]);
    let types = match dice.roll(4) {
        0 => vec![Direction::Ingress],
        1 => vec![Direction::Egress],
        _ => DIRECTIONS.to_vec(),
    };
    let [ingress, egress] =
        DIRECTIONS.map(|direction| dice.some(4, |dice| calico_rule(dice, direction, is_global)));
    let is_untracked = is_global && dice.is_one_in(12);
    CalicoPolicySpec {
        tier: tier.map(|tier| tier.parse().unwrap()),
        order,
        selector: (dice.roll(2) == 1).then(|| selector(dice)),
        service_account_selector: dice.is_one_in(8).then(|| account_selector(dice)),
        namespace_selector: (is_global && dice.is_one_in(4)).then(|| namespace_selector(dice)),
        types,
        ingress,
        egress,
        do_not_track: is_untracked,
        apply_on_forward: is_untracked || (is_global && dice.is_one_in(4)),
        ..CalicoPolicySpec::default()
    }
}

fn cluster_policy(dice: &mut Dice) -> ClusterPolicySpec {
    let [ingress, egress] = DIRECTIONS.map(|direction| dice.some(4, |dice| cluster_rule(dice, direction)));
    ClusterPolicySpec {
        tier: dice.pick(&[ClusterTier::Admin, ClusterTier::Baseline]),
        priority: dice.pick(&[0, 10, 1000]),
        subject: subject(dice),
        ingress,
        egress,
    }
}

fn subject(dice: &mut Dice) -> ClusterSubject {
    if dice.roll(2) == 1 {
        ClusterSubject::Namespaces(label_selector(dice))
    } else {
        ClusterSubject::Pods { namespaces: label_selector(dice), pods: label_selector(dice) }
    }
}

/// Generates a ClusterNetworkPolicy rule. It uses named ports only if all its peers are pods.
fn cluster_rule(dice: &mut Dice, direction: Direction) -> ClusterRule {
    let has_networks = direction == Direction::Egress && dice.roll(2) == 1;
    let peer = |dice: &mut Dice| match dice.roll(20) {
        19 => ClusterPeer::Unknown,
        roll if has_networks && roll % 2 == 0 => {
            let family = dice.pick(&FAMILIES);
            ClusterPeer::Networks(vec![cidr(dice, family)])
        }
        _ => ClusterPeer::Subject(subject(dice)),
    };
    let rule_protocol = |dice: &mut Dice| match dice.roll(20) {
        19 => ClusterProtocol::Unknown,
        roll if !has_networks && roll % 2 == 0 => ClusterProtocol::Named(dice.pick(&PORT_NAMES).to_owned()),
        _ => {
            let ports = Ports::Range(dice.pick(&[1, 80]), dice.pick(&[80, 81]));
            ClusterProtocol::Port(PolicyPort { protocol: protocol(dice), ports })
        }
    };
    ClusterRule {
        name: String::new(),
        action: dice.pick(&[RuleAction::Allow, RuleAction::Deny, RuleAction::Pass]),
        peers: (0..=dice.roll(2)).map(|_| peer(dice)).collect(),
        protocols: dice.some(3, rule_protocol),
    }
}
