//! The request and response of `tartan explain`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
pub use tartan_model::{Direction as Side, ProtocolNumber, Verdict};
use tartan_model::{DomainName, Family, Name, NodeName, Path, PodName};
use thiserror::Error;

use crate::route::RouteRow;
use tartan_objects::http::HttpRequest;
use tartan_objects::meta::{Source, default_namespace};

/// An invalid client or server argument.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PartyError {
    #[error("{text:?} is not an IP address, a pod ([NAMESPACE/]POD) or a node (node:NAME)")]
    Invalid { text: String },
    #[error("{text:?} is not a port: write 1 to 65535 after the colon")]
    Port { text: String },
}

/// One end of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Party {
    /// The pod, node or external host that has this address.
    Address(IpAddr),
    Node(NodeName),
    Pod(PodName),
    /// A server outside the cluster.
    Name(DomainName),
}

/// The server of a connection, with an optional port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub party: Party,
    pub port: Option<u16>,
}

/// The connection to explain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explain {
    /// The client.
    pub source: Party,
    /// The server.
    pub destination: Party,
    /// The server's port, or 0 if there is none.
    pub port: u16,
    pub protocol: ProtocolNumber,
    /// The IP family. Defaults to the first family in which both ends have an address.
    pub family: Option<Family>,
    /// The client's port. Defaults to a typical ephemeral port.
    #[serde(default)]
    pub source_port: Option<u16>,
    /// The ICMP or ICMPv6 type and code. Defaults to an echo request.
    #[serde(default)]
    pub icmp: Option<(u8, u8)>,
    /// An HTTP request on the connection, if the user wants one evaluated.
    #[serde(default)]
    pub http: Option<HttpRequest>,
}

/// The verdict for a connection, the rules that led to it, and the path that its packets take.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Explanation {
    /// The client's address.
    pub from: IpAddr,
    /// The server's address.
    pub to: IpAddr,
    pub verdict: Verdict,
    /// The direction whose policies decide, or `None` if no policy selects either end.
    pub direction: Option<Side>,
    /// The rule that decides the verdict.
    pub rule: Option<RuleName>,
    /// Every rule that was evaluated, in order.
    pub steps: Vec<Step>,
    /// The path that packets take from the queried node. `None` if they stay on that node or do not start there.
    pub path: Option<Path>,
    /// True if the packets are encrypted in transit.
    pub sealed: bool,
    /// The MTU in bytes, or `None` if the queried node does not know it.
    pub mtu: Option<u32>,
    /// The route that packets take from the queried node, if it was learned from a routing protocol.
    pub route: Option<RouteRow>,
    /// A known problem on the path to the other node that drops packets regardless of policies.
    pub problem: Option<String>,
    /// A suggestion of what to check if the server does not answer.
    pub hint: Option<String>,
    /// A human-readable explanation of the verdict.
    pub reason: String,
    /// The HTTP requests that the connection is restricted to, such as `GET /api/**`. Empty if there is no restriction.
    #[serde(default)]
    pub calls: Vec<String>,
    /// The layer that enforces the verdict, or `None` if no policy selects either end.
    #[serde(default)]
    pub layer: Option<Layer>,
    /// The client's node, if the client is a pod or a node.
    #[serde(default)]
    pub client_node: Option<NodeName>,
    /// Set if the server is a port of another node. Only that node knows whether one of its pods has published the port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_node: Option<NodeName>,
    /// The result of the test packet, if one was sent.
    #[serde(default)]
    pub probe: Option<ProbeResult>,
    /// If the server is a Service, the number of its pods that the client may reach. The verdict is `deny` if any of
    /// its pods is denied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_backends: Option<u64>,
    /// True if the queried node forwards the established connection through its BPF flow cache.
    #[serde(default)]
    pub fast_path: bool,
    /// The server's DNS name. If the client has not looked it up, `to` is the unspecified address.
    #[serde(default)]
    pub name: Option<DomainName>,
    /// How the client has looked up the server. Set if the server was given by name, or if the client has rules by name.
    #[serde(default)]
    pub lookup: Option<LookupState>,
    /// The source address that the server sees, if an egress gateway translates the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_address: Option<IpAddr>,
    /// The source address that the server sees, if the client's node masquerades the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub masquerade_address: Option<IpAddr>,
    /// How Istio carries the connection, if one of its ends is in the mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_mesh: Option<String>,
}

/// Whether a pod's DNS lookups let a rule by name allow a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LookupState {
    Resolved,
    NeverResolved,
    /// No rule has the name by which the pod has looked up the server.
    OtherName,
    UntrustedResolver,
    Expired,
}

/// The result of `tartan explain --probe`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResult {
    /// The outcome that the client observed.
    pub outcome: ProbeOutcome,
    /// True if the outcome contradicts the verdict of the policies.
    pub differs: bool,
    /// A description of the outcome, with troubleshooting advice if it contradicts the verdict.
    pub message: String,
}

/// The outcome of a test packet, as observed by the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProbeOutcome {
    /// The server answered.
    Answered,
    /// The packet arrived, but nothing listens on the port.
    PortClosed,
    /// A router or firewall sent an ICMP error, or the client has no route.
    Rejected,
    /// No reply arrived, although the protocol requires one.
    TimedOut,
    /// The probe proves nothing: a server may ignore a UDP datagram, and a mesh's proxy accepts every connection.
    Inconclusive,
}

