//! A simulated cluster. Each node has an engine and a data path, and the network loses, duplicates, reorders and replays
//! datagrams.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use tartan_handshake::{
    Ciphers, ClusterId, Config, Engine, Identity, Moment, Output, PasswordFile, PasswordKeys, PeerConfig,
    Protection,
};
use tartan_model::{Encryption, NodeId};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// A value that tests pass in place of a password file to select `authentication: nodeKeys`. A password may follow after a
/// space.
pub(crate) const NODE_KEYS: &str = "node keys";
const MILLISECOND: Duration = Duration::from_millis(1);

/// The fault rates of the simulated network, in percent of handshake datagrams. Data path packets always arrive.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NetworkFaults {
    pub(crate) loses: u64,
    pub(crate) repeats: u64,
    /// The rate at which an old datagram is sent again.
    pub(crate) replays: u64,
    pub(crate) slowest: Duration,
}

pub(crate) const NO_FAULTS: NetworkFaults =
    NetworkFaults { loses: 0, repeats: 0, replays: 0, slowest: MILLISECOND };
/// A network that loses every handshake datagram.
pub(crate) const TOTAL_LOSS: NetworkFaults =
    NetworkFaults { loses: 100, repeats: 0, replays: 0, slowest: MILLISECOND };
pub(crate) const HEAVY_FAULTS: NetworkFaults =
    NetworkFaults { loses: 20, repeats: 20, replays: 10, slowest: Duration::from_millis(300) };

/// Returns the keys of a password file. They are cached, because derivation is slow.
pub(crate) fn passwords(file: &str) -> PasswordKeys {
    static KEYS: LazyLock<BTreeMap<&str, PasswordKeys>> = LazyLock::new(|| {
        let cluster: ClusterId = "example".parse().unwrap();
        let keys = |file: &str| {
            PasswordKeys::derive(&PasswordFile::parse(file.as_bytes()).unwrap(), &cluster).unwrap()
        };
        ["old", "old\nnew", "new\nold", "new"].map(|file| (file, keys(file))).into()
    });
    match file.strip_prefix(NODE_KEYS) {
        Some(password) => PasswordKeys::for_node_keys(KEYS.get(password.trim())),
        None => KEYS[file].clone(),
    }
}

/// A simulated node.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) engine: Engine,
    pub(crate) encryption: Encryption,
    address: SocketAddr,
    /// The settings that the data path currently applies, by peer.
    data_path: BTreeMap<NodeId, Protection>,
    /// Pending data path changes, each with the time at which it takes effect.
    changes: Vec<(Moment, NodeId, Protection)>,
}

#[derive(Clone)]
enum Message {
    Handshake(Vec<u8>),
    /// A data path packet, with the SPI and keys that encrypted it, or `None` if it is unencrypted.
    Packet(Option<(u32, [u8; 36], [u8; 36])>),
}

/// The simulated nodes, network and clock.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) now: Moment,
    pub(crate) faults: NetworkFaults,
    /// Interval at which each node sends a packet to every other node.
    pub(crate) traffic: Option<Duration>,
    /// Descriptions of the packets that a receiver dropped.
    pub(crate) refused: Vec<String>,
    next_traffic: Moment,
    wire: BTreeMap<(Moment, u64), (usize, usize, Message)>,
    /// All handshake datagrams sent so far.
    sent: Vec<(usize, usize, Message)>,
    random: u64,
}

pub(crate) fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 9, 0, u8::try_from(node + 1).unwrap()], 8473))
}

/// Returns a node's static key pair. `key` is 0 for the node's initial key. No two nodes share a key.
pub(crate) fn identity(node: usize, key: u8) -> Identity {
    Identity::new([u8::try_from(node + 100).unwrap() + 50 * key; 32])
}

pub(crate) fn id(node: usize) -> NodeId {
    NodeId::from_bytes([u8::try_from(node + 1).unwrap(); 16])
}

impl Cluster {
    /// Creates `count` nodes with the same password file and encryption setting.
    pub(crate) fn new(count: usize, file: &str, encryption: Encryption, seed: u64) -> Cluster {
        let mut cluster = Cluster {
            nodes: Vec::new(),
            now: SECOND,
            faults: NO_FAULTS,
            traffic: None,
            refused: Vec::new(),
            next_traffic: Moment::ZERO,
            wire: BTreeMap::new(),
            sent: Vec::new(),
            random: seed,
        };
        for node in 0..count {
            let engine = cluster.engine(node, file, 0);
            cluster.nodes.push(Node {
                id: id(node),
                engine,
                encryption,
                address: address(node),
                data_path: BTreeMap::new(),
                changes: Vec::new(),
            });
        }
        for node in 0..count {
            cluster.introduce(node);
        }
        cluster
    }

