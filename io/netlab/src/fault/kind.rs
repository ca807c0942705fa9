//! The kinds of fault, and their command-line syntax.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

use crate::error::Usage;
use crate::names::{LabNode, LabelError, OUTSIDE};
use crate::state::State;

/// The smallest MTU of a link that carries IPv4, in bytes (RFC 791, section 3.2).
const MIN_MTU: u16 = 68;

/// A fault that is injected into a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Fault {
    /// Drops all frames between the two ends.
    Partition(Pair),
    /// Drops IP packets from the first end to the second. ARP and neighbor discovery still pass, so the other direction keeps
    /// working.
    OneWay(Pair),
    /// Drops UDP datagrams to a port, between the two ends or between any two nodes.
    BlockUdp {
        /// The destination port, not 0.
        port: u16,
        /// The two ends, or `None` for all nodes.
        #[serde(flatten)]
        pair: Option<Pair>,
    },
    /// Drops UDP datagrams to a port, from the first end to the second.
    OneWayUdp {
        /// The destination port, not 0.
        port: u16,
        /// The sender and the receiver.
        #[serde(flatten)]
        pair: Pair,
    },
    /// Silently drops IP packets larger than `size` between the two ends, without an ICMP error.
    Mtu {
        #[serde(flatten)]
        pair: Pair,
        /// The largest IP packet that passes, in bytes: 68 or more.
        size: u16,
    },
    /// Drops random packets between the two ends.
    Loss {
        #[serde(flatten)]
        pair: Pair,
        /// The percentage of packets dropped in each direction, from 1 to 100.
        percent: u8,
    },
    /// The node's agent was killed with SIGKILL.
    Kill { node: LabNode },
    /// The node's agent was stopped with SIGTERM.
    Stop { node: LabNode },
}

/// The two ends between which a network fault applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    /// The first end. For a one-way fault, this is the sender.
    pub from: End,
    /// The second end. For a one-way fault, this is the receiver.
    pub to: End,
}

/// One end of a network fault: a node, a router attached to the lab's network, or the outside host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum End {
    /// A node, or a router attached to the lab's network.
    Node(LabNode),
    /// The outside host, together with the lab's built-in router that leads to it.
    Outside,
}

impl Fault {
    /// Returns the node whose agent this fault has stopped or killed, if any.
    pub fn ended(&self) -> Option<&LabNode> {
        match self {
            Fault::Kill { node } | Fault::Stop { node } => Some(node),
            _ => None,
        }
    }

    /// Returns the fault's two ends, or `None` if the fault applies to an agent or to all nodes.
    pub fn pair(&self) -> Option<&Pair> {
        match self {
            Fault::Partition(pair) | Fault::OneWay(pair) => Some(pair),
            Fault::OneWayUdp { pair, .. } | Fault::Mtu { pair, .. } | Fault::Loss { pair, .. } => Some(pair),
            Fault::BlockUdp { pair, .. } => pair.as_ref(),
            Fault::Kill { .. } | Fault::Stop { .. } => None,
        }
    }

    /// Returns true if the fault names this node or router.
    pub fn concerns(&self, node: &LabNode) -> bool {
        let is_end = |pair: &Pair| [&pair.from, &pair.to].into_iter().any(|end| end.node() == Some(node));
        self.ended() == Some(node) || self.pair().is_some_and(is_end)
    }

    /// Returns true if two faults are equivalent. The order of the ends matters only for one-way faults.
    pub fn is_same(&self, other: &Fault) -> bool {
        self == other || self.is_symmetric() && self.turned() == *other
    }

    /// Returns true if two faults cannot be active together, because they are equivalent or stop the same agent.
    pub fn clashes(&self, other: &Fault) -> bool {
        self.is_same(other) || self.ended().is_some() && self.ended() == other.ended()
    }

    /// Checks that the fault is valid for the lab.
    ///
    /// # Errors
    /// Returns [`Usage`] if a node or router does not exist, both ends are the same, or a number is out of range.
    pub fn check(&self, state: &State) -> Result<()> {
        let ends = self.pair().into_iter().flat_map(|pair| [&pair.from, &pair.to]);
        ends.filter_map(End::node).try_for_each(|end| state.interfaces(end).map(drop))?;
        // A fault that stops an agent must name a node, because routers have no agent.
        self.ended().map(|node| state.node(node)).transpose()?;
        let wrong = match self {
            _ if self.pair().is_some_and(|pair| pair.from == pair.to) => {
                "both ends are the same; specify two different nodes"
            }
            Fault::BlockUdp { port: 0, .. } | Fault::OneWayUdp { port: 0, .. } => {
                "port 0 is invalid; ports are 1 to 65535"
            }
            Fault::Mtu { size, .. } if *size < MIN_MTU => {
                "the MTU is too small; SIZE must be 68 to 65535 bytes"
            }
            Fault::Loss { percent, .. } if !(1..=100).contains(percent) => "PERCENT must be 1 to 100",
            _ => return Ok(()),
        };
        bail!(Usage(format!("fault {self}: {wrong}")))
    }

