//! Translates Kubernetes' ClusterNetworkPolicy to the internal form. Such a policy applies only to pods, and traffic
//! that none of its rules match continues to the next policy.

use std::collections::BTreeSet;

use tartan_model::Order;
use tartan_objects::calico::RuleAction;
use tartan_objects::cluster_policy::{
    ClusterPeer, ClusterPolicySpec, ClusterProtocol, ClusterRule, ClusterSubject, ClusterTier,
};

use crate::Selector;
use crate::form::{Action, PeerMatch, Policy, PolicyId, PortSet, Ports, Rule, Stage, Tier, Traffic};
use crate::kubernetes::{of_namespaces, pods, pods_with, traffic};
use crate::labels::{BACKENDS, NAMESPACE, NODES};
use crate::names;
use crate::ports::WITH_PORTS;
use crate::ranges::AddressRanges;

/// Returns the name of the policy's tier.
pub(crate) fn tier_of(spec: &ClusterPolicySpec) -> &'static str {
    match spec.tier {
        ClusterTier::Admin => Tier::ADMIN,
        ClusterTier::Baseline => Tier::BASELINE,
    }
}

/// Translates a policy to the internal form.
pub(crate) fn policy(id: PolicyId, spec: &ClusterPolicySpec, tier: Tier) -> Policy {
    let rules = |rules: &[ClusterRule]| {
        let rules = rules.iter().enumerate().map(|(number, written)| rule(number, written));
        Some(rules.collect()).filter(|rules: &Vec<Rule>| !rules.is_empty())
    };
    Policy {
        id,
        tier,
        order: Order::from(f64::from(spec.priority)),
        stored_name: None,
        targets: Vec::new(),
        // Requiring a namespace excludes host endpoints.
        selector: Selector::Has(NAMESPACE.into()).and(subject(&spec.subject)),
        stages: BTreeSet::from([Stage::Local]),
        ingress: rules(&spec.ingress),
        egress: rules(&spec.egress),
    }
}

/// Returns the number of rules that fail closed because they have unsupported fields.
pub(crate) fn count_unsupported_rules(spec: &ClusterPolicySpec) -> usize {
    spec.ingress.iter().chain(&spec.egress).filter(|rule| !is_supported(rule)).count()
}

/// Returns false if a peer or protocol has no known field, which means that it comes from a newer API version. The
/// API's documentation requires such rules to fail closed.
fn is_supported(rule: &ClusterRule) -> bool {
    !rule.peers.is_empty()
        && !rule.peers.contains(&ClusterPeer::Unknown)
        && (rule.action == RuleAction::Allow || !rule.has_names())
        && !rule.protocols.contains(&ClusterProtocol::Unknown)
}

fn rule(number: usize, written: &ClusterRule) -> Rule {
    match (is_supported(written), written.action) {
        (true, _) => Rule {
            traffic: (!written.protocols.is_empty())
                .then(|| written.protocols.iter().flat_map(of_protocol).collect()),
            peers: Some(written.peers.iter().filter_map(remote).collect()),
            ..Rule::new(number, written.action.into())
        },
        (false, RuleAction::Allow) => Rule { peers: Some(Vec::new()), ..Rule::new(number, Action::Allow) },
        (false, _) => Rule::new(number, Action::Deny),
    }
}

fn of_protocol(protocol: &ClusterProtocol) -> Vec<Traffic> {
    match protocol {
        ClusterProtocol::Port(port) => vec![traffic(port)],
        ClusterProtocol::Named(name) => {
            let server = PortSet { any_of: Some(vec![Ports::Named(name.clone())]), none_of: Vec::new() };
            let of = |protocol| Traffic { protocol, server: server.clone(), client: PortSet::default() };
            WITH_PORTS.map(of).into()
        }
        ClusterProtocol::Unknown => Vec::new(),
    }
}

fn remote(peer: &ClusterPeer) -> Option<PeerMatch> {
    match peer {
        ClusterPeer::Subject(pods) => Some(pods_with(subject(pods))),
        ClusterPeer::Networks(nets) => {
            Some(PeerMatch { nets: Some(nets.clone()), pods_only: true, ..PeerMatch::default() })
        }
        ClusterPeer::Nodes(labels) => {
            let selector = Selector::Is(BACKENDS.into(), NODES.into()).and(pods(labels));
            Some(PeerMatch { selector: Some(selector), ..PeerMatch::default() })
        }
        ClusterPeer::Names(patterns) => Some(names::peer(patterns, &AddressRanges::everything())),
        ClusterPeer::Unknown => None,
    }
}

fn subject(subject: &ClusterSubject) -> Selector {
    match subject {
        ClusterSubject::Namespaces(namespaces) => of_namespaces(namespaces),
        ClusterSubject::Pods { namespaces, pods: pod_selector } => {
            of_namespaces(namespaces).and(pods(pod_selector))
        }
    }
}
