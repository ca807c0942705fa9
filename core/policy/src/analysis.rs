//! The effect of policies on all connections: what a change would do, which rules do nothing, and who may talk to whom.
//!
//! The written rules are asked, as `explain` does. Parties that no rule distinguishes are one group, and each rule is asked once
//! for all groups that it does not distinguish.

mod differences;
mod graph;
mod groups;
mod inquiry;
mod lint;
mod numbered;
mod pairs;
mod rows;
mod sides;
mod site;
mod spans;
mod unmatched;
mod words;

use std::net::IpAddr;

use tartan_model::{Direction, Family, Verdict};

use crate::form::PolicyId;
use crate::{Rulebook, Selector};

pub use differences::{differences, differences_beside_open_ports};
pub use graph::edges;
pub use groups::groups_left_out;
pub use lint::lint;
pub use rows::RuleNames;
pub use site::{Site, UnknownParty};
pub use unmatched::unmatched;
pub use words::{Words, words};

/// The most groups that are compared, or drawn.
pub const MOST_GROUPS: usize = 1_000;

/// A pod, a node or an address that opens connections, or serves them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Party {
    /// Its name: `shop/web` of a pod, `node:n1` of a node. An address that stands for others like it has itself as its name, as has
    /// one that a node has on another link.
    pub name: String,
    /// Its addresses. The first of a family is the one that others call. A node calls pods with the last.
    pub addresses: Vec<IpAddr>,
    /// The node's name, if it is one, or one of its addresses.
    pub node: Option<String>,
}

/// Rules, and everybody whom they may be about.
pub struct Survey<'a, K> {
    /// The rules.
    pub book: &'a Rulebook<K>,
    /// Everybody. Names are unique.
    pub parties: &'a [Party],
    /// Whose rules are asked about connections from one address to another: from the client's to the server's.
    pub asked: &'a dyn Fn(IpAddr, IpAddr) -> AskedEnds,
}

/// The ends of a connection whose rules are asked about it. `C` stands for a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AskedEnds<C = IpAddr> {
    /// Neither: it is allowed whatever they say.
    Neither,
    /// The client's only.
    Client,
    /// Both. The server's rules see this client: a pod's connection may arrive with the address of its node.
    Both(C),
}

/// Returns the ports of a node, by its name, that are open for everybody of a family whatever rules say: protocol, first and last port.
/// The direction is the node's own.
pub type OpenPorts<'a> = &'a dyn Fn(&str, Direction, Family) -> Vec<(u8, u16, u16)>;

/// A rule that decides, or the end of a tier.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Decider {
    /// Whose side: the client's egress or the server's ingress.
    pub direction: Direction,
    /// The policy; at the end of a tier the first of those that are about the endpoint.
    pub policy: PolicyId,
    /// The rule as it is written, counted from 0; None at the end of a tier.
    pub rule: Option<usize>,
}

/// What another set of rules would change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Differences {
    /// Connections that would get another verdict.
    pub changes: Vec<Change>,
    /// How many groups were not compared, as there are more than [`MOST_GROUPS`].
    pub left_out: u64,
}

/// Connections that would get another verdict: from each of these to each of those.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The clients' names.
    pub from: Vec<String>,
    /// The servers' names.
    pub to: Vec<String>,
    /// The protocol above IP (IANA).
    pub protocol: u8,
    /// The servers' ports, first and last, in order; of ICMP types, times 256, and codes.
    pub ports: Vec<(u16, u16)>,
    /// What becomes of them now.
    pub before: Verdict,
    /// What would.
    pub after: Verdict,
    /// The only calls that are allowed in them now, as `GET /api/**`; all of them if there is none here.
    pub calls_before: Vec<String>,
    /// Those that would be.
    pub calls_after: Vec<String>,
    /// What would decide; None if nothing would, so that they are allowed.
    pub by: Option<Decider>,
}

/// A rule that does not do what it seems to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// The policy.
    pub policy: PolicyId,
    /// The rule among those of its direction, counted from 0; None if it is the whole policy.
    pub rule: Option<usize>,
    /// What sort of finding it is: `RuleNeverDecides`, `SelectorMatchesNothing`, `AllowsEverything`, `NobodyAsks`,
    /// `HbonePortShut`, `AnswersDenied`, `GroupAddressDenied` or `AnalysisIncomplete`.
    pub code: &'static str,
    /// What is wrong, and what to do.
    pub message: String,
    /// The selector that nobody fits, if that is wrong.
    pub selector: Option<Selector>,
}

/// Connections that are allowed: from each of these to each of those.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edge {
    /// The clients' names.
    pub from: Vec<String>,
    /// The servers' names.
    pub to: Vec<String>,
    /// The protocol above IP (IANA).
    pub protocol: u8,
    /// The servers' ports, as in [`Change::ports`].
    pub ports: Vec<(u16, u16)>,
    /// The only calls that are allowed in them, as in [`Change::calls_before`].
    pub calls: Vec<String>,
}
