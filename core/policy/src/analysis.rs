//! Analyzes policies over all possible connections: which verdicts a change would alter ([`differences()`]), which
//! rules have no effect ([`lint()`]), and which connections are allowed ([`edges`]).
//!
//! Like `explain`, the analysis evaluates the rules directly and does not use the compiled tables. To keep this
//! affordable, parties (pods, nodes and addresses) that no rule distinguishes form one group, and an endpoint's rules
//! are evaluated only once for all groups that those rules treat alike.

mod address_names;
mod budget;
mod classes;
mod comparison;
mod differences;
mod evaluator;
mod felix;
mod graph;
mod groups;
mod interner;
mod lint;
mod offline;
mod pairs;
mod readdressing;
mod rows;
mod samples;
mod sides;
mod spans;
mod subjects;
mod tunnels;
mod unmatched;

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_model::{Direction, Family, Names, Verdict};

use crate::form::PolicyId;
use crate::ranges::without;
use crate::{Rulebook, Selector};

pub use address_names::{AddressNames, name_sample_addresses};
pub use budget::TooLarge;
pub use differences::{differences, differences_with_open_ports};
pub use felix::FelixWarning;
pub use graph::{edges, graph};
pub use lint::lint;
pub use offline::{OfflineCluster, UnknownParty};
pub use rows::{AT, RuleNames};
pub use samples::{more_addresses, sample_names};
pub use subjects::changed_subjects;
pub use unmatched::{uncompared_policies, unmatched};

/// The sample for all protocols that no rule names. Rules cannot name this number.
pub const OTHER_PROTOCOLS: u8 = 0;

/// A pod, a node or an IP address that can be the client or the server of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Party {
    /// `shop/web` for a pod, `node:n1` for a node. The name is the IP address itself for a sample address (one that
    /// represents a whole range), and for a node's address on an additional link.
    pub name: String,
    /// Within each family, clients connect to the first address. A node uses the last one as its source address towards
    /// pods.
    pub addresses: Vec<IpAddr>,
    /// The node's name, if this party is a node or one of a node's addresses.
    pub node: Option<String>,
}

/// A survey is the input of an analysis: one set of policies, and all parties that they may apply to.
pub struct Survey<'a, K> {
    /// The policies to analyze.
    pub rulebook: &'a Rulebook<K>,
    /// All clients and servers to consider. Their names are unique.
    pub parties: &'a [Party],
    /// Given a client address and a server address, returns the ends at which policy is evaluated.
    pub evaluated_ends: &'a dyn Fn(IpAddr, IpAddr) -> EvaluatedEnds,
}

/// The ends of a connection at which policy is evaluated. `C` identifies a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvaluatedEnds<C = IpAddr> {
    /// No policy is evaluated, so the connection is always allowed.
    Neither,
    /// Only the client's egress policy is evaluated.
    Client,
    /// Both ends are evaluated. The value is the client as the server's policy sees it: a pod's connection may be
    /// masqueraded to the address of its node.
    Both(C),
}

/// Returns the ports of the named node that stay open regardless of policy, as (protocol, first port, last port). The
/// direction is from the node's point of view.
pub type OpenPorts<'a> = &'a dyn Fn(&str, Direction, Family) -> Vec<(u8, u16, u16)>;

/// The rule that decides a verdict, or the tier's default action if no rule in the tier matched.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DecidingRule {
    /// Whether the client's egress policy or the server's ingress policy decides.
    pub direction: Direction,
    /// The policy that contains the rule. For a tier's default action, the tier's first policy that selects the
    /// endpoint.
    pub policy: PolicyId,
    /// Zero-based index of the rule in the policy object, or None for a tier's default action.
    pub rule: Option<usize>,
}

/// The result of comparing two sets of policies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Differences {
    /// Connections whose verdict would change.
    pub changes: Vec<Change>,
    /// A client and a server whose connections stay denied, but at the other end. The two nodes do not switch together.
    pub moved_denial: Option<[String; 2]>,
    /// Number of groups whose rules were not compared, because the analysis had used up its budget.
    pub left_out: u64,
    /// True if a client's egress policies give another verdict for a node's port, whatever that node's own policies say.
    pub changes_egress_to_nodes: bool,
    /// The client ports that rules distinguish, but that were not compared because there are too many.
    pub skipped_client_ports: Vec<u16>,
}

