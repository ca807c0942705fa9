//! ClusterNetworkPolicy of `policy.networking.k8s.io/v1alpha2`: Kubernetes' cluster-wide network policy.
//!
//! The API server drops keys that are not in the installed CRD. An empty peer or protocol was therefore written for a
//! newer CRD, and is parsed as `Unknown`. A rule that contains one fails closed, as the API specification requires.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, DomainPattern};
use thiserror::Error;

use crate::calico::{Checked, Mistake, Resource, RuleAction, kind, nets};
use crate::label::LabelSelector;
use crate::meta::nullable;
use crate::policy::{PolicyPort, Ports, Protocol};
use crate::written::unless_empty;

/// Maximum value of `priority`.
pub(crate) const MAX_PRIORITY: u16 = 1000;
/// The error message for an invalid or unsupported peer.
const PEERS: &str = "a peer must have exactly one of namespaces, pods or (in egress rules) networks, nodes or \
     domainNames; write names as api.example.com or *.example.com";
const NAMES_ONLY_ACCEPT: &str = "domainNames is allowed only in rules that accept traffic";
const PROTOCOLS: &str = "protocols must not be empty, a protocol must be one of tcp, udp or sctp with a destinationPort, or destinationNamedPort, and a range must not \
     start after its end";
const NO_PEERS: &str = "a rule needs at least one peer; to match all pods, write {namespaces: {}}";

kind!(ClusterNetworkPolicyKind { ClusterNetworkPolicy });

pub type ClusterNetworkPolicy = Resource<ClusterNetworkPolicyKind, ClusterPolicySpec, ClusterPolicyVersion>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterPolicyVersion {
    #[serde(rename = "policy.networking.k8s.io/v1alpha2")]
    V1alpha2,
}

/// The reason why a ClusterNetworkPolicy is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ClusterPolicyError {
    #[error("priority {0} is out of range: write 0 to {MAX_PRIORITY}")]
    Priority(u16),
    #[error("a subject must have either namespaces or pods")]
    Subject,
}

/// The `spec` of a ClusterNetworkPolicy. The first rule that matches a connection decides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "WrittenSpec", into = "WrittenSpec")]
pub struct ClusterPolicySpec {
    /// Whether the policy is evaluated before or after namespaced NetworkPolicies.
    pub tier: ClusterTier,
    /// The evaluation order within the tier, from 0 (first) to 1000.
    pub priority: u16,
    /// The pods that the policy applies to.
    pub subject: ClusterSubject,
    /// Rules for connections to the selected pods.
    pub ingress: Vec<ClusterRule>,
    /// Rules for connections that the selected pods open.
    pub egress: Vec<ClusterRule>,
}

/// The stage at which a ClusterNetworkPolicy is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ClusterTier {
    /// Evaluated before namespaced NetworkPolicies.
    Admin,
    /// Evaluated only for pods that no NetworkPolicy isolates.
    Baseline,
}

/// A selection of pods. It never includes pods that use the host network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "WrittenSubject", into = "WrittenSubject")]
pub enum ClusterSubject {
    /// All pods in the selected namespaces.
    Namespaces(LabelSelector),
    /// The selected pods in the selected namespaces.
    Pods { namespaces: LabelSelector, pods: LabelSelector },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterRule {
    /// The rule's name, which may be empty.
    pub name: String,
    /// The action for matching connections: `Allow` (written `Accept`), `Deny` or `Pass`.
    pub action: RuleAction,
    /// The other end of the connection must match one of these peers.
    pub peers: Vec<ClusterPeer>,
    /// The protocols and destination ports. An empty list matches all.
    pub protocols: Vec<ClusterProtocol>,
}

/// The other end of a connection that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterPeer {
    /// Pods that are selected by labels.
    Subject(ClusterSubject),
    /// Address ranges, which also match pods' addresses. Only valid in egress rules.
    Networks(Vec<Cidr>),
    /// All addresses of the nodes with these labels. Only valid in egress rules.
    Nodes(LabelSelector),
    /// The servers that the client has looked up by one of these names. Only valid in egress rules that allow.
    Names(Vec<DomainPattern>),
    /// A kind of peer that this release does not support.
    Unknown,
}

