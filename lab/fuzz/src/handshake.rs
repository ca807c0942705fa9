//! Fuzz test of the handshake between two nodes, with an attacker in the middle who reads, replays, modifies and forges
//! datagrams.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use tartan_handshake::{
    Ciphers, Config, Engine, FIRST_BYTE, Identity, Output, PasswordFile, PasswordKeys, PeerConfig,
};
use tartan_model::{Encryption, NodeId};

use crate::bgp::choices::Choices;

const SECOND: Duration = Duration::from_secs(1);
/// Simulated time that the nodes get to agree on keys. It is long enough for both to retry even at their maximum backoff.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(700);
/// The index of an address that belongs to neither node.
const STRANGER: usize = 2;

/// Checks that, whatever the attacker does, a node only sends with keys that its peer generated, and that both nodes agree once
/// the attack stops. The fuzzer input is a list of steps.
#[test]
fn handshakes() {
    bolero::check!().for_each(|input: &[u8]| {
        let mut choices = Choices::new(input);
        let mut wire = Wire::new();
        while let Some(step) = choices.next() {
            wire.step(step, &mut choices);
        }
        wire.clean();
    });
}

struct Wire {
    nodes: [Engine; 2],
    now: Duration,
    /// Datagrams in flight, each with the index of its receiver.
    waiting: Vec<(usize, Vec<u8>)>,
    /// All datagrams sent so far, which the attacker can replay.
    seen: Vec<Vec<u8>>,
    /// Each node's receive keys, by SPI.
    drawn: [BTreeMap<u32, [u8; 36]>; 2],
    /// Bytes received from and sent to the `STRANGER` address, to check for traffic amplification.
    strangers: [usize; 2],
}

fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 9, 0, u8::try_from(node + 1).unwrap()], 8473))
}

fn id(node: usize) -> NodeId {
    NodeId::from_bytes([u8::try_from(node + 1).unwrap(); 16])
}

fn engine(node: usize) -> Engine {
    static PASSWORDS: LazyLock<PasswordKeys> = LazyLock::new(|| {
        let file = PasswordFile::parse(b"old\nnew").unwrap();
        PasswordKeys::derive(&file, &"example".parse().unwrap()).unwrap()
    });
    let byte = u8::try_from(node + 1).unwrap();
    let config = Config {
        node: id(node),
        identity: Identity::new([byte; 32]),
        cluster: "example".parse().unwrap(),
        passwords: PASSWORDS.clone(),
        ciphers: Ciphers::automatic(true),
        has_esp: true,
        accepts_unknown_addresses: true,
    };
    let mut engine = Engine::new(config, BTreeMap::new(), [byte; 32], SECOND);
    let peer =
        PeerConfig { address: Some(address(1 - node)), published: None, encryption: Encryption::Required };
    engine.set_peer(id(1 - node), Some(peer), SECOND);
    engine
}

impl Wire {
    fn new() -> Wire {
        Wire {
            nodes: [engine(0), engine(1)],
            now: SECOND,
            waiting: Vec::new(),
            seen: Vec::new(),
            drawn: [BTreeMap::new(), BTreeMap::new()],
            strangers: [0; 2],
        }
    }

    fn step(&mut self, step: u8, choices: &mut Choices<'_>) {
        let to = usize::from(step / 8 % 2);
        // The source address that the receiver sees.
        let from = if (step / 16).is_multiple_of(4) { STRANGER } else { 1 - to };
        match step % 8 {
            0..=3 => self.deliver(),
            4 => {
                let lost = choices.below(256).min(self.waiting.len());
                self.waiting.drain(..lost);
            }
            5 => self.wait(SECOND / 20 * choices.below(256) as u32),
            6 if !self.seen.is_empty() => {
                let mut datagram = self.seen[choices.below(self.seen.len())].clone();
                let place = choices.below(datagram.len());
                datagram[place] ^= choices.next().unwrap_or(0);
                self.receive(from, to, &datagram);
            }
            _ => {
                let header = [FIRST_BYTE, 1, choices.below(9) as u8];
                self.receive(from, to, &[header.as_slice(), choices.part()].concat());
            }
        }
    }

    /// Delivers the oldest datagram.
    fn deliver(&mut self) {
        if !self.waiting.is_empty() {
            let (to, datagram) = self.waiting.remove(0);
            self.receive(1 - to, to, &datagram);
        }
    }

    fn receive(&mut self, from: usize, to: usize, datagram: &[u8]) {
        if from == STRANGER {
            self.strangers[0] += datagram.len();
        }
        self.nodes[to].receive(address(from), datagram, self.now);
        self.process_outputs(to);
    }

    fn wait(&mut self, time: Duration) {
        self.now += time;
        for node in 0..2 {
            self.nodes[node].tick(self.now);
            self.process_outputs(node);
        }
    }

    /// Executes a node's pending outputs immediately.
    fn process_outputs(&mut self, node: usize) {
        loop {
            let outputs = self.nodes[node].take_outputs();
            if outputs.is_empty() {
                break;
            }
            for output in outputs {
                match output {
                    Output::Send(to, datagram) if to == address(STRANGER) => {
                        self.strangers[1] += datagram.len();
                        self.seen.push(datagram);
                    }
                    Output::Send(to, datagram) => {
                        assert_eq!(to, address(1 - node));
                        self.seen.push(datagram.clone());
                        self.waiting.push((1 - node, datagram));
                    }
                    Output::Protect(peer) => self.protect(node, peer),
                    Output::Pin(peer, key) => {
                        assert_eq!((peer, key), (id(1 - node), Identity::new([2 - node as u8; 32]).public()));
                    }
                }
            }
        }
        let [received, sent] = self.strangers;
        assert!(sent <= 2 * received, "amplification: sent {sent} bytes after receiving {received}");
    }

    fn protect(&mut self, node: usize, peer: NodeId) {
        let protection = self.nodes[node].protection(&peer);
        for agreement in protection.send.iter().chain(&protection.accept) {
            let keys = &agreement.keys.receive;
            self.drawn[node].insert(keys.spi, keys.sleeve);
        }
        if let Some(agreement) = &protection.send {
            let keys = &agreement.keys.send;
            assert_eq!(
                self.drawn[1 - node].get(&keys.spi),
                Some(&keys.sleeve),
                "the send key was not generated by the peer"
            );
        }
        self.nodes[node].applied(&peer, protection.revision, self.now);
    }

    /// Runs both nodes without interference until they agree on keys.
    fn clean(&mut self) {
        let end = self.now + AGREEMENT_TIMEOUT;
        while !self.is_agreed() {
            assert!(self.now < end, "{:?}", self.nodes.each_ref().map(|node| node.report().next()));
            while !self.waiting.is_empty() {
                self.deliver();
            }
            let due = self.nodes.iter().filter_map(|node| node.due(self.now)).min().unwrap_or(end);
            self.wait(due.saturating_sub(self.now).max(SECOND / 1000));
        }
    }

    fn is_agreed(&self) -> bool {
        let [one, other] = [0, 1].map(|node| self.nodes[node].protection(&id(1 - node)).send);
        one.zip(other).is_some_and(|(one, other)| {
            (&one.keys.send, &one.keys.receive) == (&other.keys.receive, &other.keys.send)
        })
    }
}