    fn engine(&mut self, node: usize, file: &str, key: u8) -> Engine {
        let config = Config {
            node: id(node),
            identity: identity(node, key),
            cluster: "example".parse().unwrap(),
            passwords: passwords(file),
            ciphers: Ciphers::automatic(true),
            has_esp: node.is_multiple_of(2),
            accepts_unknown_addresses: false,
        };
        let mut seed = [0; 32];
        seed.iter_mut().for_each(|byte| *byte = self.below(256) as u8);
        Engine::new(config, BTreeMap::new(), seed, self.now)
    }

    /// Restarts a node's agent. The data path keeps its settings until the new agent changes them.
    pub(crate) fn restart(&mut self, node: usize, file: &str) {
        self.restart_with_key(node, file, 0);
    }

    /// Restarts a node's agent with the static key that `key` selects.
    pub(crate) fn restart_with_key(&mut self, node: usize, file: &str, key: u8) {
        self.nodes[node].engine = self.engine(node, file, key);
        self.introduce(node);
    }

    /// Replays all recorded handshake datagrams in order.
    pub(crate) fn replay(&mut self) {
        for message in self.sent.clone() {
            self.put_on_wire(message);
            self.run(MILLISECOND * 2);
        }
    }

    /// Configures all other nodes as peers of a node.
    pub(crate) fn introduce(&mut self, node: usize) {
        for peer in (0..self.nodes.len()).filter(|peer| *peer != node) {
            let config = PeerConfig {
                address: Some(address(peer)),
                published: None,
                encryption: self.nodes[node].encryption,
            };
            self.nodes[node].engine.set_peer(id(peer), Some(config), self.now);
        }
    }

    /// Changes a node's encryption setting.
    pub(crate) fn set_encryption(&mut self, node: usize, encryption: Encryption) {
        self.nodes[node].encryption = encryption;
        self.introduce(node);
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        // The SplitMix64 pseudorandom generator.
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut value = self.random;
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (value ^ (value >> 31)) % limit
    }

