//! Reference evaluation of ClusterNetworkPolicy rules.

use std::net::IpAddr;

use tartan_objects::calico::RuleAction;
use tartan_objects::cluster_policy::{ClusterPeer, ClusterProtocol, ClusterRule, ClusterSubject};
use tartan_objects::policy::Ports;

use super::{Cluster, Flow, NamedPort, Pod, protocol_number, selects};

impl Cluster {
    /// Returns true if a policy's subject, or a rule's peer, selects the pod.
    pub(super) fn is_subject(&self, subject: &ClusterSubject, pod: &Pod) -> bool {
        let namespace = self.labels_of(&pod.name.namespace);
        match subject {
            ClusterSubject::Namespaces(namespaces) => selects(namespaces, &namespace),
            ClusterSubject::Pods { namespaces, pods } => {
                selects(namespaces, &namespace) && selects(pods, &pod.labels)
            }
        }
    }
}

/// Returns the action of the first rule that matches the flow. A rule with an unknown peer or protocol fails closed:
/// with `Accept` it matches nothing, and with any other action it denies all traffic.
pub(super) fn decision(
    cluster: &Cluster,
    flow: &Flow,
    rules: &[ClusterRule],
    other: IpAddr,
) -> Option<RuleAction> {
    let is_peer = |peer: &ClusterPeer| match peer {
        ClusterPeer::Subject(subject) => {
            cluster.pod_at(other).is_some_and(|pod| cluster.is_subject(subject, pod))
        }
        ClusterPeer::Networks(networks) => networks.iter().any(|network| network.contains(other)),
        ClusterPeer::Names(patterns) => cluster.has_looked_up(flow, patterns),
        // The reference models no Kubernetes nodes.
        ClusterPeer::Nodes(_) | ClusterPeer::Unknown => false,
    };
    let matches_protocol = |protocol: &ClusterProtocol| match protocol {
        ClusterProtocol::Port(port) => {
            let is_port = match port.ports {
                Ports::All => true,
                Ports::Range(first, last) => (first..=last).contains(&flow.port),
                Ports::Named(_) => false,
            };
            protocol_number(port.protocol) == flow.protocol && is_port
        }
        ClusterProtocol::Named(name) => cluster.pod_at(flow.to).is_some_and(|pod| {
            let is_it = |port: &NamedPort| port.name == *name && port.number == flow.port;
            pod.ports.iter().any(|port| is_it(port) && protocol_number(port.protocol) == flow.protocol)
        }),
        ClusterProtocol::Unknown => false,
    };
    rules.iter().find_map(|rule| {
        let ClusterRule { action, peers, protocols, .. } = rule;
        if peers.contains(&ClusterPeer::Unknown)
            || rule.has_names() && *action != RuleAction::Allow
            || protocols.contains(&ClusterProtocol::Unknown)
        {
            return (*action != RuleAction::Allow).then_some(RuleAction::Deny);
        }
        let matches =
            peers.iter().any(is_peer) && (protocols.is_empty() || protocols.iter().any(matches_protocol));
        matches.then_some(*action)
    })
}