impl ProbeOutcome {
    /// Returns whether the packet reached the server, if that is known.
    pub const fn has_arrived(self) -> Option<bool> {
        match self {
            ProbeOutcome::Answered | ProbeOutcome::PortClosed => Some(true),
            ProbeOutcome::Rejected | ProbeOutcome::TimedOut => Some(false),
            ProbeOutcome::Inconclusive => None,
        }
    }
}

impl Explanation {
    /// Returns true unless the connection is denied or known not to work. One small packet that arrives does not
    /// disprove a known problem, such as the loss of large ones.
    pub fn works(&self) -> bool {
        let has_arrived = self.probe.as_ref().and_then(|probe| probe.outcome.has_arrived());
        self.verdict == Verdict::Allow && self.problem.is_none() && has_arrived != Some(false)
    }
}

/// The layer that enforces a policy verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Layer {
    /// The kernel, which filters connections.
    Kernel,
    /// The server's proxy, which filters the requests within a connection.
    Proxy,
}

/// A reference to a rule of a policy object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RuleName {
    pub kind: String,
    /// The API version of the kind. `None` for Kubernetes' own NetworkPolicy.
    #[serde(rename = "apiVersion", default, skip_serializing_if = "Option::is_none")]
    pub api_version: Option<String>,
    pub namespace: Option<Name>,
    pub name: Name,
    /// The rule's index in the policy's ingress or egress list, from 0. `None` if the connection is denied by default,
    /// because no rule matches.
    pub index: Option<usize>,
    /// The location of the object's definition, if it is known.
    pub source: Option<SourceLocation>,
}

/// A location in a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SourceLocation {
    /// The file's path, as the user gave it.
    pub file: String,
    /// The line on which the object begins, counted from 1.
    pub line: u64,
}

/// The result of evaluating one rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub direction: Side,
    /// `allow`, `deny`, `log` or `pass`, or `none` if the rule does not match.
    pub verdict: String,
    pub rule: RuleName,
    /// True if the rule has a condition on requests, which only a proxy can check. Such a rule decides nothing if no
    /// request is given or the server has no proxy.
    #[serde(default)]
    pub asks_http: bool,
    /// The reason why the rule does not match, such as `wants app=client; pod c has app=clinet`.
    #[serde(default)]
    pub mismatch: Option<String>,
    /// Ranks the rules that do not match. The rule with the highest value comes closest to allowing the connection.
    #[serde(default)]
    pub closeness: u8,
}

impl From<&Source> for SourceLocation {
    fn from(source: &Source) -> SourceLocation {
        SourceLocation { file: source.file.clone(), line: source.line }
    }
}

impl FromStr for Party {
    type Err = PartyError;
    fn from_str(text: &str) -> Result<Party, PartyError> {
        if let Ok(address) = text.parse() {
            return Ok(Party::Address(address));
        }
        let invalid = || PartyError::Invalid { text: text.chars().take(80).collect() };
        if let Some(node) = text.strip_prefix("node:") {
            return node.parse().map(Party::Node).map_err(|_| invalid());
        }
        if let Ok(pod) = text.parse() {
            return Ok(Party::Pod(pod));
        }
        match text.parse() {
            Ok(name) => Ok(Party::Pod(PodName { namespace: default_namespace(), name })),
            Err(_) if text.contains('.') => text.parse().map(Party::Name).map_err(|_| invalid()),
            Err(_) => Err(invalid()),
        }
    }
}

impl FromStr for Target {
    type Err = PartyError;
    fn from_str(text: &str) -> Result<Target, PartyError> {
        if let Ok(address) = text.parse() {
            return Ok(Target { party: Party::Address(address), port: None });
        }
        let number = |port: &str| {
            let number = port.parse().ok().filter(|port| *port != 0);
            number.ok_or_else(|| PartyError::Port { text: port.chars().take(80).collect() })
        };
        if let Some((address, rest)) = text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            let port = rest.strip_prefix(':').map(number).transpose()?;
            return Ok(Target { party: address.parse()?, port });
        }
        match text.rsplit_once(':') {
            Some((party, port)) if !(party.is_empty() || party == "node") => {
                Ok(Target { party: party.parse()?, port: Some(number(port)?) })
            }
            _ => Ok(Target { party: text.parse()?, port: None }),
        }
    }
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Party::Address(address) => address.fmt(f),
            Party::Node(node) => write!(f, "node {node}"),
            Party::Pod(pod) => write!(f, "pod {pod}"),
            Party::Name(name) => name.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_pods_nodes_addresses_and_ports() {
        let party = |text: &str| text.parse::<Party>().unwrap().to_string();
        assert_eq!(party("web"), "pod default/web");
        assert_eq!(party("shop/web"), "pod shop/web");
        assert_eq!(party("node:n1"), "node n1");
        assert_eq!(party("fd00::1"), "fd00::1");
        let target = |text: &str| {
            let target = text.parse::<Target>().unwrap();
            (target.party.to_string(), target.port)
        };
        assert_eq!(target("shop/web:80"), ("pod shop/web".into(), Some(80)));
        assert_eq!(target("node:n1"), ("node n1".into(), None));
        assert_eq!(target("node:n1:22"), ("node n1".into(), Some(22)));
        assert_eq!(target("10.0.0.1:443"), ("10.0.0.1".into(), Some(443)));
        assert_eq!(target("[fd00::1]:443"), ("fd00::1".into(), Some(443)));
        assert_eq!(target("fd00::1"), ("fd00::1".into(), None));
        for wrong in ["", "web:", "web:0", "web:65536", "a/b/c", "UPPER", "[fd00::1", "x y"] {
            assert!(wrong.parse::<Target>().is_err(), "{wrong}");
        }
    }
}
