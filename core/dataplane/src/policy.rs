//! Rows (kernel objects as values) for the nftables table that enforces network policy. They describe everything in the
//! table except its static rules.
//!
//! Policies are evaluated when the node forwards a packet, when it sends a packet on behalf of a pod, and when a pod
//! sends a packet to the node. Evaluation uses the connection's client and server, not the direction of the packet. The
//! client is the source of the first packet and the server is the source of the replies, regardless of any NAT between
//! them.
//!
//! A connection is evaluated in three lookups: the pod's address selects an [`Identity`], the server port selects a
//! [`PeerSet`], and the peer's address selects the verdict. An allowed connection stores the current [`Epoch`] in its
//! conntrack labels, and is not evaluated again until the epoch changes.
//!
//! Traffic from a local pod to a remote pod is also checked here against the remote pod's policies, because this node
//! knows which pod has a local address before the other nodes do ([`RemoteRow`]).
//!
//! The node's own network interfaces are bound to identities too, separately for each stage ([`HostBinding`]).

mod epoch;
mod hosts;
mod remote;
pub mod rules;

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use tartan_model::{Cidr, IfName, Mac};
pub use tartan_model::{Direction, Stage, StageVerdict};

pub use epoch::{Epoch, EpochLevel};
pub use hosts::{FailsafeRule, HostBinding};
pub use remote::{RemoteKey, RemotePorts, RemoteRow};

/// The name of the nftables table. Its family is `inet`.
pub const TABLE: &str = "tartan-policy";
/// The name of the copy that enforces the policies while [`TABLE`] is replaced.
pub const TEMPORARY_TABLE: &str = "tartan-policy-temporary";

/// Identifies a [`PeerSet`] (a map from addresses to verdicts) by a hash of its definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct PeerSetId(pub u64);

/// Identifies an [`Identity`] (the rules of pods with the same policies) by a hash of its definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct IdentityId(pub u64);

/// Identifies an [`AddressSet`] by a hash of the criteria that select its addresses. The ID stays the same when the
/// addresses change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct AddressSetId(pub u64);

impl fmt::Display for PeerSetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for IdentityId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for AddressSetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// An object in the policy table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyRow {
    /// The nftables table itself, with its static rules and the current policy generation.
    #[serde(rename = "judge")]
    Table(PolicyTable),
    /// A set of addresses that several rules share.
    AddressSet(AddressSet),
    /// A mapping from peer addresses to verdicts.
    PeerSet(PeerSet),
    /// The verdict for a single address in a peer set, which overrides the set's ranges.
    PeerSetEntry(PeerSetEntry),
    /// The rules in one direction for a group of pods that have the same policies.
    Identity(Identity),
    /// Binds a pod's address to its policy rules (an [`Identity`]) in one direction. The pod is either local, or a
    /// remote pod in a layer 2 segment, whose egress policies apply to its stray frames.
    #[serde(rename = "judged")]
    AddressBinding(AddressBinding),
    /// The address of a local pod.
    Own(LocalPodAddress),
    /// The MAC address of a bridged pod whose policies are in this table. Stray frames (broadcasts and other frames not
    /// addressed to the receiving pod) are dropped unless their sender has such an entry.
    Station(Mac),
    /// Binds one host interface, or all remaining ones, to policy rules for one netfilter stage and direction.
    #[serde(rename = "hostjudged")]
    HostBinding(HostBinding),
    /// A rule that allows connections to or from the node regardless of policy.
    #[serde(rename = "open")]
    Failsafe(FailsafeRule),
    /// A part of the ingress policies of remote pods.
    Remote(RemoteRow),
}

/// The state of the policy table as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PolicyTable {
    /// True if the table's static rules are known to be unchanged since they were written (see
    /// [`crate::Ruleset::intact`]).
    pub intact: bool,
    /// The current generation number of the policies.
    pub epoch: Epoch,
    /// The stages at which policies apply to the node's own interfaces. If the set is empty, host policies add no cost
    /// per packet. Otherwise it contains [`Stage::Local`], and [`Stage::BeforeDnat`] implies [`Stage::Forwarded`].
    pub stages: BTreeSet<Stage>,
    /// True if egress policies apply to some pod's traffic to this node. The chains for that slow every packet down.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub guards_node: bool,
}

