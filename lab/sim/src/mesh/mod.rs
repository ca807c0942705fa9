//! Simulates the gossip mesh of many nodes, on a network that drops, delays and duplicates messages and can be partitioned.
//!
//! The mesh assigns ring numbers, each of which stands for an address block, and nodes add pods in their blocks.
//! [`MeshSimulation::duplicate`] checks the invariant that no two nodes have pods in the same block.

mod disk;
mod node;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tartan_gossip::{Charter, Input, MeshId, NUMBERS, Output, Own, Start};
use tartan_model::NodeId;

use crate::random::Random;
pub use node::{MeshNode, NodeEvent};

/// UDP port of the mesh protocol.
const PORT: u16 = 8474;
/// Bytes that encryption and the UDP and IP headers add to a message.
const OVERHEAD: usize = 42 + 28;
/// Maximum number of events at one simulated instant. More than this indicates an endless loop.
const MAX_EVENTS_PER_INSTANT: usize = 1_000_000;

/// A message in flight: arrival time, sequence number, sender, receiver and payload.
type InFlightMessage = Reverse<(Duration, u64, usize, usize, Vec<u8>)>;

/// The nodes of a simulated mesh, and the network between them.
pub struct MeshSimulation {
    /// All nodes. Methods identify a node by its index in this list.
    pub nodes: Vec<MeshNode>,
    /// Percentage of messages that are dropped. The same percentage is delivered a second time, up to 3 s late.
    pub trouble: usize,
    /// Total number of bytes sent, including all headers.
    pub bytes: usize,
    /// The source of all randomness in the simulation.
    pub random: Random,
    now: Duration,
    charter: Charter,
    wire: BinaryHeap<InFlightMessage>,
    timers: BinaryHeap<Reverse<(Duration, usize)>>,
    /// Pairs of nodes that cannot reach each other, with the smaller index first.
    cuts: BTreeSet<(usize, usize)>,
    /// Counter that generates message sequence numbers, tickets and node IDs.
    count: u64,
}

impl MeshSimulation {
    /// Creates a mesh that contains only its founding node.
    pub fn found(seed: u64) -> MeshSimulation {
        let founder = "n0".parse().expect("a name");
        let charter = Charter { id: MeshId([7; 16]), founder, founded_ms: 0 };
        let mut simulation = MeshSimulation {
            nodes: Vec::new(),
            trouble: 0,
            bytes: 0,
            random: Random::new(seed),
            now: Duration::from_secs(100),
            charter: charter.clone(),
            wire: BinaryHeap::new(),
            timers: BinaryHeap::new(),
            cuts: BTreeSet::new(),
            count: 0,
        };
        let node = simulation.add("n0", Vec::new());
        simulation.begin(node, Start::Found(charter));
        simulation
    }

    /// Adds a node that joins through existing nodes, and returns its index.
    pub fn join(&mut self) -> usize {
        let name = format!("n{}", self.nodes.len());
        self.join_as(&name)
    }

    /// Like [`MeshSimulation::join`], but with a given name, which another node may already have.
    pub fn join_as(&mut self, name: &str) -> usize {
        // Prefer running nodes as contacts.
        let mut nodes: Vec<&MeshNode> = self.nodes.iter().collect();
        nodes.sort_by_key(|node| node.mesh.is_none());
        let contacts = nodes.into_iter().map(|node| node.address).take(3).collect();
        let node = self.add(name, contacts);
        self.begin(node, Start::Join(self.charter.clone()));
        node
    }

    fn add(&mut self, name: &str, contacts: Vec<SocketAddr>) -> usize {
        let number = u16::try_from(self.nodes.len()).expect("a few thousand nodes");
        let [high, low] = number.to_be_bytes();
        let own = Own { node: self.next_id(), name: name.parse().expect("a name"), machine: number.into() };
        // Some clocks are wrong by up to an hour.
        let skew_ms = if self.random.percent(30) { self.random.below(3_600_000) as u64 } else { 0 };
        let mut node = MeshNode::new(own, (Ipv4Addr::new(192, 168, high, low), PORT).into(), skew_ms);
        node.contacts = contacts;
        self.nodes.push(node);
        usize::from(number)
    }

    fn next_id(&mut self) -> NodeId {
        NodeId::from_bytes(u128::from(self.next_number()).to_be_bytes())
    }

    fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    fn begin(&mut self, node: usize, start: Start) {
        let (seed, now) = (self.random.number(), self.now);
        let outputs = self.node(node).start(start, seed, now);
        self.carry_out(node, outputs);
    }

    fn node(&mut self, node: usize) -> &mut MeshNode {
        self.nodes.get_mut(node).expect("there is such a node")
    }