/// The protocol and destination port that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterProtocol {
    Port(PolicyPort),
    /// A named port of the destination pod, with any protocol.
    Named(String),
    /// A kind of protocol match that this release does not support.
    Unknown,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenSpec {
    tier: ClusterTier,
    priority: u16,
    subject: ClusterSubject,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    ingress: Vec<WrittenIngress>,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    egress: Vec<WrittenEgress>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenIngress {
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    name: String,
    action: WrittenAction,
    from: Vec<WrittenPeer>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    protocols: Option<Vec<WrittenProtocol>>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenEgress {
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    name: String,
    action: WrittenAction,
    to: Vec<WrittenPeer>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    protocols: Option<Vec<WrittenProtocol>>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum WrittenAction {
    Accept,
    Deny,
    Pass,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct WrittenSubject {
    #[serde(skip_serializing_if = "Option::is_none")]
    namespaces: Option<LabelSelector>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pods: Option<WrittenPods>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct WrittenPods {
    #[serde(deserialize_with = "nullable")]
    pub(crate) namespace_selector: LabelSelector,
    #[serde(deserialize_with = "nullable")]
    pub(crate) pod_selector: LabelSelector,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct WrittenPeer {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) namespaces: Option<LabelSelector>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) pods: Option<WrittenPods>,
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub(crate) networks: Vec<Cidr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) nodes: Option<LabelSelector>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub(crate) domain_names: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct WrittenProtocol {
    #[serde(skip_serializing_if = "Option::is_none")]
    tcp: Option<WrittenPorts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    udp: Option<WrittenPorts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sctp: Option<WrittenPorts>,
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    destination_named_port: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct WrittenPorts {
    #[serde(skip_serializing_if = "Option::is_none")]
    destination_port: Option<WrittenPort>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct WrittenPort {
    #[serde(skip_serializing_if = "Option::is_none")]
    number: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    range: Option<WrittenRange>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenRange {
    start: u16,
    end: u16,
}

impl TryFrom<WrittenSpec> for ClusterPolicySpec {
    type Error = ClusterPolicyError;
    fn try_from(written: WrittenSpec) -> Result<Self, ClusterPolicyError> {
        let WrittenSpec { tier, priority, subject, ingress, egress } = written;
        if priority > MAX_PRIORITY {
            return Err(ClusterPolicyError::Priority(priority));
        }
        let ingress = ingress.into_iter().map(|WrittenIngress { name, action, from, protocols }| {
            rule(name, action, from.into_iter().map(ClusterPeer::client).collect(), protocols)
        });
        let egress = egress.into_iter().map(|WrittenEgress { name, action, to, protocols }| {
            rule(name, action, to.into_iter().map(ClusterPeer::from).collect(), protocols)
        });
        let (ingress, egress) = (ingress.collect(), egress.collect());
        Ok(ClusterPolicySpec { tier, priority, subject, ingress, egress })
    }
}

fn rule(
    name: String,
    action: WrittenAction,
    peers: Vec<ClusterPeer>,
    protocols: Option<Vec<WrittenProtocol>>,
) -> ClusterRule {
    let action = match action {
        WrittenAction::Accept => RuleAction::Allow,
        WrittenAction::Deny => RuleAction::Deny,
        WrittenAction::Pass => RuleAction::Pass,
    };
    ClusterRule { name, action, peers, protocols: ClusterProtocol::read_all(action, protocols) }
}

impl From<ClusterPolicySpec> for WrittenSpec {
    fn from(spec: ClusterPolicySpec) -> WrittenSpec {
        let ClusterPolicySpec { tier, priority, subject, ingress, egress } = spec;
        let ingress = ingress.into_iter().map(|rule| {
            let (name, action, from, protocols) = parts(rule);
            WrittenIngress { name, action, from, protocols }
        });
        let egress = egress.into_iter().map(|rule| {
            let (name, action, to, protocols) = parts(rule);
            WrittenEgress { name, action, to, protocols }
        });
        let (ingress, egress) = (ingress.collect(), egress.collect());
        WrittenSpec { tier, priority, subject, ingress, egress }
    }
}

fn parts(rule: ClusterRule) -> (String, WrittenAction, Vec<WrittenPeer>, Option<Vec<WrittenProtocol>>) {
    let ClusterRule { name, action, peers, protocols } = rule;
    let action = match action {
        RuleAction::Allow => WrittenAction::Accept,
        RuleAction::Pass => WrittenAction::Pass,
        RuleAction::Deny | RuleAction::Log => WrittenAction::Deny,
    };
    let peers = peers.into_iter().map(WrittenPeer::from).collect();
    (name, action, peers, ClusterProtocol::write_all(protocols))
}

impl TryFrom<WrittenSubject> for ClusterSubject {
    type Error = ClusterPolicyError;
    fn try_from(written: WrittenSubject) -> Result<Self, ClusterPolicyError> {
        match (written.namespaces, written.pods) {
            (Some(namespaces), None) => Ok(ClusterSubject::Namespaces(namespaces)),
            (None, Some(WrittenPods { namespace_selector, pod_selector })) => {
                Ok(ClusterSubject::Pods { namespaces: namespace_selector, pods: pod_selector })
            }
            _ => Err(ClusterPolicyError::Subject),
        }
    }
}

impl From<ClusterSubject> for WrittenSubject {
    fn from(subject: ClusterSubject) -> WrittenSubject {
        match subject {
            ClusterSubject::Namespaces(namespaces) => {
                WrittenSubject { namespaces: Some(namespaces), pods: None }
            }
            ClusterSubject::Pods { namespaces, pods } => {
                let pods = WrittenPods { namespace_selector: namespaces, pod_selector: pods };
                WrittenSubject { namespaces: None, pods: Some(pods) }
            }
        }
    }
}

impl From<WrittenPeer> for ClusterPeer {
    fn from(written: WrittenPeer) -> ClusterPeer {
        let WrittenPeer { namespaces, pods, networks, nodes, domain_names } = written;
        let names_pods = namespaces.is_some() || pods.is_some();
        match (ClusterSubject::try_from(WrittenSubject { namespaces, pods }), nodes) {
            (_, None) if !domain_names.is_empty() && !names_pods && networks.is_empty() => {
                // The API allows `*` only as the first label.
                let parse = |name: &String| {
                    name.parse().ok().filter(|_| !name.trim_start_matches("*.").contains('*'))
                };
                domain_names
                    .iter()
                    .map(parse)
                    .collect::<Option<_>>()
                    .map_or(ClusterPeer::Unknown, ClusterPeer::Names)
            }
            _ if !domain_names.is_empty() => ClusterPeer::Unknown,
            (Ok(subject), None) if networks.is_empty() => ClusterPeer::Subject(subject),
            (Err(_), None) if !names_pods && !networks.is_empty() => ClusterPeer::Networks(networks),
            (Err(_), Some(nodes)) if !names_pods && networks.is_empty() => ClusterPeer::Nodes(nodes),
            _ => ClusterPeer::Unknown,
        }
    }
}

impl ClusterPeer {
    /// Converts the peer of an ingress rule. Only pods are valid there, so any other peer becomes `Unknown`.
    pub(crate) fn client(written: WrittenPeer) -> ClusterPeer {
        match ClusterPeer::from(written) {
            pods @ ClusterPeer::Subject(_) => pods,
            _ => ClusterPeer::Unknown,
        }
    }
}

impl From<ClusterPeer> for WrittenPeer {
    fn from(peer: ClusterPeer) -> WrittenPeer {
        match peer {
            ClusterPeer::Subject(subject) => {
                let WrittenSubject { namespaces, pods } = subject.into();
                WrittenPeer { namespaces, pods, ..WrittenPeer::default() }
            }
            ClusterPeer::Networks(networks) => WrittenPeer { networks, ..WrittenPeer::default() },
            ClusterPeer::Nodes(nodes) => WrittenPeer { nodes: Some(nodes), ..WrittenPeer::default() },
            ClusterPeer::Names(names) => WrittenPeer {
                domain_names: names.iter().map(ToString::to_string).collect(),
                ..WrittenPeer::default()
            },
            ClusterPeer::Unknown => WrittenPeer::default(),
        }
    }
}

impl ClusterProtocol {
    /// Converts a rule's list. The API forbids an empty list, so a rule with one fails closed: it allows no port, or denies all.
    pub(crate) fn read_all<T: Into<ClusterProtocol>>(
        action: RuleAction,
        written: Option<Vec<T>>,
    ) -> Vec<ClusterProtocol> {
        match written {
            Some(list) if list.is_empty() && action == RuleAction::Allow => vec![ClusterProtocol::Unknown],
            list => list.into_iter().flatten().map(Into::into).collect(),
        }
    }

    pub(crate) fn write_all<T: From<ClusterProtocol>>(all: Vec<ClusterProtocol>) -> Option<Vec<T>> {
        (!all.is_empty()).then(|| all.into_iter().map(T::from).collect())
    }
}

impl From<WrittenProtocol> for ClusterProtocol {
    fn from(written: WrittenProtocol) -> ClusterProtocol {
        let WrittenProtocol { tcp, udp, sctp, destination_named_port } = written;
        let port = |protocol, ports: WrittenPorts| {
            let ports = match ports.destination_port {
                Some(WrittenPort { number: Some(port), range: None }) => Ports::Range(port, port),
                Some(WrittenPort { number: None, range: Some(range) }) if range.start <= range.end => {
                    Ports::Range(range.start, range.end)
                }
                _ => return ClusterProtocol::Unknown,
            };
            ClusterProtocol::Port(PolicyPort { protocol, ports })
        };
        match (tcp, udp, sctp, destination_named_port) {
            (Some(ports), None, None, None) => port(Protocol::Tcp, ports),
            (None, Some(ports), None, None) => port(Protocol::Udp, ports),
            (None, None, Some(ports), None) => port(Protocol::Sctp, ports),
            (None, None, None, Some(name)) => ClusterProtocol::Named(name),
            _ => ClusterProtocol::Unknown,
        }
    }
}

impl From<ClusterProtocol> for WrittenProtocol {
    fn from(protocol: ClusterProtocol) -> WrittenProtocol {
        let nothing = WrittenProtocol::default();
        let PolicyPort { protocol, ports } = match protocol {
            ClusterProtocol::Port(port) => port,
            ClusterProtocol::Named(name) => {
                return WrittenProtocol { destination_named_port: Some(name), ..nothing };
            }
            ClusterProtocol::Unknown => return nothing,
        };
        let port = match ports {
            Ports::Range(start, end) if start == end => WrittenPort { number: Some(start), range: None },
            Ports::Range(start, end) => {
                WrittenPort { number: None, range: Some(WrittenRange { start, end }) }
            }
            Ports::All | Ports::Named(_) => return nothing,
        };
        let ports = Some(WrittenPorts { destination_port: Some(port) });
        match protocol {
            Protocol::Tcp => WrittenProtocol { tcp: ports, ..nothing },
            Protocol::Udp => WrittenProtocol { udp: ports, ..nothing },
            Protocol::Sctp => WrittenProtocol { sctp: ports, ..nothing },
        }
    }
}

impl Checked for ClusterNetworkPolicy {
    fn mistake_in_file(&self) -> Mistake {
        self.spec.unsupported_rule(PROTOCOLS)
    }
}

impl ClusterRule {
    /// Returns true if the rule has the peer `domainNames`.
    pub fn has_names(&self) -> bool {
        self.peers.iter().any(|peer| matches!(peer, ClusterPeer::Names(_)))
    }
}

impl ClusterPolicySpec {
    /// Returns true if a rule has the peer `nodes`.
    pub fn selects_nodes(&self) -> bool {
        self.egress.iter().flat_map(|rule| &rule.peers).any(|peer| matches!(peer, ClusterPeer::Nodes(_)))
    }

    /// Returns an error for the first rule that has no peers, or an unknown peer or protocol. `protocols` is the
    /// message for an unknown protocol, which differs between policy kinds.
    pub(crate) fn unsupported_rule(&self, protocols: &str) -> Mistake {
        let lists = [("ingress", &self.ingress), ("egress", &self.egress)];
        lists.into_iter().find_map(|(key, rules)| {
            let mistake = |(at, rule): (usize, &ClusterRule)| {
                let reason = if rule.peers.is_empty() {
                    NO_PEERS
                } else if rule.peers.contains(&ClusterPeer::Unknown) {
                    PEERS
                } else if rule.has_names() && rule.action != RuleAction::Allow {
                    NAMES_ONLY_ACCEPT
                } else if rule.protocols.contains(&ClusterProtocol::Unknown) {
                    protocols
                } else {
                    return None;
                };
                Some((key, format!("{key}[{at}]: {reason}")))
            };
            rules.iter().enumerate().find_map(mistake)
        })
    }
}