impl PolicyTable {
    /// Returns true if the static rules are intact, and `new` evaluates connections with the same ones.
    pub fn has_rules_of(&self, new: &PolicyTable) -> bool {
        self.intact && self.stages == new.stages
    }
}

/// A set of addresses that several rules share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AddressSet {
    /// The ID by which policy rules ([`PeerTier::steps`]) refer to this set.
    pub id: AddressSetId,
    /// Sorted inclusive ranges, each within one address family. No two ranges overlap or are adjacent.
    pub ranges: Arc<[(IpAddr, IpAddr)]>,
}

/// Maps the address of a peer (the other end of a connection) to a verdict, using either ranges or tiers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerSet {
    /// The ID by which [`PortClass`] and [`PeerSetEntry`] refer to this set.
    pub id: PeerSetId,
    /// The direction of the connections: the peers are clients for ingress, and servers for egress.
    pub direction: Direction,
    /// True if the peer's address is read from the packet header, before any NAT, instead of from conntrack.
    pub by_packet: bool,
    /// True if new connections that reach this peer set are logged.
    pub is_logged: bool,
    /// Sorted inclusive address ranges with their verdicts. Each range is within one address family, and no two
    /// overlap. Empty if the set has tiers.
    pub ranges: Vec<(IpAddr, IpAddr, StageVerdict)>,
    /// The verdict for all other addresses. If the set has tiers, this equals the last tier's [`PeerTier::end`].
    pub otherwise: StageVerdict,
    /// Tiers of address set lookups, evaluated in order. The last tier always gives a verdict.
    pub tiers: Vec<PeerTier>,
}

/// The rules of one policy tier, reduced to their conditions on the peer's address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerTier {
    /// The sets to check, in order, each with the verdict for its members. `None` passes to the next tier.
    pub steps: Vec<(PeerLookup, Option<StageVerdict>)>,
    /// The verdict if no step matches. `None` passes to the next tier.
    pub end: Option<StageVerdict>,
}

/// A set in which a tier looks up the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum PeerLookup {
    Addresses(AddressSetId),
    /// The servers that the client has [looked up](crate::lookups::learned) by a name of this set.
    Names {
        names: u64,
    },
}

impl fmt::Display for PeerLookup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PeerLookup::Addresses(id) => id.fmt(f),
            PeerLookup::Names { names } => write!(f, "names {names:016x}"),
        }
    }
}

/// The verdict for a single address in a peer set, which overrides the set's ranges.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerSetEntry {
    /// The peer set that contains this entry.
    pub set: PeerSetId,
    /// The peer's address.
    pub address: IpAddr,
    /// The verdict for connections with this peer.
    #[serde(rename = "judgement")]
    pub verdict: StageVerdict,
}

/// The rules in one direction for a group of endpoints that have the same policies. Maps ports to peer sets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Identity {
    /// The ID by which pods' addresses and host interfaces are bound to these rules.
    pub id: IdentityId,
    /// The direction of the connections that these rules apply to.
    pub direction: Direction,
    /// The netfilter stage at which these rules are evaluated. Always [`Stage::Local`] for pods.
    pub stage: Stage,
    /// Sorted port ranges. No two match the same combination of protocol, server port and client port.
    pub ports: Vec<PortClass>,
    /// The map from peer addresses to verdicts for all other ports and protocols.
    pub otherwise: PeerSetId,
    /// A human-readable description that names the policies. At most 100 bytes.
    pub about: String,
    /// True for the egress rules of pods on other nodes. They apply only to stray frames (broadcasts and other frames
    /// not addressed to the receiver).
    pub is_remote: bool,
}

/// A range of ports that the policies treat the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct PortClass {
    /// The IANA protocol number, such as 6 for TCP.
    pub protocol: u8,
    /// The first server port of the range. For ICMP, this is `type * 256 + code`.
    pub first: u16,
    /// The last server port of the range, inclusive.
    pub last: u16,
    /// The inclusive range of client ports.
    pub clients: (u16, u16),
    /// The map from peer addresses to verdicts for connections on these ports.
    pub peers: PeerSetId,
}

