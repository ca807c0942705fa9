//! Basic types of network policy that many crates share: directions, stages and verdicts.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The direction of a connection, as seen from an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// Connections to the endpoint. The peer is the client.
    Ingress,
    /// Connections that the endpoint opens. The peer is the server.
    Egress,
}

impl Direction {
    /// Both directions.
    pub const ALL: [Direction; 2] = [Direction::Ingress, Direction::Egress];
}

/// The point in packet processing at which a node's host policies are evaluated. Pod policies always use
/// [`Stage::Local`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Traffic to or from the node itself.
    Local,
    /// Traffic that the node forwards.
    Forwarded,
    /// All incoming traffic, matched by its original destination address and port, before DNAT.
    BeforeDnat,
    /// All traffic, evaluated per packet before connection tracking. Packets allowed here get no conntrack entry.
    Untracked,
}

impl Stage {
    /// All stages.
    pub const ALL: [Stage; 4] = [Stage::Local, Stage::Forwarded, Stage::BeforeDnat, Stage::Untracked];
}

/// The final result of evaluating policies for a connection. The stricter verdict compares as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The connection is allowed.
    Allow,
    /// The connection is denied.
    Deny,
}

/// The result of evaluating one [`Stage`] for a connection. The stricter verdict compares as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StageVerdict {
    /// The stage allows the connection.
    Allow,
    /// Later stages decide. Only [`Stage::BeforeDnat`] and [`Stage::Untracked`] give this result.
    Undecided,
    /// The stage denies the connection.
    Deny,
}

impl From<Verdict> for StageVerdict {
    fn from(verdict: Verdict) -> StageVerdict {
        match verdict {
            Verdict::Allow => StageVerdict::Allow,
            Verdict::Deny => StageVerdict::Deny,
        }
    }
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Direction::Ingress => "ingress",
            Direction::Egress => "egress",
        })
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Verdict::Allow => "allow",
            Verdict::Deny => "deny",
        })
    }
}

impl fmt::Display for StageVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            StageVerdict::Allow => "allow",
            StageVerdict::Undecided => "undecided",
            StageVerdict::Deny => "deny",
        })
    }
}