    /// Runs the simulation for the given time.
    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) {}
    }

    /// Runs the simulation until `holds` returns true. Panics if that takes longer than `limit`.
    #[track_caller]
    pub(crate) fn run_until(&mut self, what: &str, limit: Duration, holds: impl Fn(&Cluster) -> bool) {
        let end = self.now + limit;
        while !holds(self) {
            assert!(self.step(end), "not within {limit:?}: {what}\n{}", self.describe());
        }
    }

    pub(crate) fn describe(&self) -> String {
        let reports = |node: &Node| -> String {
            node.engine.report().map(|report| format!("{} and {report:?}\n", node.id)).collect()
        };
        self.nodes.iter().map(reports).collect()
    }

    /// Advances to the next event and processes it. Returns false if there is none before `end`.
    fn step(&mut self, end: Moment) -> bool {
        let engines = self.nodes.iter().filter_map(|node| node.engine.due(self.now));
        let changes = self.nodes.iter().flat_map(|node| node.changes.iter().map(|(at, ..)| *at));
        let wire = self.wire.keys().next().map(|(at, _)| *at);
        let traffic = self.traffic.map(|_| self.next_traffic);
        let next = engines.chain(changes).chain(wire).chain(traffic).min().unwrap_or(end).max(self.now);
        if next >= end {
            self.now = end;
            return false;
        }
        self.now = next;
        self.deliver();
        for node in 0..self.nodes.len() {
            self.change_data_path(node);
            if self.nodes[node].engine.due(self.now).is_some_and(|due| due <= self.now) {
                self.nodes[node].engine.tick(self.now);
            }
            self.carry_out(node);
        }
        if let Some(interval) = self.traffic.filter(|_| self.next_traffic <= self.now) {
            self.next_traffic = self.now + interval;
            self.send_packets();
        }
        true
    }

    fn deliver(&mut self) {
        while let Some(entry) = self.wire.first_entry().filter(|entry| entry.key().0 <= self.now) {
            let (from, to, message) = entry.remove();
            match message {
                Message::Handshake(datagram) => {
                    self.nodes[to].engine.receive(address(from), &datagram, self.now);
                }
                Message::Packet(seal) => self.receive_packet(from, to, seal),
            }
        }
    }

    /// Applies a node's data path changes that are due. Each change takes up to 20 ms.
    fn change_data_path(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        let changes = std::mem::take(&mut node.changes).into_iter();
        let (done, rest) = changes.partition(|(at, ..)| *at <= self.now);
        node.changes = rest;
        for (_, peer, protection) in done {
            node.engine.applied(&peer, protection.revision, self.now);
            node.data_path.insert(peer, protection);
        }
    }

    fn carry_out(&mut self, node: usize) {
        for output in self.nodes[node].engine.take_outputs() {
            match output {
                Output::Send(to, datagram) => {
                    let to = self.nodes.iter().position(|node| node.address == to).unwrap();
                    self.send(node, to, Message::Handshake(datagram));
                }
                Output::Protect(peer) => {
                    let protection = self.nodes[node].engine.protection(&peer);
                    // Changes must take effect in the order of their revisions.
                    let last = self.nodes[node].changes.iter().map(|(at, ..)| *at).max();
                    let at = last.unwrap_or(self.now).max(self.now) + MILLISECOND * self.below(20) as u32;
                    self.nodes[node].changes.push((at, peer, protection));
                }
                Output::Pin(..) => {}
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let faults = self.faults;
        if self.below(100) >= faults.loses {
            self.put_on_wire((from, to, message.clone()));
        }
        if self.below(100) < faults.repeats {
            self.put_on_wire((from, to, message.clone()));
        }
        self.sent.push((from, to, message));
        if self.below(100) < faults.replays {
            let old = self.below(self.sent.len() as u64) as usize;
            self.put_on_wire(self.sent[old].clone());
        }
    }

    fn put_on_wire(&mut self, message: (usize, usize, Message)) {
        let delay = Duration::from_micros(self.below(self.faults.slowest.as_micros() as u64));
        let number = self.below(u64::MAX);
        self.wire.insert((self.now + delay, number), message);
    }

    /// Sends a packet from every node to every other node.
    fn send_packets(&mut self) {
        for from in 0..self.nodes.len() {
            for to in (0..self.nodes.len()).filter(|to| *to != from) {
                let node = &self.nodes[from];
                let sealed = node.data_path.get(&id(to)).and_then(|protection| protection.send.as_ref());
                let seal = sealed.map(|it| &it.keys.send).map(|keys| (keys.spi, keys.sleeve, keys.esp));
                // A node that requires encryption sends nothing while it has no keys.
                if seal.is_some() || node.encryption != Encryption::Required {
                    self.put_on_wire((from, to, Message::Packet(seal)));
                }
            }
        }
    }

    fn receive_packet(&mut self, from: usize, to: usize, seal: Option<(u32, [u8; 36], [u8; 36])>) {
        let protection = self.nodes[to].data_path.get(&id(from)).cloned().unwrap_or_default();
        let is_accepted = match seal {
            None => !protection.refuses_plain,
            Some(seal) => protection.send.iter().chain(&protection.accept).any(|agreement| {
                let keys = &agreement.keys.receive;
                (keys.spi, keys.sleeve, keys.esp) == seal
            }),
        };
        if !is_accepted {
            let seal = seal.map(|(spi, ..)| spi);
            self.refused.push(format!("{:?}: {from} to {to} by {seal:x?}: {protection:x?}", self.now));
        }
    }

    /// Returns true if every pair of nodes encrypts in both directions.
    pub(crate) fn is_sealed(&self) -> bool {
        self.pairs().all(|(_, protection)| protection.is_some_and(|it| it.send.is_some()))
    }

    /// Returns true if no data path has keys or drops unencrypted packets.
    pub(crate) fn is_plain(&self) -> bool {
        self.pairs().all(|(_, protection)| {
            protection.is_none_or(|it| it.send.is_none() && it.accept.is_none() && !it.refuses_plain)
        })
    }

    /// Returns each node together with its data path settings, once for each of its peers.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&Node, Option<&Protection>)> {
        self.nodes.iter().flat_map(|node| {
            let peers = self.nodes.iter().filter(move |peer| peer.id != node.id);
            peers.map(move |peer| (node, node.data_path.get(&peer.id)))
        })
    }
}