impl PortClass {
    /// The range that contains every port.
    pub const ALL: (u16, u16) = (0, u16::MAX);
}

/// Binds a pod's address to the policy rules that apply to it in one direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AddressBinding {
    /// The direction of the connections, as seen from the pod.
    pub direction: Direction,
    /// The pod's address.
    pub address: IpAddr,
    /// The set of policy rules that applies to the pod.
    pub identity: IdentityId,
    /// A human-readable description that names the pod. At most 100 bytes.
    pub about: String,
}

/// The address of a local pod, with flags for the table's static rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LocalPodAddress {
    /// The pod's address.
    pub address: IpAddr,
    /// True if policies apply to the pod in at least one direction. Packets that conntrack cannot assign to a
    /// connection are then dropped, and traffic from the pod to itself is allowed.
    pub is_isolated: bool,
    /// True if the pod has egress policies, and they also apply to its traffic to this node.
    #[serde(rename = "is_judged_to_node")]
    pub filters_egress_to_node: bool,
}

/// The unique key of a [`PolicyRow`]. Keys sort in creation order: an object depends only on objects with smaller keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyKey {
    /// The key of the only [`PolicyTable`].
    #[serde(rename = "judge")]
    Table,
    AddressSet(AddressSetId),
    PeerSet(PeerSetId),
    /// The key of a [`PeerSetEntry`]: its peer set and the peer's address.
    PeerSetEntry(PeerSetId, IpAddr),
    Identity(IdentityId),
    #[serde(rename = "judged")]
    AddressBinding(IpAddr, Direction),
    /// The key of a local pod's address ([`LocalPodAddress`]).
    Own(IpAddr),
    /// The key of a bridged pod's MAC address ([`PolicyRow::Station`]).
    Station(Mac),
    /// The key of a [`HostBinding`]. The interface name is padded with zeros, and all zeros means all other interfaces.
    #[serde(rename = "hostjudged")]
    HostBinding(Stage, Direction, [u8; IfName::MAX]),
    /// The key of a [`FailsafeRule`]: its direction, peers, protocol and port.
    #[serde(rename = "open")]
    Failsafe(Direction, Cidr, u8, Option<u16>),
    Remote(RemoteKey),
}

impl PolicyKey {
    /// Returns the identity, peer set or address set that this object is, or is an entry of.
    ///
    /// Such a definition affects no verdict until a binding refers to it, directly or through other definitions.
    pub fn definition(self) -> Option<PolicyKey> {
        match self {
            PolicyKey::PeerSetEntry(id, _) => Some(PolicyKey::PeerSet(id)),
            PolicyKey::Remote(RemoteKey::Entry(id, _)) => Some(PolicyKey::Remote(RemoteKey::PeerSet(id))),
            PolicyKey::AddressSet(_)
            | PolicyKey::PeerSet(_)
            | PolicyKey::Identity(_)
            | PolicyKey::Remote(RemoteKey::PeerSet(_) | RemoteKey::Identity(_)) => Some(self),
            PolicyKey::Table
            | PolicyKey::AddressBinding(..)
            | PolicyKey::Own(_)
            | PolicyKey::Station(_)
            | PolicyKey::HostBinding(..)
            | PolicyKey::Failsafe(..)
            | PolicyKey::Remote(RemoteKey::Binding(_)) => None,
        }
    }
}

impl PolicyRow {
    /// Returns the object's unique key.
    pub fn key(&self) -> PolicyKey {
        match self {
            PolicyRow::Table(_) => PolicyKey::Table,
            PolicyRow::AddressSet(row) => PolicyKey::AddressSet(row.id),
            PolicyRow::PeerSet(row) => PolicyKey::PeerSet(row.id),
            PolicyRow::PeerSetEntry(row) => PolicyKey::PeerSetEntry(row.set, row.address),
            PolicyRow::Identity(row) => PolicyKey::Identity(row.id),
            PolicyRow::AddressBinding(row) => PolicyKey::AddressBinding(row.address, row.direction),
            PolicyRow::Own(row) => PolicyKey::Own(row.address),
            PolicyRow::Station(mac) => PolicyKey::Station(*mac),
            PolicyRow::HostBinding(row) => row.key(),
            PolicyRow::Failsafe(FailsafeRule { direction, peers, protocol, port }) => {
                PolicyKey::Failsafe(*direction, *peers, *protocol, *port)
            }
            PolicyRow::Remote(row) => PolicyKey::Remote(row.key()),
        }
    }
}

