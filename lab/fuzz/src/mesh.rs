//! Fuzz tests of a two-node mesh with a hostile member that replays, modifies and forges messages.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tartan_gossip::{Charter, Input, Mesh, MeshId, NUMBERS, Now, Output, Own, Sealer, Start};
use tartan_model::NodeId;

use crate::bgp::choices::Choices;

const SECOND: Duration = Duration::from_secs(1);
/// Number of ticks at the same instant after which a node counts as stuck in a busy loop.
const MAX_TICKS_PER_INSTANT: usize = 1000;
/// Maximum number of messages that a node may send in response to one message.
const MAX_RESPONSES: usize = 64;

fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 9, 0, u8::try_from(node + 1).unwrap()], 8474))
}

/// Checks that the nodes keep running and do not flood the network, whatever a member sends.
#[test]
fn messages() {
    bolero::check!().for_each(|input: &[u8]| {
        let mut choices = Choices::new(input);
        let mut wire = Wire::new();
        while let Some(step) = choices.next() {
            wire.step(step, &mut choices);
        }
        wire.wait(20 * SECOND);
    });
}

/// Checks that a message opens only if it was sealed with the key.
#[test]
fn sealed() {
    bolero::check!().for_each(|input: &[u8]| {
        let mut sealer = Sealer::new(vec![[1; 32].into()], [2; 32]);
        let sealed = sealer.seal(b"a message");
        let opened = sealer.open(input);
        assert!(opened.is_none() || input == sealed);
    });
}

struct Wire {
    nodes: [Mesh; 2],
    now: Duration,
    /// Messages in flight, each with the index of its receiver.
    waiting: VecDeque<(usize, Vec<u8>)>,
    /// All messages sent so far, which the hostile member can replay.
    seen: Vec<Vec<u8>>,
}

impl Wire {
    fn new() -> Wire {
        let charter = Charter { id: MeshId([7; 16]), founder: "n0".parse().unwrap(), founded_ms: 0 };
        let starts = [Start::Found(charter.clone()), Start::Join(charter)];
        let mut number = 0;
        let nodes = starts.map(|start| {
            number += 1;
            let name = format!("n{number}").parse().unwrap();
            let own = Own { node: NodeId::from_bytes([number; 16]), name, machine: number.into() };
            Mesh::new(own, start, [number; 32], now(SECOND)).unwrap()
        });
        let mut wire = Wire { nodes, now: SECOND, waiting: VecDeque::new(), seen: Vec::new() };
        for node in 0..2 {
            wire.input(node, Input::Addresses(vec![address(node)]));
            wire.input(node, Input::Contacts(vec![address(1 - node)]));
            wire.input(node, Input::Claim { ticket: 0, wanted: 0, below: NUMBERS });
        }
        wire
    }

    fn step(&mut self, step: u8, choices: &mut Choices<'_>) {
        let to = usize::from(step / 8 % 2);
        match step % 8 {
            0..=3 => self.deliver(),
            4 => {
                let lost = choices.below(256).min(self.waiting.len());
                self.waiting.drain(..lost);
            }
            5 => self.wait(SECOND / 20 * choices.below(256) as u32),
            6 if !self.seen.is_empty() => {
                let mut message = self.seen[choices.below(self.seen.len())].clone();
                for _ in 0..choices.below(4) {
                    let place = choices.below(256) * choices.below(256) % message.len();
                    message[place] ^= choices.next().unwrap_or(0);
                }
                self.receive(to, message);
            }
            _ => {
                let message = choices.part().to_vec();
                self.receive(to, message);
            }
        }
    }

    fn deliver(&mut self) {
        if let Some((to, message)) = self.waiting.pop_front() {
            self.receive(to, message);
        }
    }

    fn receive(&mut self, to: usize, message: Vec<u8>) {
        let before = self.seen.len();
        self.input(to, Input::Message(address(1 - to), message));
        assert!(self.seen.len() <= before + MAX_RESPONSES, "{} answers", self.seen.len() - before);
    }

    fn input(&mut self, node: usize, input: Input) {
        self.nodes[node].handle(input, now(self.now));
        self.collect(node);
    }

    fn collect(&mut self, node: usize) {
        for output in self.nodes[node].take_outputs() {
            match output {
                Output::Send(to, message) if !message.is_empty() => {
                    self.seen.push(message.clone());
                    self.waiting.extend((0..2).find(|node| address(*node) == to).map(|to| (to, message)));
                }
                Output::LoanAsked { loan, .. } => self.input(node, Input::Lend { loan, is_granted: true }),
                Output::BarrierAsked(barrier) => {
                    self.input(node, Input::Settled { barrier, reasons: Vec::new() });
                }
                _ => {}
            }
        }
    }

    /// Advances the clock by `time` and runs all timers that become due. Asserts that no node busy-loops.
    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let due = self.nodes.iter().filter_map(Mesh::deadline).min().filter(|due| *due <= end);
            let Some(due) = due else { break };
            self.now = self.now.max(due);
            for node in 0..2 {
                let mut calls = 0;
                while self.nodes[node].deadline().is_some_and(|due| due <= self.now) {
                    self.nodes[node].tick(now(self.now));
                    self.collect(node);
                    calls += 1;
                    assert!(calls < MAX_TICKS_PER_INSTANT, "node {node} is stuck in a busy loop");
                }
            }
        }
        self.now = end;
    }
}

fn now(moment: Duration) -> Now {
    Now { moment, wall_ms: 1_800_000_000_000 + moment.as_millis() as u64 }
}
