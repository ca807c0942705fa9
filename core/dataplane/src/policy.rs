//! Who may talk to whom, as rows: what the table of policies holds beside what is constant in it.
//!
//! A connection is judged where it is forwarded, where the node sends something in a pod's name, and where a pod sends to
//! the node, by what its ends are and not by which way a packet goes: its client is
//! the source of its first packet, its server the source of the answers, whatever addresses were translated between. A
//! pod's address leads to its identity, there the server's port leads to remotes, and there the other end's address leads
//! to a verdict. What local pods send to those of other nodes is judged here by the policies of those, too: this node knows
//! who has an address of its own before the others do. What was allowed bears the epoch in its conntrack mark and is not
//! asked again until the epoch changes.
//!
//! Links of the node itself lead to identities, too, at stages of their own ([`HostBinding`]).

mod hosts;

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use tartan_model::{Cidr, IfName, Mac};
pub use tartan_model::{Direction, Stage, StageVerdict};

pub use hosts::{FailsafeRule, HostBinding};

/// The name of the table, of family inet.
pub const TABLE: &str = "tartan-policy";

/// The bits of a conntrack mark that are ours.
pub const MARK_MASK: u32 = 0x7fff_0000;
/// The lowest of them.
pub const MARK_SHIFT: u32 = 16;

/// The number that a judged connection bears in its conntrack mark: 1 to 32767. A connection without a number, or with
/// another than that of now, is judged by its next packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Epoch(u16);

impl Epoch {
    /// The last.
    pub const LAST: Epoch = Epoch(0x7fff);
    /// The first of the upper half.
    const MIDDLE: u16 = 0x4000;

    /// The epoch of this number, from 0: numbers come round again.
    pub const fn of(number: u64) -> Epoch {
        // The rest is below 0x7fff.
        Epoch((number % Epoch::LAST.0 as u64) as u16 + 1)
    }

    /// The number, 1 to 32767.
    pub const fn number(self) -> u16 {
        self.0
    }

    /// The conntrack mark that it is.
    pub const fn mark(self) -> u32 {
        (self.0 as u32) << MARK_SHIFT
    }

    /// Whether it is in the upper half of the numbers. Who enters a half takes its marks off all connections before:
    /// they are of long ago.
    pub const fn is_upper(self) -> bool {
        self.0 >= Epoch::MIDDLE
    }
}

/// Stands for remotes of one kind: a hash of all that they are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct PeerSetId(pub u64);

/// Stands for an identity of one kind: a hash of all that it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct IdentityId(pub u64);

/// Stands for a set of addresses: a hash of what picks them, whichever they are now.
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

/// A row of the table of policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyRow {
    /// The table with all that is constant in it, and the epoch of now.
    #[serde(rename = "judge")]
    Table(PolicyTable),
    /// Addresses that several rules name together.
    AddressSet(AddressSet),
    /// Other ends that are told apart by their address.
    PeerSet(PeerSet),
    /// An other end that the ranges of its remotes do not tell.
    PeerSetEntry(PeerSetEntry),
    /// Pods that no policy tells apart, in one direction.
    Identity(Identity),
    /// An address that is judged in one direction: of a local pod, or of one elsewhere that receives from local pods.
    #[serde(rename = "judged")]
    AddressBinding(AddressBinding),
    /// An address of a local pod.
    Own(Own),
    /// The MAC address of a bridged pod whose policies this table has. Stray frames of other senders are dropped.
    Station(Mac),
    /// A link of the node, or all others, at a stage in a direction.
    #[serde(rename = "hostjudged")]
    HostBinding(HostBinding),
    /// Connections of the node that pass whatever policies say.
    #[serde(rename = "open")]
    Failsafe(FailsafeRule),
}

/// The table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PolicyTable {
    /// Whether what is constant is as it was written (see [`crate::Ruleset::intact`]).
    pub intact: bool,
    /// The epoch of now.
    pub epoch: Epoch,
    /// The stages at which links of the node are judged; none costs packets nothing. If there are any, [`Stage::Local`] is one, and
    /// with [`Stage::BeforeDnat`] comes [`Stage::Forwarded`].
    pub stages: BTreeSet<Stage>,
}

