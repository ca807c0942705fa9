//! The mesh of many nodes, on a network made of data: it loses, delays and repeats messages, and can be divided.
//!
//! A node adds pods in the numbers that its mesh gives it. [`MeshSimulation::duplicate`] tells whether two nodes have pods in one
//! number, which must not be.

mod disk;
mod node;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tartan_gossip::{Charter, Input, MeshId, NUMBERS, Output, Own, Start};
use tartan_model::NodeId;

use crate::random::Random;
pub use node::{Happening, MeshNode};

/// The port of the mesh.
const PORT: u16 = 8474;
/// What sealing, UDP and IP add to a message, in bytes.
const OVERHEAD: usize = 42 + 28;
/// After so many calls at one time the nodes do not come to rest.
const RESTLESS: usize = 1_000_000;

/// A message on its way: when it arrives, its number, the nodes that sent and get it, and its content.
type Flight = Reverse<(Duration, u64, usize, usize, Vec<u8>)>;

/// Nodes of a mesh, and the network between them.
pub struct MeshSimulation {
    /// The nodes.
    pub nodes: Vec<MeshNode>,
    /// Of a hundred messages so many are lost, and as many repeated or late.
    pub trouble: usize,
    /// How many bytes were sent, with all headers.
    pub bytes: usize,
    /// Decides everything that is left to chance.
    pub random: Random,
    now: Duration,
    charter: Charter,
    wire: BinaryHeap<Flight>,
    timers: BinaryHeap<Reverse<(Duration, usize)>>,
    /// Pairs of nodes that do not reach each other, the smaller first.
    cuts: BTreeSet<(usize, usize)>,
    /// Numbers messages, tickets and nodes' ids.
    count: u64,
}

impl MeshSimulation {
    /// A mesh that has just been founded by its first node.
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

    /// A new node that joins through others; returns its number.
    pub fn join(&mut self) -> usize {
        let name = format!("n{}", self.nodes.len());
        self.join_as(&name)
    }

    /// The same with a name that may be another's.
    pub fn join_as(&mut self, name: &str) -> usize {
        // Rather nodes that run.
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

    /// Starts a node's agent again, and its machine if that is off.
    pub fn start(&mut self, node: usize) {
        self.begin(node, Start::Join(self.charter.clone()));
    }

    /// Kills a node's agent.
    pub fn kill(&mut self, node: usize) {
        self.node(node).kill();
    }

    /// Kills a node's agent after so many more of its outputs.
    pub fn kill_after(&mut self, node: usize, outputs: usize) {
        self.node(node).fuse = Some(outputs);
    }

    /// Kills nobody after all.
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

    /// Copies a node's disk.
    pub fn back_up(&mut self, node: usize) {
        self.node(node).back_up();
    }

    /// Switches a node's machine off, and puts the copy of its disk back.
    pub fn restore(&mut self, node: usize) {
        self.node(node).restore();
    }

    /// Kills a node's agent, and deletes its state. With `keeps_id` that of the node is kept elsewhere.
    pub fn lose_disk(&mut self, node: usize, keeps_id: bool) {
        let id = if keeps_id { self.node(node).own.node } else { self.next_id() };
        let others = self.nodes.iter().filter(|node| node.mesh.is_some());
        let contacts: Vec<SocketAddr> = others.map(|node| node.address).collect();
        let node = self.node(node);
        node.contacts = contacts.into_iter().filter(|contact| *contact != node.address).collect();
        node.lose_disk(id);
    }

    /// Divides the network: nodes reach those on their side only.
    pub fn divide(&mut self, sides: &[bool]) {
        let pairs = (0..sides.len()).flat_map(|one| (0..one).map(move |other| (other, one)));
        self.cuts = pairs.filter(|(one, other)| sides.get(*one) != sides.get(*other)).collect();
    }

    /// Has two nodes not reach each other.
    pub fn cut(&mut self, one: usize, other: usize) {
        self.cuts.insert((one.min(other), one.max(other)));
    }

    /// Has all nodes reach each other again.
    pub fn heal(&mut self) {
        self.cuts.clear();
    }

    /// Gives a node's mesh something.
    pub fn input(&mut self, node: usize, input: Input) {
        let now = self.now;
        let outputs = self.node(node).call(input, now);
        self.carry_out(node, outputs);
    }

    /// Has a node ask for a number, where it adds pods then.
    pub fn claim(&mut self, node: usize) {
        let ticket = self.next_number();
        let input = self.node(node).claim(ticket, NUMBERS);
        self.input(node, input);
    }

    /// Has a node delete its pods in one of its own numbers.
    pub fn release(&mut self, node: usize) {
        let own = self.node(node).pods.iter().find(|(_, is_own)| **is_own).map(|(number, _)| *number);
        if let Some(number) = own {
            self.node(node).pods.remove(&number);
            self.input(node, Input::Put { key: format!("block/pods/{number}"), value: None });
            self.input(node, Input::Release(number));
        }
    }

    /// Has a node forget another one.
    pub fn forget(&mut self, by: usize, node: usize, is_forced: bool) {
        let (ticket, now) = (self.next_number(), self.now);
        let forgotten = self.node(node);
        let (name, wall_ms) = (forgotten.own.name.clone(), forgotten.now(now).wall_ms);
        self.input(by, Input::Forget { ticket, node: name, is_forced });
        let is_done = |it: &Happening| matches!(it, Happening::Answered(of, Ok(_)) if *of == ticket);
        if self.node(by).happenings.iter().any(is_done) {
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
        sender.note_forgetting();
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
        // The last two bytes of an address are the node's number.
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

    /// Lets time pass.
    #[track_caller]
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until(end, |_| false);
        self.now = end;
    }

    /// Lets time pass until something holds, but at most so long; returns how long that was.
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
            assert!(calls < RESTLESS, "the nodes do not come to rest");
            self.now = self.now.max(next);
            if message == Some(next) {
                self.deliver();
            } else {
                self.ring_timer();
            }
            // Looking at all nodes takes longer than what happens in between.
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
        // Whoever was cut off meanwhile gets nothing any more.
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

    /// Two nodes that have pods in one number, in words, unless one of them was forgotten while they ran.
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
