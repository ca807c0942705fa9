//! `tartan explain`: what is asked, and the answer.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
pub use tartan_model::{Direction as Side, ProtocolNumber, Verdict};
use tartan_model::{Family, Name, NodeName, Path, PodName};
use thiserror::Error;

use crate::route::RouteRow;
use tartan_objects::call::HttpRequest;
use tartan_objects::meta::{Source, default_namespace};

/// A text that names nobody.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PartyError {
    /// Neither a name nor an address.
    #[error("{text:?} is not an IP address, a pod ([NAMESPACE/]POD) or a node (node:NAME)")]
    Nobody {
        /// What was given.
        text: String,
    },
    /// A port that there is not.
    #[error("{text:?} is not a port: write 1 to 65535 after the colon")]
    Port {
        /// What was given.
        text: String,
    },
}

/// One end of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Party {
    /// Whoever has this address.
    Address(IpAddr),
    /// A node.
    Node(NodeName),
    /// A pod.
    Pod(PodName),
}

/// The server's end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Who it is.
    pub party: Party,
    /// Its port.
    pub port: Option<u16>,
}

/// What is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explain {
    /// The client.
    pub source: Party,
    /// The server.
    pub destination: Party,
    /// The server's port; 0 where there is none.
    pub port: u16,
    /// The protocol.
    pub protocol: ProtocolNumber,
    /// The family of addresses; the first that both have, unless given.
    pub family: Option<Family>,
    /// The client's port; a usual one unless given.
    #[serde(default)]
    pub source_port: Option<u16>,
    /// Type and code of a message of ICMP or ICMPv6; an echo request unless given.
    #[serde(default)]
    pub icmp: Option<(u8, u8)>,
    /// The request that the client makes in the connection, if it is about one.
    #[serde(default)]
    pub http: Option<HttpRequest>,
}

/// The answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Explanation {
    /// The client's address.
    pub from: IpAddr,
    /// The server's address.
    pub to: IpAddr,
    /// What becomes of the connection.
    pub verdict: Verdict,
    /// Whose side decides; None if no policy is about either.
    pub direction: Option<Side>,
    /// The rule that decides.
    pub rule: Option<RuleName>,
    /// Every rule that was asked, in order.
    pub steps: Vec<Step>,
    /// How the packets go from the node that was asked; None if they do not leave it, or do not start there.
    pub path: Option<Path>,
    /// Whether they are encrypted on the way.
    pub sealed: bool,
    /// The largest packet in bytes; None if that is not known here.
    pub mtu: Option<u32>,
    /// The route that packets take from the node that was asked, if a routing protocol has learned it.
    pub route: Option<RouteRow>,
    /// Why packets are lost on their way to another node, whatever policies say; None if nothing is known against the way.
    pub problem: Option<String>,
    /// What a person should look at if the server does not answer; None if nothing is known.
    pub hint: Option<String>,
    /// Why policies decide so, in words.
    pub reason: String,
    /// The only calls that are allowed in the connection, as `GET /api/**`; all of them if there is none here.
    #[serde(default)]
    pub calls: Vec<String>,
    /// Who enforces the decision; None if no policy is about either end.
    #[serde(default)]
    pub layer: Option<Layer>,
    /// The node of the client, if it is a pod or a node.
    #[serde(default)]
    pub client_node: Option<NodeName>,
    /// The same as `sealed`, under the name that tables use.
    #[serde(default)]
    pub encrypted: bool,
    /// The result of the test packet, if one was sent.
    #[serde(default)]
    pub probe: Option<ProbeResult>,
    /// If the server is a Service, the number of its pods that the client may reach. The verdict is `deny` if any one is denied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_backends: Option<u64>,
    /// True if the node that was asked forwards the established connection through its flow cache.
    #[serde(default)]
    pub fast_path: bool,
}

/// The result of `tartan explain --probe`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResult {
    /// The outcome that the client observed.
    pub outcome: ProbeOutcome,
    /// True if that contradicts the verdict of the policies.
    pub differs: bool,
    /// The outcome in words, with what to look at if it differs.
    pub message: String,
}

/// The outcome of a test packet, as observed by the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProbeOutcome {
    /// The server answered.
    Answered,
    /// The packet arrived, and nothing listens on the port.
    PortClosed,
    /// A router or firewall sent an ICMP error, or the client has no route.
    Rejected,
    /// Nothing came back, although something must.
    TimedOut,
    /// Nothing came back to a UDP datagram, which a server may ignore.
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

/// Who enforces what policies decide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Layer {
    /// The kernel, for connections.
    Kernel,
    /// The server's proxy, for calls within them.
    Proxy,
}

/// A rule of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RuleName {
    /// The object's kind.
    pub kind: String,
    /// The API version of the kind; none of Kubernetes' own NetworkPolicy.
    #[serde(rename = "apiVersion", default, skip_serializing_if = "Option::is_none")]
    pub api_version: Option<String>,
    /// Its namespace.
    pub namespace: Option<Name>,
    /// Its name.
    pub name: Name,
    /// The rule among those of its direction, counted from 0; None where no rule is about the connection and it is denied
    /// because of that.
    pub index: Option<usize>,
    /// Where the object was written, if that is known.
    pub source: Option<Place>,
}

/// A place in a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Place {
    /// The file, as it was given.
    pub file: String,
    /// The line that the object begins at, counted from 1.
    pub line: u64,
}

/// A rule that was asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Whose side.
    pub direction: Side,
    /// `allow`, `deny`, `log` or `pass`; `none` where the rule is about something else.
    pub verdict: String,
    /// The rule.
    pub rule: RuleName,
    /// Whether it asks about calls, and so decides nothing where none is known or no proxy asks.
    #[serde(default)]
    pub asks_http: bool,
    /// Why the rule does not match, as in `wants app=client; pod c has app=clinet`.
    #[serde(default)]
    pub mismatch: Option<String>,
}

impl From<&Source> for Place {
    fn from(source: &Source) -> Place {
        Place { file: source.file.clone(), line: source.line }
    }
}

impl FromStr for Party {
    type Err = PartyError;
    fn from_str(text: &str) -> Result<Party, PartyError> {
        if let Ok(address) = text.parse() {
            return Ok(Party::Address(address));
        }
        let nobody = || PartyError::Nobody { text: text.chars().take(80).collect() };
        if let Some(node) = text.strip_prefix("node:") {
            return node.parse().map(Party::Node).map_err(|_| nobody());
        }
        if let Ok(pod) = text.parse() {
            return Ok(Party::Pod(pod));
        }
        let name = text.parse().map_err(|_| nobody())?;
        Ok(Party::Pod(PodName { namespace: default_namespace(), name }))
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
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_are_read_as_people_write_them() {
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
