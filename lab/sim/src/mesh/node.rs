//! A simulated mesh node, including the part of the agent that talks to the mesh: it adds pods and tracks their ring numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use tartan_gossip::{Answer, Input, Mesh, Now, Output, Own, Refusal, Start};
use tartan_model::NodeId;

use super::disk::Disk;

/// Start time of the nodes' wall clocks, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_800_000_000_000;
/// Key prefix of block records. The block's ring number follows.
const BLOCK: &str = "block/pods/";

/// An event that the mesh has reported to its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeEvent {
    /// The answer to the input with this ticket.
    Answered(u64, Result<Answer, Refusal>),
    /// Another machine has the node's name.
    NameTaken,
    /// Another node asks to borrow one of this node's addresses.
    LoanAsked(u64),
    /// A lent address was returned to this node.
    LoanEnded(IpAddr),
}

/// A simulated node: its gossip state, disk, clock and pods.
pub struct MeshNode {
    /// The node's identity.
    pub own: Own,
    /// The address on which the node receives messages.
    pub address: SocketAddr,
    /// The node's gossip state. `None` while the agent is not running.
    pub mesh: Option<Mesh>,
    /// All events that the mesh has reported, oldest first.
    pub reported_events: Vec<NodeEvent>,
    /// The ring numbers in whose blocks the node has pods. The value is true if the node owns that number.
    pub pods: BTreeMap<u16, bool>,
    /// Ring numbers in which duplicate addresses are tolerated, because the node was forgotten while its pods there kept
    /// running.
    pub excused: BTreeSet<u16>,
    /// The time at which the node was forgotten, by its own clock. Cleared when the node is a member again.
    pub forgotten_ms: Option<u64>,
    /// How far the node's wall clock is ahead of the simulation's clock.
    skew_ms: u64,
    disk: Disk,
    /// An earlier copy of the disk.
    backup: Option<Disk>,
    /// True if the machine has lost power since the agent last ran.
    was_off: bool,
    /// If set, the agent is killed after this many further outputs.
    pub(super) fuse: Option<usize>,
    /// Tickets of the claims that have not been answered yet.
    claims: BTreeSet<u64>,
    pub(super) scheduled: Option<Duration>,
    pub(super) contacts: Vec<SocketAddr>,
}

/// Returns the address of the simulated pod in the block of a ring number.
fn pod_address(number: u16) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    Ipv4Addr::new(10, 32 | high, low, 2).into()
}

impl MeshNode {
    pub(super) fn new(own: Own, address: SocketAddr, skew_ms: u64) -> MeshNode {
        MeshNode {
            own,
            address,
            mesh: None,
            reported_events: Vec::new(),
            pods: BTreeMap::new(),
            excused: BTreeSet::new(),
            forgotten_ms: None,
            skew_ms,
            disk: Disk::default(),
            backup: None,
            was_off: false,
            fuse: None,
            claims: BTreeSet::new(),
            scheduled: None,
            contacts: Vec::new(),
        }
    }

    pub(super) fn now(&self, moment: Duration) -> Now {
        let ms = u64::try_from(moment.as_millis()).expect("the time fits in u64");
        Now { moment, wall_ms: EPOCH_MS + self.skew_ms + ms }
    }

    pub(super) fn skip_days(&mut self, days: u64) {
        self.skew_ms += days * 24 * 3600 * 1000;
    }

    /// Returns the node's gossip state. Panics if the agent is not running.
    pub fn mesh(&self) -> &Mesh {
        self.mesh.as_ref().expect("the agent runs")
    }

    /// True if the agent is running and is a member of the mesh.
    pub fn is_member(&self) -> bool {
        self.mesh.as_ref().is_some_and(|mesh| mesh.status().is_member)
    }

    /// Starts the agent. `start` is used only if the disk is empty; otherwise the agent resumes from the disk.
    pub(super) fn start(&mut self, start: Start, seed: u64, moment: Duration) -> Vec<Output> {
        let is_same_boot = !mem::take(&mut self.was_off);
        let start = if self.disk.is_empty() {
            start
        } else {
            Start::Resume { entries: self.disk.entries(), is_same_boot }
        };
        let mut bytes = [0; 32];
        bytes.iter_mut().zip(seed.to_le_bytes()).for_each(|(byte, seed)| *byte = seed);
        let mesh =
            Mesh::new(self.own.clone(), start, bytes, self.now(moment)).expect("the saved state is valid");
        let mesh = self.mesh.insert(mesh);
        let mut outputs = mesh.take_outputs();
        // Until the mesh confirms that this node owns a number, it may belong to another node.
        self.pods.values_mut().for_each(|is_own| *is_own = false);
        self.claims.clear();
        outputs.extend(self.call(Input::Addresses(vec![self.address]), moment));
        outputs.extend(self.call(Input::Contacts(self.contacts.clone()), moment));
        outputs
    }

    /// Kills the agent. The machine and its pods keep running.
    pub(super) fn kill(&mut self) {
        self.mesh = None;
        self.fuse = None;
    }

    /// Switches the machine off. Its pods and all non-durable disk writes are lost.
    pub(super) fn lose_power(&mut self) {
        self.kill();
        self.disk.lose_power();
        self.was_off = true;
        self.pods.clear();
        self.excused.clear();
    }