impl Differences {
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some([client, server]) = &self.moved_denial {
            warnings.push(format!(
                "a denial moves between egress and ingress, as from {client} to {server}; packets may pass until both nodes have \
                 the change, so apply the new denial first"
            ));
        }
        warnings
    }

    /// Describes the connections that may change although they were not compared.
    pub fn not_compared(&self) -> Vec<String> {
        let mut all = Vec::new();
        if !self.skipped_client_ports.is_empty() {
            let ports = Names::first(5, self.skipped_client_ports.iter());
            all.push(format!("connections from the source ports {ports}, because rules name too many"));
        }
        if self.changes_egress_to_nodes && self.changes.is_empty() {
            all.push(
                "connections that bypass a node's host policies, such as those to published ports".into(),
            );
        }
        all
    }
}

/// A verdict change that affects connections from every client in `from` to every server in `to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub from: Vec<String>,
    pub to: Vec<String>,
    /// IANA protocol number.
    pub protocol: u8,
    /// Server port ranges, inclusive and sorted. For ICMP, a port encodes the message as `type * 256 + code`.
    pub ports: Vec<(u16, u16)>,
    /// Set if the change applies to this client port, but not to the usual one.
    pub client_port: Option<u16>,
    /// The verdict under the current policies.
    pub before: Verdict,
    /// The verdict under the new policies.
    pub after: Verdict,
    /// The HTTP requests that the current policies allow, such as `GET /api/**`. Empty if requests are not restricted.
    pub requests_before: Vec<String>,
    /// The HTTP requests that the new policies allow. Empty if requests are not restricted.
    pub requests_after: Vec<String>,
    /// The rule that decides under the new policies. None if no rule decides, in which case the connections are
    /// allowed.
    pub decided_by: Option<DecidingRule>,
}

impl Change {
    /// Removes the changes of [`OTHER_PROTOCOLS`], unless there are no others. Most changes of all ports include them.
    pub fn drop_other_protocols(changes: &mut Vec<Change>) {
        if changes.iter().any(|change| change.protocol != OTHER_PROTOCOLS) {
            changes.retain(|change| change.protocol != OTHER_PROTOCOLS);
        }
    }

    /// Returns true if this change gives all connections of another the same new verdict.
    fn covers(&self, other: &Change) -> bool {
        let includes = |all: &[String], some: &[String]| {
            BTreeSet::from_iter(all).is_superset(&BTreeSet::from_iter(some))
        };
        (self.protocol, self.client_port, self.after) == (other.protocol, other.client_port, other.after)
            && without(&other.ports, &self.ports).is_empty()
            && includes(&self.from, &other.from)
            && includes(&self.to, &other.to)
    }
}

/// A lint finding: a policy or rule that probably does not do what its author intended.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub policy: PolicyId,
    /// Zero-based index of the rule within its direction, or None if the finding concerns the whole policy.
    pub rule: Option<usize>,
    /// The kind of finding, such as `RuleNeverDecides`.
    pub code: &'static str,
    /// Describes the problem and how to fix it.
    pub message: String,
    /// For `SelectorMatchesNothing`, the selector in question.
    pub selector: Option<Selector>,
    /// YAML documents that solve the problem.
    pub fixes: Vec<String>,
}

impl Finding {
    /// Returns a finding about a whole policy.
    fn new(policy: PolicyId, code: &'static str, message: String) -> Finding {
        Finding { policy, rule: None, code, message, selector: None, fixes: Vec::new() }
    }
}

/// An edge of the connectivity graph: every client in `from` may connect to every server in `to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edge {
    pub from: Vec<String>,
    pub to: Vec<String>,
    /// IANA protocol number.
    pub protocol: u8,
    /// Server port ranges, encoded as in [`Change::ports`].
    pub ports: Vec<(u16, u16)>,
    /// The allowed HTTP requests, such as `GET /api/**`. Empty if requests are not restricted.
    pub requests: Vec<String>,
    /// True if no rule at either end allows any of these ports: they are allowed only because nothing denies them.
    pub by_default: bool,
}
