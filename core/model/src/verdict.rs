//! What policies say, in the words of all who speak of them.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A direction as an endpoint sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// Connections to it: the other end is the client.
    Ingress,
    /// Connections that it opens: the other end is the server.
    Egress,
}

impl Direction {
    /// Both.
    pub const ALL: [Direction; 2] = [Direction::Ingress, Direction::Egress];
}

/// Where the policies of a node are asked. Those of pods are all asked at [`Stage::Local`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Traffic to the node itself, and from it.
    Local,
    /// Traffic that the node passes on.
    Forwarded,
    /// All that comes in, by the address and port that were called.
    BeforeDnat,
    /// All traffic, packet by packet: whatever is allowed has no entry in the connection table.
    Untracked,
}

impl Stage {
    /// All of them.
    pub const ALL: [Stage; 4] = [Stage::Local, Stage::Forwarded, Stage::BeforeDnat, Stage::Untracked];
}

/// What becomes of a connection. Of two the stricter is the greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// It may be.
    Allow,
    /// It may not.
    Deny,
}

/// What a stage says of a connection. Of two the stricter is the greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StageVerdict {
    /// It may be.
    Allow,
    /// Later stages decide. Only [`Stage::BeforeDnat`] and [`Stage::Untracked`] end so.
    Undecided,
    /// It may not.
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
