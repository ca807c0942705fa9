//! The JSON output of policy analysis: the effect of a change, lint findings, and the graph of allowed connections.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::{Name, NodeName, PodName};

use crate::explain::{RuleName, Side, Verdict};

/// A group of pods, nodes or addresses that all policies treat alike.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartyGroup {
    /// The names of up to 20 members, such as `shop/web`, `node:n1`, or an address.
    pub names: Vec<String>,
    /// The total number of members.
    pub count: u64,
    /// The namespace, if all members are pods in the same one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
}

/// The part of the policy graph to show: the connections from and to these pods.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GraphFocus {
    /// All pods of a namespace.
    Namespace(Name),
    /// One pod.
    Pod(PodName),
}

impl fmt::Display for GraphFocus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GraphFocus::Namespace(name) => write!(f, "namespace {name}"),
            GraphFocus::Pod(pod) => write!(f, "pod {pod}"),
        }
    }
}

/// A set of connections whose verdict would change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerdictChange {
    /// The clients.
    pub from: PartyGroup,
    /// The servers.
    pub to: PartyGroup,
    /// The protocol: `tcp`, `udp`, `sctp`, `icmp`, `icmpv6`, or its number.
    pub protocol: String,
    /// The servers' ports, such as `80` or `1-79`. Empty if the protocol has no ports.
    pub ports: Vec<String>,
    /// Set if the change applies only to some source ports, of which this is the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_port: Option<u16>,
    /// The current verdict.
    pub before: Verdict,
    /// The verdict after the change.
    pub after: Verdict,
    /// The HTTP requests that are currently allowed, such as `GET /api/**`. Empty if requests are not restricted.
    #[serde(default)]
    pub calls_before: Vec<String>,
    /// The HTTP requests that would be allowed after the change.
    #[serde(default)]
    pub calls_after: Vec<String>,
    /// The rule that would decide, or `None` if no rule matches these connections.
    pub rule: Option<RuleName>,
}

/// One end of a connection: its address, and the address's owner if that is known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The pod that has the address now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodName>,
    /// The node that has the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    pub address: IpAddr,
}

/// An established connection that a policy change would cut.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndingConnection {
    /// Egress if the client's policies would deny the connection, ingress if the server's would.
    pub direction: Side,
    /// The client.
    pub from: End,
    /// The server, after destination NAT.
    pub to: End,
    /// The protocol, as in [`VerdictChange::protocol`].
    pub protocol: String,
    /// The client's port, or `None` if the protocol has no ports.
    pub client_port: Option<u16>,
    /// The server's port.
    pub port: Option<u16>,
    /// The rule that would deny the connection, or `None` if no rule matches it.
    pub rule: Option<RuleName>,
}

/// A lint finding: a rule that probably does not do what its author intended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LintRow {
    /// A stable code for the kind of finding, such as `RuleNeverDecides`.
    pub code: String,
    pub rule: RuleName,
    /// A description of the problem and how to fix it.
    pub message: String,
    /// YAML documents that solve the problem.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fixes: Vec<String>,
}

/// An edge of the policy graph: the allowed connections from one group to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GraphEdge {
    /// The clients.
    pub from: PartyGroup,
    /// The servers.
    pub to: PartyGroup,
    /// The protocol, as in [`VerdictChange::protocol`].
    pub protocol: String,
    /// The servers' ports, as in [`VerdictChange::ports`].
    pub ports: Vec<String>,
    /// The allowed HTTP requests, as in [`VerdictChange::calls_before`]. Empty if requests are not restricted.
    #[serde(default)]
    pub calls: Vec<String>,
    /// True if no rule allows these connections: they are allowed only because nothing denies them.
    #[serde(default)]
    pub by_default: bool,
}