/// Addresses that several rules name together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AddressSet {
    /// Their kind.
    pub id: AddressSetId,
    /// Ranges, first and last, of one family each, in order; no two overlap or touch.
    pub ranges: Arc<[(IpAddr, IpAddr)]>,
}

/// Other ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerSet {
    /// Their kind.
    pub id: PeerSetId,
    /// Whose other ends they are.
    pub direction: Direction,
    /// They are looked up by the addresses in a packet's header, before any translation.
    pub by_packet: bool,
    /// What leads there is logged when it begins.
    pub is_logged: bool,
    /// Ranges of addresses, first and last, of one family each, in order; no two share an address. None if there are tiers.
    pub ranges: Vec<(IpAddr, IpAddr, StageVerdict)>,
    /// What becomes of all others. If there are tiers it is the end of the last.
    pub otherwise: StageVerdict,
    /// Tiers that ask for sets of addresses, one after the other. The last passes nothing on.
    pub tiers: Vec<PeerTier>,
}

/// The rules of a tier, as far as they tell other ends apart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerTier {
    /// Sets of addresses in the order in which they are asked, and what becomes of those in it; None is the next tier.
    pub steps: Vec<(AddressSetId, Option<StageVerdict>)>,
    /// What becomes of all others; None is the next tier.
    pub end: Option<StageVerdict>,
}

/// An other end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerSetEntry {
    /// Its remotes.
    pub set: PeerSetId,
    /// Its address.
    pub address: IpAddr,
    /// What becomes of it.
    pub judgement: StageVerdict,
}

/// An identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Identity {
    /// Its kind.
    pub id: IdentityId,
    /// The direction.
    pub direction: Direction,
    /// Where it is asked; what pods are asked is [`Stage::Local`].
    pub stage: Stage,
    /// Classes of ports, in order; no two share a port of the server and one of the client.
    pub ports: Vec<PortClass>,
    /// The remotes for all other ports and protocols.
    pub otherwise: PeerSetId,
    /// A word for people: the policies. At most 100 bytes.
    pub about: String,
    /// It belongs to pods of other nodes. For ingress it evaluates only what local pods send, and for egress only stray frames.
    pub is_remote: bool,
}

/// Ports that a policy does not tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct PortClass {
    /// The protocol above IP (IANA protocol numbers).
    pub protocol: u8,
    /// The server's first port; of ICMP a type, times 256, and a code.
    pub first: u16,
    /// Its last port.
    pub last: u16,
    /// The client's ports, first and last.
    pub clients: (u16, u16),
    /// Who is there to be judged.
    pub peers: PeerSetId,
}

impl PortClass {
    /// Every port.
    pub const ALL: (u16, u16) = (0, u16::MAX);
}

/// An address that is judged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AddressBinding {
    /// The direction.
    pub direction: Direction,
    /// The address.
    pub address: IpAddr,
    /// Its identity.
    pub identity: IdentityId,
    /// A word for people: the pod. At most 100 bytes.
    pub about: String,
}

/// An address of a local pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Own {
    /// The address.
    pub address: IpAddr,
    /// It is judged in some direction: what conntrack takes for no connection is not let through, and what it sends itself
    /// is.
    pub is_isolated: bool,
    /// What it sends to this node is judged, too.
    pub is_judged_to_node: bool,
}

/// What tells a row of the table of policies from others. The order is that of building: a row depends only on rows before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyKey {
    /// There is one table.
    #[serde(rename = "judge")]
    Table,
    /// By their kind.
    AddressSet(AddressSetId),
    /// By their kind.
    PeerSet(PeerSetId),
    /// By remotes and address.
    PeerSetEntry(PeerSetId, IpAddr),
    /// By its kind.
    Identity(IdentityId),
    /// By address and direction.
    #[serde(rename = "judged")]
    AddressBinding(IpAddr, Direction),
    /// By address.
    Own(IpAddr),
    /// By MAC address.
    Station(Mac),
    /// By stage, direction and link, behind whose name come zeros; only zeros are all others.
    #[serde(rename = "hostjudged")]
    HostBinding(Stage, Direction, [u8; IfName::MAX]),
    /// By all that it is.
    #[serde(rename = "open")]
    Failsafe(Direction, Cidr, u8, Option<u16>),
}

