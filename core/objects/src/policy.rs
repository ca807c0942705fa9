//! Kubernetes' NetworkPolicy, `networking.k8s.io/v1` (Kubernetes API reference, NetworkPolicySpec).

use std::fmt;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use tartan_model::{AddressError, Cidr, InterfaceAddress};
use thiserror::Error;

use crate::calico::Checked;
use crate::label::LabelSelector;
use crate::meta::ObjectMeta;
use crate::written::{NumberOrText, OrEmpty, Whole};

/// Maximum number of rules per direction in a policy.
pub const MAX_RULES: usize = 16_384;
/// Maximum length of a rule's list of peers, and of its list of ports.
pub const MAX_PARTS: usize = 16_384;

/// The reason why a NetworkPolicy is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PolicyError {
    #[error("a peer must have either ipBlock or selectors (podSelector, namespaceSelector or both)")]
    Peer,
    #[error("except {except} is not within {cidr}")]
    Except { cidr: Cidr, except: Cidr },
    #[error(
        "{text} is not a port: use 1 to 65535, or a name of at most 15 lowercase letters, digits and single `-`"
    )]
    Port { text: String },
    #[error("\"{0}\" is not a port name: remove the quotes around the number")]
    QuotedPort(u16),
    #[error("endPort needs a numeric port")]
    EndWithoutPort,
    #[error("endPort {end} is below port {port}")]
    Backwards { port: u16, end: u16 },
    /// A list exceeds its maximum length.
    #[error("at most {most} {what} are allowed; split the policy")]
    TooMany {
        most: usize,
        /// The name of the list's elements, for the message.
        what: &'static str,
    },
}

impl PolicyError {
    /// Returns the error for an invalid port name.
    pub(crate) fn port(text: &str) -> PolicyError {
        if let Ok(number @ 1..) = text.parse() {
            return PolicyError::QuotedPort(number);
        }
        PolicyError::Port { text: format!("{:?}", text.chars().take(64).collect::<String>()) }
    }
}