impl PeerSet {
    /// Returns the address sets that the tiers refer to, possibly with duplicates.
    pub fn address_sets(&self) -> impl Iterator<Item = AddressSetId> + '_ {
        let steps = self.tiers.iter().flat_map(|tier| &tier.steps);
        steps.filter_map(|(set, _)| if let PeerLookup::Addresses(id) = set { Some(*id) } else { None })
    }
}

impl fmt::Display for PolicyRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PolicyRow::Table(row) => {
                write!(f, "policy epoch {}", row.epoch.number())?;
                write!(f, "{}", if row.stages.is_empty() { "" } else { " with host endpoints" })?;
                write!(f, "{}", if row.intact { "" } else { " modified by another program" })
            }
            PolicyRow::AddressSet(row) => {
                let word = if row.ranges.len() == 1 { "range" } else { "ranges" };
                write!(f, "policy addresses {} of {} {word}", row.id, row.ranges.len())
            }
            PolicyRow::PeerSet(row) => row.fmt(f),
            PolicyRow::PeerSetEntry(row) => {
                write!(f, "policy remotes {} {} {}", row.set, row.verdict, row.address)
            }
            PolicyRow::Identity(row) => row.fmt(f),
            PolicyRow::AddressBinding(row) => {
                write!(
                    f,
                    "policy {} {} as {}{}",
                    row.direction,
                    row.address,
                    row.identity,
                    description_suffix(&row.about)
                )
            }
            PolicyRow::Own(row) => {
                write!(f, "policy own {}{}", row.address, if row.is_isolated { " isolated" } else { "" })?;
                write!(f, "{}", if row.filters_egress_to_node { " also towards its node" } else { "" })
            }
            PolicyRow::Station(mac) => write!(f, "policy station {mac}"),
            PolicyRow::HostBinding(row) => row.fmt(f),
            PolicyRow::Failsafe(row) => row.fmt(f),
            PolicyRow::Remote(row) => row.fmt(f),
        }
    }
}

impl fmt::Display for PeerSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy remotes {} {}", self.id, self.direction)?;
        write!(f, "{}", if self.by_packet { " by packet" } else { "" })?;
        write!(f, "{}", if self.is_logged { " logged" } else { "" })?;
        for (first, last, verdict) in &self.ranges {
            write!(f, " {verdict} {first}")?;
            if first != last {
                write!(f, "-{last}")?;
            }
        }
        for tier in &self.tiers {
            write!(f, " tier")?;
            tier.steps
                .iter()
                .try_for_each(|(set, verdict)| write!(f, " {} {set}", format_verdict(*verdict)))?;
            write!(f, " end {}", format_verdict(tier.end))?;
        }
        write!(f, " else {}", self.otherwise)
    }
}

/// Formats the verdict of a policy rule or tier. `None` passes to the next tier.
fn format_verdict(verdict: Option<StageVerdict>) -> String {
    verdict.map_or_else(|| "pass".into(), |verdict| verdict.to_string())
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy identity {} {}", self.id, self.direction)?;
        if self.stage != Stage::Local {
            write!(f, " {}", hosts::stage_name(self.stage))?;
        }
        for PortClass { protocol, first, last, clients, peers } in &self.ports {
            write!(f, " {protocol}/{first}-{last}")?;
            if *clients != PortClass::ALL {
                write!(f, " from {}-{}", clients.0, clients.1)?;
            }
            write!(f, " by {peers}")?;
        }
        write!(f, " else by {}{}", self.otherwise, description_suffix(&self.about))?;
        write!(f, "{}", if self.is_remote { " of remote pods" } else { "" })
    }
}

/// Formats an object's description as a suffix in parentheses, or returns an empty string if there is none.
fn description_suffix(about: &str) -> String {
    if about.is_empty() { String::new() } else { format!(" ({about})") }
}
