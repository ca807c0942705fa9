//! The mesh's status and warnings, as shown to users.

use std::net::{IpAddr, SocketAddr};

use tartan_model::{Code, Names, NodeId, NodeName};

use crate::life::{Life, Peer};
use crate::members::MemberState;
use crate::mesh::Mesh;
use crate::{Charter, Moment, NUMBERS};

/// How long this node waits for other nodes' answers before it warns the user.
const WARNING_DELAY: Moment = Moment::from_secs(5);
/// Maximum number of node names in a warning.
const MAX_NAMES: usize = 3;

/// A warning about the state of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    pub code: Code,
    /// A description of the problem and its remedy.
    pub message: String,
}

/// This node's view of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The mesh's identity: its id, founder and creation time.
    pub charter: Charter,
    /// True if this node has finished joining.
    pub is_member: bool,
    /// All current and recently removed nodes, sorted by name.
    pub members: Vec<MemberStatus>,
}

/// The status of one node in the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub name: NodeName,
    pub node: NodeId,
    /// The address at which the node receives gossip.
    pub address: Option<SocketAddr>,
    /// The external address of the node's NAT router, if that router blocks incoming connections.
    pub behind_nat: Option<IpAddr>,
    pub state: MemberState,
    /// When the node entered `state`, in milliseconds since 1970, or 0 if unknown.
    pub since_ms: u64,
    /// How many block numbers the node owns.
    pub owned: u16,
    /// How many of its block numbers the node uses.
    pub in_use: u16,
}

impl Mesh {
    /// Returns this node's view of the mesh.
    pub fn status(&self) -> Status {
        let table = &self.ring.table;
        let states = self.members.states();
        let owned = table.owned(NUMBERS);
        let status = |(peer, life): (&Peer, &Life)| {
            let known = states.get(peer).copied().unwrap_or((MemberState::Dead, 0));
            let (state, since_ms) = match known {
                _ if *peer == self.me => (MemberState::Alive, life.run.ms),
                _ if !life.run.is_member => (MemberState::Joining, life.run.ms),
                known => known,
            };
            MemberStatus {
                name: life.name.clone(),
                node: life.node,
                address: life.addresses.first().copied(),
                behind_nat: life.hidden_behind(),
                state,
                since_ms,
                owned: owned.get(peer).copied().unwrap_or_default(),
                in_use: life.in_use,
            }
        };
        let mut members: Vec<MemberStatus> = table.lives().iter().map(status).collect();
        let now = self.env.now;
        let forgotten = |(life, since): (&Life, Moment)| {
            let ago = u64::try_from(now.moment.saturating_sub(since).as_millis()).unwrap_or(u64::MAX);
            let (state, since_ms) = (MemberState::Forgotten, now.wall_ms.saturating_sub(ago));
            MemberStatus { state, since_ms, ..status((&life.peer(), life)) }
        };
        members.extend(table.departed().map(forgotten));
        members.sort_by(|one, other| one.name.cmp(&other.name));
        Status { charter: self.charter.clone(), is_member: self.ring.is_member(), members }
    }

    /// Returns the current warnings for the user.
    pub fn notes(&self) -> Vec<Note> {
        let mut notes = self.registration_notes();
        let (missing, waited) = self.ring.missing_answers(self.env.now.moment);
        if !missing.is_empty() && waited >= WARNING_DELAY {
            let what = "unowned address blocks can be reused once every node has answered";
            let message = format!("{what}: {}", advice(&missing));
            notes.push(Note { code: Code::RecountWaits, message });
        }
        if self.ring.is_full() {
            let message = "every address block is in use: delete pods, or add a pool".into();
            notes.push(Note { code: Code::RangeFull, message });
        }
        let name = |node: &NodeId| {
            let life = self.ring.table.life_of(node);
            life.map_or_else(|| format!("node {node}"), |life| life.name.to_string())
        };
        for (key, conflict) in self.records.conflicts() {
            let (kept, lost) = (name(&conflict.kept), name(&conflict.lost));
            let message = format!(
                "{key} was written on {kept} and on {lost} during a network partition: the version from \
                 {kept} is in use; if the other one was right, apply it again"
            );
            notes.push(Note { code: Code::ObjectOverwritten, message });
        }
        let removed: Vec<&str> = self.records.outdated().collect();
        if !removed.is_empty() {
            let message = format!(
                "this node could not reach the mesh for more than a week and removed the objects that the \
                 other nodes no longer have; apply them again if you need them: {}",
                removed.join(", ")
            );
            notes.push(Note { code: Code::ObjectsRemoved, message });
        }
        notes
    }

    fn registration_notes(&self) -> Vec<Note> {
        if let Some(refusal) = self.ring.refusal() {
            return vec![Note { code: Code::NameInUse, message: refusal.into() }];
        }
        let (missing, waited) = self.ring.missing_witnesses(self.env.now.moment);
        if self.ring.is_member() || waited < WARNING_DELAY {
            return Vec::new();
        }
        let message = if missing.is_empty() {
            "no member of the mesh answers: start one, or open the mesh's port for UDP and TCP".into()
        } else {
            format!(
                "this node is waiting for two members (or the only one) to confirm its join: {}",
                advice(&missing)
            )
        };
        vec![Note { code: Code::JoinWaits, message }]
    }
}

/// Returns a message that names the nodes that have not answered, and says what to do about them.
fn advice(missing: &[&Life]) -> String {
    let names = Names::first(MAX_NAMES, missing.iter().map(|life| &life.name));
    let first = missing.first().map(|life| life.name.as_str()).unwrap_or_default();
    let verb = if missing.len() == 1 { "has" } else { "have" };
    let remedy =
        "start its agent, or make it reachable from this node; only if its machine is permanently gone";
    format!("{names} {verb} not answered; {remedy}: tartan mesh forget {first}")
}