/// A NetworkPolicy, which restricts the ingress and egress traffic of pods in one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", from = "WrittenPolicy")]
pub struct NetworkPolicy {
    pub api_version: PolicyVersion,
    pub kind: PolicyKind,
    pub metadata: ObjectMeta,
    pub spec: PolicySpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WrittenPolicy {
    api_version: PolicyVersion,
    kind: PolicyKind,
    metadata: ObjectMeta,
    spec: Option<PolicySpec>,
    /// Ignored. API servers before 1.28 add this field.
    #[serde(rename = "status")]
    _status: Option<IgnoredAny>,
}

impl From<WrittenPolicy> for NetworkPolicy {
    fn from(written: WrittenPolicy) -> NetworkPolicy {
        let WrittenPolicy { api_version, kind, metadata, spec, .. } = written;
        NetworkPolicy { api_version, kind, metadata, spec: spec.unwrap_or_default() }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyVersion {
    #[serde(rename = "networking.k8s.io/v1")]
    V1,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyKind {
    NetworkPolicy,
}

/// The `spec` of a NetworkPolicy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, try_from = "WrittenSpec")]
pub struct PolicySpec {
    /// Selects the pods in the policy's namespace that the policy applies to.
    pub pod_selector: LabelSelector,
    /// The directions in which the selected pods are isolated.
    pub policy_types: Vec<Direction>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<IngressRule>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub egress: Vec<EgressRule>,
}

impl Default for PolicySpec {
    /// Returns the empty spec, which isolates all pods in the namespace for ingress.
    fn default() -> Self {
        let pod_selector = LabelSelector::default();
        PolicySpec {
            pod_selector,
            policy_types: types_by_rules(&[]),
            ingress: Vec::new(),
            egress: Vec::new(),
        }
    }
}

/// Returns the default `policyTypes`: always Ingress, and also Egress if the policy has egress rules.
fn types_by_rules(egress: &[EgressRule]) -> Vec<Direction> {
    let sends = (!egress.is_empty()).then_some(Direction::Egress);
    [Direction::Ingress].into_iter().chain(sends).collect()
}

/// The direction of a connection, as seen from the pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Direction {
    /// Connections to the pod.
    Ingress,
    /// Connections that the pod opens.
    Egress,
}

/// Allows connections from any of the peers to any of the ports. An empty list matches all peers or all ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct IngressRule {
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub from: Parts<Peer>,
    /// The destination ports on the selected pods.
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub ports: Parts<PolicyPort>,
}

/// Allows connections to any of the peers on any of the ports. An empty list matches all peers or all ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EgressRule {
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub to: Parts<Peer>,
    /// The destination ports on the peers.
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub ports: Parts<PolicyPort>,
}

/// A list of at most [`MAX_PARTS`] elements. `null` is parsed as an empty list, and a `null` element as `{}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Option<Vec<OrEmpty<T>>>", bound(deserialize = "T: Deserialize<'de>"))]
pub struct Parts<T>(pub Vec<T>);

impl<T> Parts<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T> Default for Parts<T> {
    fn default() -> Self {
        Parts(Vec::new())
    }
}

impl<T> TryFrom<Option<Vec<OrEmpty<T>>>> for Parts<T> {
    type Error = PolicyError;
    fn try_from(list: Option<Vec<OrEmpty<T>>>) -> Result<Self, PolicyError> {
        let list = bounded(list, MAX_PARTS, "peers, ports or containers in a list")?;
        Ok(Parts(list.into_iter().map(|OrEmpty(part)| part).collect()))
    }
}

fn bounded<T>(list: Option<Vec<T>>, most: usize, what: &'static str) -> Result<Vec<T>, PolicyError> {
    let mut list = list.unwrap_or_default();
    // Most lists have one element, and room for four.
    list.shrink_to_fit();
    if list.len() > most { Err(PolicyError::TooMany { most, what }) } else { Ok(list) }
}

fn rules<T>(list: Option<Vec<OrEmpty<T>>>) -> Result<Vec<T>, PolicyError> {
    let list = bounded(list, MAX_RULES, "rules per direction")?;
    Ok(list.into_iter().map(|OrEmpty(rule)| rule).collect())
}

/// The other end of a connection that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", try_from = "WrittenPeer", into = "WrittenPeer")]
pub enum Peer {
    Block(IpBlock),
    /// Pods that are selected by labels.
    Pods {
        /// `None` selects the policy's own namespace.
        namespaces: Option<LabelSelector>,
        /// `None` selects all pods in the selected namespaces.
        pods: Option<LabelSelector>,
    },
}

/// An address range with exceptions. As in Kubernetes, host bits are accepted and ignored: `10.1.2.3/8` is stored and
/// shown as `10.0.0.0/8`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", try_from = "WrittenBlock")]
pub struct IpBlock {
    pub cidr: Cidr,
    /// Subranges that are excluded from `cidr`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<Cidr>,
}

/// A protocol and the ports that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", try_from = "WrittenPort", into = "WrittenPort")]
pub struct PolicyPort {
    pub protocol: Protocol,
    pub ports: Ports,
}

/// A transport protocol whose ports policies can match.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// Returns the IP protocol number (IANA, Protocol Numbers).
    pub const fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
            Protocol::Sctp => 132,
        }
    }
}

impl From<Protocol> for tartan_model::Protocol {
    fn from(protocol: Protocol) -> tartan_model::Protocol {
        match protocol {
            Protocol::Tcp => tartan_model::Protocol::Tcp,
            Protocol::Udp => tartan_model::Protocol::Udp,
            Protocol::Sctp => tartan_model::Protocol::Sctp,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Protocol::Tcp => "TCP",
            Protocol::Udp => "UDP",
            Protocol::Sctp => "SCTP",
        })
    }
}