    fn is_symmetric(&self) -> bool {
        !matches!(self, Fault::OneWay(_) | Fault::OneWayUdp { .. })
    }

    fn turned(&self) -> Fault {
        let mut turned = self.clone();
        match &mut turned {
            Fault::Partition(pair) | Fault::OneWay(pair) => pair.turn(),
            Fault::OneWayUdp { pair, .. } | Fault::Mtu { pair, .. } | Fault::Loss { pair, .. } => pair.turn(),
            Fault::BlockUdp { pair: Some(pair), .. } => pair.turn(),
            Fault::BlockUdp { pair: None, .. } | Fault::Kill { .. } | Fault::Stop { .. } => {}
        }
        turned
    }
}

impl Pair {
    fn turn(&mut self) {
        std::mem::swap(&mut self.from, &mut self.to);
    }
}

impl End {
    /// Returns the node or router, or `None` for the outside host.
    pub fn node(&self) -> Option<&LabNode> {
        match self {
            End::Node(node) => Some(node),
            End::Outside => None,
        }
    }
}

/// Formats the fault as it is written on the command line.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Partition(pair) => write!(f, "partition {pair}"),
            Fault::OneWay(pair) => write!(f, "one-way {pair}"),
            Fault::BlockUdp { port, pair: None } => write!(f, "block-udp {port}"),
            Fault::BlockUdp { port, pair: Some(pair) } => write!(f, "block-udp {port} {pair}"),
            Fault::OneWayUdp { port, pair } => write!(f, "one-way-udp {port} {pair}"),
            Fault::Mtu { pair, size } => write!(f, "mtu {pair} {size}"),
            Fault::Loss { pair, percent } => write!(f, "loss {pair} {percent}"),
            Fault::Kill { node } => write!(f, "kill {node}"),
            Fault::Stop { node } => write!(f, "stop {node}"),
        }
    }
}

impl fmt::Display for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.from, self.to)
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.node().map_or(OUTSIDE, LabNode::as_str))
    }
}

impl FromStr for End {
    type Err = LabelError;

    fn from_str(text: &str) -> Result<End, LabelError> {
        if text == OUTSIDE { Ok(End::Outside) } else { text.parse().map(End::Node) }
    }
}

impl TryFrom<String> for End {
    type Error = LabelError;

    fn try_from(text: String) -> Result<End, LabelError> {
        text.parse()
    }
}

impl From<End> for String {
    fn from(end: End) -> String {
        end.to_string()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pair(from: &str, to: &str) -> Pair {
        Pair { from: from.parse().unwrap(), to: to.parse().unwrap() }
    }

    #[test]
    fn faults_round_trip_through_json() {
        let node: LabNode = "n3".parse().unwrap();
        let faults = [
            (Fault::Partition(pair("n1", "n2")), json!({"kind": "partition", "from": "n1", "to": "n2"})),
            (Fault::BlockUdp { port: 8472, pair: None }, json!({"kind": "block-udp", "port": 8472})),
            (
                Fault::BlockUdp { port: 8472, pair: Some(pair("n1", "outside")) },
                json!({"kind": "block-udp", "port": 8472, "from": "n1", "to": "outside"}),
            ),
            (
                Fault::Mtu { pair: pair("n1", "n2"), size: 1400 },
                json!({"kind": "mtu", "from": "n1", "to": "n2", "size": 1400}),
            ),
            (Fault::Kill { node }, json!({"kind": "kill", "node": "n3"})),
        ];
        for (fault, text) in faults {
            assert_eq!(serde_json::to_value(&fault).unwrap(), text);
            assert_eq!(serde_json::from_value::<Fault>(text).unwrap(), fault);
        }
    }

    #[test]
    fn order_of_ends_matters_only_for_one_way_faults() {
        let loss = |from, to| Fault::Loss { pair: pair(from, to), percent: 10 };
        assert!(loss("n1", "n2").is_same(&loss("n2", "n1")));
        assert!(!loss("n1", "n2").is_same(&loss("n1", "n3")));
        assert!(!Fault::OneWay(pair("n1", "n2")).is_same(&Fault::OneWay(pair("n2", "n1"))));
    }
}
