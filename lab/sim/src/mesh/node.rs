//! A node of a mesh with the part of its agent that the mesh deals with: it adds pods, and remembers where they are.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use tartan_gossip::{Answer, Input, Mesh, Now, Output, Own, Refusal, Start};
use tartan_model::NodeId;

use super::disk::Disk;

/// The clocks of all nodes are after this, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_800_000_000_000;
/// The key of a block's record, before its number.
const BLOCK: &str = "block/pods/";

/// Something that a node's mesh has reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Happening {
    /// An input was answered.
    Answered(u64, Result<Answer, Refusal>),
    /// Another machine has the node's name.
    NameTaken,
    /// Another node wants an address of this one.
    LoanAsked(u64),
    /// An address is the node's own again.
    LoanEnded(IpAddr),
}

/// A node.
pub struct MeshNode {
    /// Which node it is.
    pub own: Own,
    /// Where it takes messages.
    pub address: SocketAddr,
    /// Its mesh; None while no agent runs.
    pub mesh: Option<Mesh>,
    /// What was reported.
    pub happenings: Vec<Happening>,
    /// The numbers in which it has pods, and whether those numbers are its own.
    pub pods: BTreeMap<u16, bool>,
    /// Numbers in which its pods may meet those of others, as it was forgotten while they ran.
    pub excused: BTreeSet<u16>,
    /// When it was forgotten, by its clock, until it is a member again.
    pub forgotten_ms: Option<u64>,
    /// How far its clock is ahead.
    skew_ms: u64,
    disk: Disk,
    /// The disk as it was once.
    backup: Option<Disk>,
    /// The machine was switched off since an agent ran last.
    was_off: bool,
    /// The agent is killed after so many more outputs.
    pub(super) fuse: Option<usize>,
    /// Claims that were not answered.
    claims: BTreeSet<u64>,
    pub(super) scheduled: Option<Duration>,
    pub(super) contacts: Vec<SocketAddr>,
}

/// The address that a pod has in a number.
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
            happenings: Vec::new(),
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
        let ms = u64::try_from(moment.as_millis()).expect("a short time");
        Now { moment, wall_ms: EPOCH_MS + self.skew_ms + ms }
    }

    pub(super) fn skip_days(&mut self, days: u64) {
        self.skew_ms += days * 24 * 3600 * 1000;
    }

    /// The mesh of a node that runs.
    pub fn mesh(&self) -> &Mesh {
        self.mesh.as_ref().expect("the agent runs")
    }

    /// Whether its agent runs, and is a member.
    pub fn is_member(&self) -> bool {
        self.mesh.as_ref().is_some_and(|mesh| mesh.status().is_member)
    }

    /// Starts the agent; `start` is for a node without any state.
    pub(super) fn start(&mut self, start: Start, seed: u64, moment: Duration) -> Vec<Output> {
        let is_same_boot = !mem::take(&mut self.was_off);
        let start = if self.disk.is_empty() {
            start
        } else {
            Start::Resume { entries: self.disk.entries(), is_same_boot }
        };
        let mut bytes = [0; 32];
        bytes.iter_mut().zip(seed.to_le_bytes()).for_each(|(byte, seed)| *byte = seed);
        let mesh = Mesh::new(self.own.clone(), start, bytes, self.now(moment)).expect("the disk is whole");
        let mesh = self.mesh.insert(mesh);
        let mut outputs = mesh.take_outputs();
        // Until the mesh says that a number is this node's, it may be another's.
        self.pods.values_mut().for_each(|is_own| *is_own = false);
        self.claims.clear();
        outputs.extend(self.call(Input::Addresses(vec![self.address]), moment));
        outputs.extend(self.call(Input::Contacts(self.contacts.clone()), moment));
        outputs
    }

    /// Kills the agent; the machine and its pods go on.
    pub(super) fn kill(&mut self) {
        self.mesh = None;
        self.fuse = None;
    }

    /// Switches the machine off: its pods are gone, and what was not written for good.
    pub(super) fn lose_power(&mut self) {
        self.kill();
        self.disk.lose_power();
        self.was_off = true;
        self.pods.clear();
        self.excused.clear();
    }

    /// Keeps a copy of the disk.
    pub(super) fn back_up(&mut self) {
        self.backup = Some(self.disk.clone());
    }

    /// Switches the machine off, and puts the copy back if there is one.
    pub(super) fn restore(&mut self) {
        self.lose_power();
        if let Some(backup) = self.backup.take() {
            self.disk = backup;
        }
    }

    /// Loses everything that the node knows; pods go on.
    pub(super) fn lose_disk(&mut self, node: NodeId) {
        self.kill();
        self.disk = Disk::default();
        self.own.node = node;
    }

    /// Gives the mesh something, and returns what it wants done.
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

    /// Asks for a number; for this one if the node has pods there.
    pub(super) fn claim(&mut self, ticket: u64, wanted: u16) -> Input {
        self.claims.insert(ticket);
        Input::Claim { ticket, wanted, below: tartan_gossip::NUMBERS }
    }

    /// How many claims wait.
    pub fn waiting(&self) -> usize {
        self.claims.len()
    }

    /// Does what the mesh wants, but for messages, which it returns. Further inputs that follow come last.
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
                // An agent that was killed may not have said that it uses a number.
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
                self.happenings.push(Happening::Answered(ticket, answer));
            }
            // The simulated network has no NAT, so these only follow a change of address.
            Output::Offer(..) | Output::Fetch(..) | Output::Seen(_) => {}
            Output::NameTaken(_) => self.happenings.push(Happening::NameTaken),
            Output::LoanAsked { loan, .. } => self.happenings.push(Happening::LoanAsked(loan)),
            Output::LoanEnded { address, .. } => self.happenings.push(Happening::LoanEnded(address)),
            Output::BarrierAsked(barrier) => inputs.push(Input::Settled { barrier, reasons: Vec::new() }),
        }
        (None, inputs)
    }

    fn guests(&self) -> Input {
        let others = self.pods.iter().filter(|(_, is_own)| !**is_own);
        Input::Guests(others.map(|(number, _)| (*number, pod_address(*number))).collect())
    }

    /// Notes whether the node knows that it was forgotten. Pods that ran then may meet those of others.
    pub(super) fn note_forgetting(&mut self) {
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