/// The ports that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ports {
    All,
    /// An inclusive range of ports.
    Range(u16, u16),
    /// A port name, which is looked up in the pod's container ports.
    Named(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct WrittenSpec {
    #[serde(default)]
    pub(crate) pod_selector: Option<LabelSelector>,
    pub(crate) policy_types: Option<Vec<Direction>>,
    pub(crate) ingress: Option<Vec<OrEmpty<IngressRule>>>,
    pub(crate) egress: Option<Vec<OrEmpty<EgressRule>>>,
}

impl TryFrom<WrittenSpec> for PolicySpec {
    type Error = PolicyError;
    fn try_from(written: WrittenSpec) -> Result<Self, PolicyError> {
        let (ingress, egress) = (rules(written.ingress)?, rules(written.egress)?);
        let written_types = written.policy_types.filter(|types| !types.is_empty());
        let mut policy_types = written_types.unwrap_or_else(|| types_by_rules(&egress));
        policy_types.sort_unstable();
        policy_types.dedup();
        let pod_selector = written.pod_selector.unwrap_or_default();
        Ok(PolicySpec { pod_selector, policy_types, ingress, egress })
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WrittenPeer {
    #[serde(skip_serializing_if = "Option::is_none")]
    ip_block: Option<IpBlock>,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace_selector: Option<LabelSelector>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pod_selector: Option<LabelSelector>,
}

impl TryFrom<WrittenPeer> for Peer {
    type Error = PolicyError;
    fn try_from(written: WrittenPeer) -> Result<Self, PolicyError> {
        match (written.ip_block, written.namespace_selector, written.pod_selector) {
            (Some(block), None, None) => Ok(Peer::Block(block)),
            (Some(_), ..) | (None, None, None) => Err(PolicyError::Peer),
            (None, namespaces, pods) => Ok(Peer::Pods { namespaces, pods }),
        }
    }
}

impl From<Peer> for WrittenPeer {
    fn from(peer: Peer) -> WrittenPeer {
        let (ip_block, namespace_selector, pod_selector) = match peer {
            Peer::Block(block) => (Some(block), None, None),
            Peer::Pods { namespaces, pods } => (None, namespaces, pods),
        };
        WrittenPeer { ip_block, namespace_selector, pod_selector }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WrittenBlock {
    cidr: Masked,
    except: Option<Vec<Masked>>,
}

/// A CIDR that is parsed with its host bits cleared.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Masked(Cidr);

impl TryFrom<String> for Masked {
    type Error = AddressError;
    fn try_from(text: String) -> Result<Self, AddressError> {
        Ok(Masked(text.parse::<InterfaceAddress>()?.network()))
    }
}

impl TryFrom<WrittenBlock> for IpBlock {
    type Error = PolicyError;
    fn try_from(written: WrittenBlock) -> Result<Self, PolicyError> {
        let Masked(cidr) = written.cidr;
        let except = bounded(written.except, MAX_PARTS, "exceptions per range")?;
        let except: Vec<Cidr> = except.into_iter().map(|Masked(except)| except).collect();
        match except.iter().find(|except| !cidr.covers(except) || **except == cidr) {
            Some(except) => Err(PolicyError::Except { cidr, except: *except }),
            None => Ok(IpBlock { cidr, except }),
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WrittenPort {
    protocol: Option<Protocol>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<NumberOrText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_port: Option<Whole>,
}

impl TryFrom<WrittenPort> for PolicyPort {
    type Error = PolicyError;
    fn try_from(written: WrittenPort) -> Result<Self, PolicyError> {
        let ports = match (written.port, written.end_port) {
            (None, None) => Ports::All,
            (None | Some(NumberOrText::Text(_)), Some(_)) => return Err(PolicyError::EndWithoutPort),
            (Some(NumberOrText::Text(name)), None) if is_port_name(&name) => Ports::Named(name),
            (Some(NumberOrText::Text(name)), None) => return Err(PolicyError::port(&name)),
            (Some(NumberOrText::Number(port)), end) => {
                let (port, end) = (port_number(port)?, port_number(end.map_or(port, |Whole(end)| end))?);
                if end < port {
                    return Err(PolicyError::Backwards { port, end });
                }
                Ports::Range(port, end)
            }
        };
        Ok(PolicyPort { protocol: written.protocol.unwrap_or_default(), ports })
    }
}

impl From<PolicyPort> for WrittenPort {
    fn from(port: PolicyPort) -> WrittenPort {
        let (first, end_port) = match port.ports {
            Ports::All => (None, None),
            Ports::Named(name) => (Some(NumberOrText::Text(name)), None),
            Ports::Range(first, last) => {
                (Some(NumberOrText::Number(first.into())), (first != last).then(|| Whole(last.into())))
            }
        };
        WrittenPort { protocol: Some(port.protocol), port: first, end_port }
    }
}

/// Checks that a number is a valid port, from 1 to 65535.
pub(crate) fn port_number(port: i64) -> Result<u16, PolicyError> {
    let fits = u16::try_from(port).ok().filter(|port| *port > 0);
    fits.ok_or_else(|| PolicyError::Port { text: port.to_string() })
}

/// Returns true for a valid port name (RFC 6335, section 5.1): 1 to 15 letters, digits and hyphens, with at least one
/// letter and no leading, trailing or double hyphen. Kubernetes also requires lowercase.
pub(crate) fn is_port_name(name: &str) -> bool {
    (1..=15).contains(&name.len())
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && name.bytes().any(|b| b.is_ascii_lowercase())
        && !name.starts_with('-')
        && !name.ends_with('-')
        && !name.contains("--")
}

impl Checked for NetworkPolicy {}