    /// Saves a backup of the disk.
    pub(super) fn back_up(&mut self) {
        self.backup = Some(self.disk.clone());
    }

    /// Switches the machine off, and restores the disk from the backup if there is one.
    pub(super) fn restore(&mut self) {
        self.lose_power();
        if let Some(backup) = self.backup.take() {
            self.disk = backup;
        }
    }

    /// Kills the agent, wipes the disk and sets the node ID to `node`. Pods keep running.
    pub(super) fn lose_disk(&mut self, node: NodeId) {
        self.kill();
        self.disk = Disk::default();
        self.own.node = node;
    }

    /// Passes an input to the mesh, and returns the resulting outputs.
    pub(super) fn call(&mut self, input: Input, moment: Duration) -> Vec<Output> {
        let now = self.now(moment);
        let Some(mesh) = &mut self.mesh else { return Vec::new() };
        mesh.handle(input, now);
        mesh.take_outputs()
    }

    pub(super) fn tick(&mut self, moment: Duration) -> Vec<Output> {
        let now = self.now(moment);
        let Some(mesh) = &mut self.mesh else { return Vec::new() };
        mesh.tick(now);
        mesh.take_outputs()
    }

    /// Records a pending claim for a ring number, and returns its input. `wanted` is a number in which the node already has
    /// pods, if any.
    pub(super) fn claim(&mut self, ticket: u64, wanted: u16) -> Input {
        self.claims.insert(ticket);
        Input::Claim { ticket, wanted, below: tartan_gossip::NUMBERS }
    }

    /// Returns the number of unanswered claims.
    pub fn waiting(&self) -> usize {
        self.claims.len()
    }

    /// Handles one output of the mesh. Returns the message to send, if the output is one, and any follow-up inputs for the
    /// mesh.
    pub(super) fn carry_out(
        &mut self,
        output: Output,
        tickets: &mut impl FnMut() -> u64,
    ) -> (Option<(SocketAddr, Vec<u8>)>, Vec<Input>) {
        let mut inputs = Vec::new();
        match output {
            Output::Send(to, bytes) => return (Some((to, bytes)), inputs),
            Output::Save { entries, is_durable } => self.disk.write(entries, is_durable),
            Output::Record(key, value) => {
                let number = key.strip_prefix(BLOCK).and_then(|number| number.parse::<u16>().ok());
                if let Some(is_own) = number.and_then(|number| self.pods.get_mut(&number)) {
                    *is_own = value.as_deref() == Some(self.own.node.to_string().as_bytes());
                    inputs.push(self.guests());
                }
            }
            Output::Synced => {
                let (key, value) = (format!("node/{}", self.own.node), self.own.name.to_string());
                inputs.push(Input::Put { key, value: Some(value.into_bytes()) });
                // A killed agent may not have announced the numbers that it uses, so claim them again.
                let lost: Vec<u16> =
                    self.pods.iter().filter(|(_, is_own)| !**is_own).map(|(number, _)| *number).collect();
                inputs.push(self.guests());
                inputs.extend(lost.into_iter().map(|number| self.claim(tickets(), number)));
            }
            Output::Answered { ticket, answer } => {
                self.claims.remove(&ticket);
                if let Ok(Answer::Number(number)) = &answer {
                    self.excused.remove(number);
                    self.pods.insert(*number, true);
                    let value = self.own.node.to_string().into_bytes();
                    inputs.push(Input::Put { key: format!("{BLOCK}{number}"), value: Some(value) });
                    inputs.push(self.guests());
                }
                self.reported_events.push(NodeEvent::Answered(ticket, answer));
            }
            // The simulated network has no NAT, so these outputs occur only after an address change.
            Output::Offer(..) | Output::Fetch(..) | Output::Seen(_) => {}
            Output::NameTaken(_) => self.reported_events.push(NodeEvent::NameTaken),
            Output::LoanAsked { loan, .. } => self.reported_events.push(NodeEvent::LoanAsked(loan)),
            Output::LoanEnded { address, .. } => self.reported_events.push(NodeEvent::LoanEnded(address)),
            Output::BarrierAsked(barrier) => inputs.push(Input::Settled { barrier, reasons: Vec::new() }),
        }
        (None, inputs)
    }

    fn guests(&self) -> Input {
        let others = self.pods.iter().filter(|(_, is_own)| !**is_own);
        Input::Guests(others.map(|(number, _)| (*number, pod_address(*number))).collect())
    }

    /// Detects that a forgotten node has rejoined. Its pods in other nodes' blocks may have duplicate addresses, so those
    /// numbers are added to `excused`.
    pub(super) fn detect_rejoin(&mut self) {
        let Some(forgotten_ms) = self.forgotten_ms else { return };
        let Some(mesh) = &self.mesh else { return };
        let status = mesh.status();
        let own = status.members.iter().find(|member| member.node == self.own.node);
        if status.is_member && own.is_some_and(|own| own.since_ms > forgotten_ms) {
            let others = self.pods.iter().filter(|(_, is_own)| !**is_own);
            self.excused = others.map(|(number, _)| *number).collect();
            self.forgotten_ms = None;
        }
    }
}