    /// Restarts a node's agent, and powers on its machine if that is off.
    pub fn start(&mut self, node: usize) {
        self.begin(node, Start::Join(self.charter.clone()));
    }

    /// Kills a node's agent.
    pub fn kill(&mut self, node: usize) {
        self.node(node).kill();
    }

    /// Arranges for a node's agent to be killed after it has produced `outputs` more outputs.
    pub fn kill_after(&mut self, node: usize, outputs: usize) {
        self.node(node).fuse = Some(outputs);
    }

    /// Cancels all kills scheduled with [`MeshSimulation::kill_after`].
    pub fn calm(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.fuse = None);
    }

    /// Switches a node's machine off.
    pub fn lose_power(&mut self, node: usize) {
        self.node(node).lose_power();
    }

    /// Sets a node's clock ahead.
    pub fn skip_days(&mut self, node: usize, days: u64) {
        self.node(node).skip_days(days);
    }

    /// Saves a backup of a node's disk.
    pub fn back_up(&mut self, node: usize) {
        self.node(node).back_up();
    }

    /// Switches a node's machine off, and restores its disk from the backup.
    pub fn restore(&mut self, node: usize) {
        self.node(node).restore();
    }

    /// Kills a node's agent and wipes its disk. The node gets a new ID unless `keeps_id` is true.
    pub fn lose_disk(&mut self, node: usize, keeps_id: bool) {
        let id = if keeps_id { self.node(node).own.node } else { self.next_id() };
        let others = self.nodes.iter().filter(|node| node.mesh.is_some());
        let contacts: Vec<SocketAddr> = others.map(|node| node.address).collect();
        let node = self.node(node);
        node.contacts = contacts.into_iter().filter(|contact| *contact != node.address).collect();
        node.lose_disk(id);
    }

    /// Partitions the network. Nodes can reach each other only if they have the same value in `sides`.
    pub fn divide(&mut self, sides: &[bool]) {
        let pairs = (0..sides.len()).flat_map(|one| (0..one).map(move |other| (other, one)));
        self.cuts = pairs.filter(|(one, other)| sides.get(*one) != sides.get(*other)).collect();
    }

    /// Blocks all messages between two nodes.
    pub fn cut(&mut self, one: usize, other: usize) {
        self.cuts.insert((one.min(other), one.max(other)));
    }

    /// Removes all partitions and blocked pairs.
    pub fn heal(&mut self) {
        self.cuts.clear();
    }

    /// Passes an input to a node's mesh, and processes the outputs.
    pub fn input(&mut self, node: usize, input: Input) {
        let now = self.now;
        let outputs = self.node(node).call(input, now);
        self.carry_out(node, outputs);
    }

    /// Makes a node claim a ring number (an address block). The node adds pods there once the claim succeeds.
    pub fn claim(&mut self, node: usize) {
        let ticket = self.next_number();
        let input = self.node(node).claim(ticket, NUMBERS);
        self.input(node, input);
    }

    /// Makes a node delete its pods in one of its own blocks, and release that block's ring number.
    pub fn release(&mut self, node: usize) {
        let own = self.node(node).pods.iter().find(|(_, is_own)| **is_own).map(|(number, _)| *number);
        if let Some(number) = own {
            self.node(node).pods.remove(&number);
            self.input(node, Input::Put { key: format!("block/pods/{number}"), value: None });
            self.input(node, Input::Release(number));
        }
    }

    /// Makes the node `by` remove `node` from the mesh's membership.
    pub fn forget(&mut self, by: usize, node: usize, is_forced: bool) {
        let (ticket, now) = (self.next_number(), self.now);
        let forgotten = self.node(node);
        let (name, wall_ms) = (forgotten.own.name.clone(), forgotten.now(now).wall_ms);
        self.input(by, Input::Forget { ticket, node: name, is_forced });
        let is_done = |it: &NodeEvent| matches!(it, NodeEvent::Answered(of, Ok(_)) if *of == ticket);
        if self.node(by).reported_events.iter().any(is_done) {
            self.node(node).forgotten_ms = Some(wall_ms);
        }
    }

    fn carry_out(&mut self, node: usize, outputs: Vec<Output>) {
        let mut count = self.count;
        let mut tickets = || {
            count += 1;
            count
        };
        let (mut letters, mut inputs) = (Vec::new(), Vec::new());
        let sender = self.nodes.get_mut(node).expect("there is such a node");
        for output in outputs {
            match &mut sender.fuse {
                Some(0) => {
                    sender.kill();
                    break;
                }
                Some(left) => *left -= 1,
                None => {}
            }
            let (letter, more) = sender.carry_out(output, &mut tickets);
            letters.extend(letter);
            inputs.extend(more);
        }
        sender.detect_rejoin();
        self.count = count;
        letters.into_iter().for_each(|(to, bytes)| self.post(node, to, bytes));
        inputs.into_iter().for_each(|input| self.input(node, input));
        self.schedule(node);
    }

    fn schedule(&mut self, number: usize) {
        let now = self.now;
        let node = self.node(number);
        let Some(due) = node.mesh.as_ref().and_then(|mesh| mesh.deadline()) else { return };
        let due = due.max(now);
        if node.scheduled.is_none_or(|scheduled| due < scheduled) {
            node.scheduled = Some(due);
            self.timers.push(Reverse((due, number)));
        }
    }

    fn post(&mut self, from: usize, to: SocketAddr, bytes: Vec<u8>) {
        self.bytes += bytes.len() + OVERHEAD;
        // The last two bytes of an address are the node's index.
        let SocketAddr::V4(to) = to else { return };
        let [.., high, low] = to.ip().octets();
        let to = usize::from(u16::from_be_bytes([high, low]));
        let is_cut = self.cuts.contains(&(from.min(to), from.max(to)));
        if is_cut || to >= self.nodes.len() || self.random.percent(self.trouble) {
            return;
        }
        let mut copies = vec![Duration::from_millis(2)];
        if self.random.percent(self.trouble) {
            copies.push(Duration::from_secs(3));
        }
        for latest in copies {
            let time = self.now + self.random.time(Duration::from_micros(100), latest);
            let number = self.next_number();
            self.wire.push(Reverse((time, number, from, to, bytes.clone())));
        }
    }

    /// Runs the simulation for the given duration.
    #[track_caller]
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until(end, |_| false);
        self.now = end;
    }

    /// Runs the simulation until `holds` returns true. Returns the elapsed time, or `None` if it is still false after `most`.
    #[track_caller]
    pub fn wait(&mut self, most: Duration, holds: impl Fn(&MeshSimulation) -> bool) -> Option<Duration> {
        let start = self.now;
        self.run_until(start + most, &holds);
        holds(self).then(|| self.now - start)
    }

    #[track_caller]
    fn run_until(&mut self, end: Duration, holds: impl Fn(&MeshSimulation) -> bool) {
        let (mut calls, mut looked) = (0, self.now);
        loop {
            let message = self.wire.peek().map(|Reverse((time, ..))| *time);
            let timer = self.timers.peek().map(|Reverse((time, _))| *time);
            let next = message.into_iter().chain(timer).min().filter(|next| *next <= end);
            let Some(next) = next else { return };
            calls = if next > self.now { 0 } else { calls + 1 };
            assert!(calls < MAX_EVENTS_PER_INSTANT, "the nodes do not become idle");
            self.now = self.now.max(next);
            if message == Some(next) {
                self.deliver();
            } else {
                self.ring_timer();
            }
            // Check the condition only every 10 ms, because inspecting all nodes costs more than processing the events.
            if self.now >= looked + Duration::from_millis(10) {
                looked = self.now;
                if holds(self) {
                    return;
                }
            }
        }
    }

    fn deliver(&mut self) {
        let Some(Reverse((_, _, from, to, bytes))) = self.wire.pop() else { return };
        // Drop the message if the nodes were partitioned while it was in flight.
        if !self.cuts.contains(&(from.min(to), from.max(to))) {
            let address = self.node(from).address;
            self.input(to, Input::Message(address, bytes));
        }
    }

    fn ring_timer(&mut self) {
        let Some(Reverse((time, number))) = self.timers.pop() else { return };
        let now = self.now;
        let node = self.node(number);
        if node.scheduled == Some(time) {
            node.scheduled = None;
        }
        let is_due = node.mesh.as_ref().and_then(|mesh| mesh.deadline()).is_some_and(|due| due <= now);
        if is_due {
            let outputs = node.tick(now);
            self.carry_out(number, outputs);
        } else {
            self.schedule(number);
        }
    }

    /// Returns a description of two nodes that have pods in the same block, if any. Pods that kept running while their node was
    /// removed from the mesh are ignored.
    pub fn duplicate(&self) -> Option<String> {
        let mut found = BTreeMap::new();
        for (place, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.forgotten_ms.is_none()) {
            for number in node.pods.keys().filter(|number| !node.excused.contains(*number)) {
                if let Some(other) = found.insert(*number, place) {
                    return Some(format!("nodes {other} and {place} both have pods in number {number}"));
                }
            }
        }
        None
    }
}