impl PolicyRow {
    /// Its key.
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
        }
    }
}

impl PeerSet {
    /// The sets of addresses that it asks for, some of them several times.
    pub fn address_sets(&self) -> impl Iterator<Item = AddressSetId> + '_ {
        self.tiers.iter().flat_map(|tier| &tier.steps).map(|(id, _)| *id)
    }
}

impl fmt::Display for PolicyRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PolicyRow::Table(row) => {
                write!(f, "policy epoch {}", row.epoch.number())?;
                write!(f, "{}", if row.stages.is_empty() { "" } else { " with the node's own links" })?;
                write!(f, "{}", if row.intact { "" } else { " of somebody else's making" })
            }
            PolicyRow::AddressSet(row) => {
                let word = if row.ranges.len() == 1 { "range" } else { "ranges" };
                write!(f, "policy addresses {} of {} {word}", row.id, row.ranges.len())
            }
            PolicyRow::PeerSet(row) => row.fmt(f),
            PolicyRow::PeerSetEntry(row) => {
                write!(f, "policy remotes {} {} {}", row.set, row.judgement, row.address)
            }
            PolicyRow::Identity(row) => row.fmt(f),
            PolicyRow::AddressBinding(row) => {
                write!(f, "policy {} {} as {}{}", row.direction, row.address, row.identity, by(&row.about))
            }
            PolicyRow::Own(row) => {
                write!(f, "policy own {}{}", row.address, if row.is_isolated { " isolated" } else { "" })?;
                write!(f, "{}", if row.is_judged_to_node { " also towards its node" } else { "" })
            }
            PolicyRow::Station(mac) => write!(f, "policy station {mac}"),
            PolicyRow::HostBinding(row) => row.fmt(f),
            PolicyRow::Failsafe(row) => row.fmt(f),
        }
    }
}

impl fmt::Display for PeerSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy remotes {} {}", self.id, self.direction)?;
        write!(f, "{}", if self.by_packet { " by packet" } else { "" })?;
        write!(f, "{}", if self.is_logged { " logged" } else { "" })?;
        for (first, last, judgement) in &self.ranges {
            write!(f, " {judgement} {first}")?;
            if first != last {
                write!(f, "-{last}")?;
            }
        }
        for tier in &self.tiers {
            write!(f, " tier")?;
            tier.steps.iter().try_for_each(|(set, judgement)| write!(f, " {} {set}", word(*judgement)))?;
            write!(f, " end {}", word(tier.end))?;
        }
        write!(f, " else {}", self.otherwise)
    }
}

/// What a rule or a tier comes to.
fn word(judgement: Option<StageVerdict>) -> String {
    judgement.map_or_else(|| "pass".into(), |judgement| judgement.to_string())
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy identity {} {}", self.id, self.direction)?;
        if self.stage != Stage::Local {
            write!(f, " {}", hosts::word(self.stage))?;
        }
        for PortClass { protocol, first, last, clients, peers } in &self.ports {
            write!(f, " {protocol}/{first}-{last}")?;
            if *clients != PortClass::ALL {
                write!(f, " from {}-{}", clients.0, clients.1)?;
            }
            write!(f, " by {peers}")?;
        }
        write!(f, " else by {}{}", self.otherwise, by(&self.about))?;
        write!(f, "{}", if self.is_remote { " of pods elsewhere" } else { "" })
    }
}

/// A word for people behind a row, if there is one.
fn by(about: &str) -> String {
    if about.is_empty() { String::new() } else { format!(" ({about})") }
}
