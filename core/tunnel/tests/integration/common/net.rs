//! A simulated network of many nodes, some of which cannot reach each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tartan_handshake::{DirectionKeys, PeerKeys};
use tartan_model::NodeId;
use tartan_tunnel::{Arrival, Datagrams, Engine, Event, Moment, Settings, TunnelPeer};

use super::{Datagram, Node, collect, mac, node_id};

/// The resolution of simulated time, and the normal latency of a datagram.
const STEP: Duration = Duration::from_millis(1);
/// The latency of a datagram to or from a distant node.
const FAR: Duration = Duration::from_millis(10);
const MTU: usize = 1500;

pub(crate) struct Net {
    pub(crate) nodes: Vec<Node>,
    /// Pairs of nodes that cannot reach each other, with the smaller index first.
    pub(crate) cut: BTreeSet<(usize, usize)>,
    /// Pairs of nodes that lose one in five datagrams at random, with the smaller index first.
    pub(crate) lossy: BTreeSet<(usize, usize)>,
    random: u64,
    /// Nodes that are far away from all others.
    pub(crate) far: BTreeSet<usize>,
    pub(crate) now: Moment,
    flying: Vec<Datagram>,
    /// All datagrams that were sent.
    pub(crate) sent: Vec<Datagram>,
}

pub(crate) fn address(at: usize) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, at as u8 + 1], 8473))
}

/// Returns the index of the node with this address.
fn position(address: SocketAddr) -> usize {
    (0..).find(|at| self::address(*at) == address).unwrap()
}

fn keys(own: usize, other: usize) -> PeerKeys {
    let direction = |from: usize, to: usize| DirectionKeys {
        spi: 0x1000 + (from * 16 + to) as u32,
        sleeve: [(from * 16 + to) as u8; 36],
        esp: [0; 36],
    };
    PeerKeys {
        send: direction(own, other),
        receive: direction(other, own),
        peer: node_id(other),
        fingerprint: [0; 32],
        password_line: 1,
    }
}

impl Net {
    /// Creates `count` nodes, which all allow relaying and receive flooded Ethernet frames.
    pub(crate) fn new(count: usize, cut: &[(usize, usize)], is_sealed: bool) -> Net {
        let now = Duration::from_secs(1000);
        let node = |at: usize| {
            let settings = Settings {
                node: node_id(at),
                queue: 0,
                mtu: (MTU as u32).try_into().unwrap(),
                joins_udp: true,
                random: at as u64 + 1,
            };
            let peer = |other: usize| TunnelPeer {
                routes: vec![format!("10.{}.0.0/16", other + 1).parse().unwrap()],
                macs: vec![mac(other)],
                gets_floods: true,
                may_relay: true,
                unreachable: Some(Vec::new()),
                keys: is_sealed.then(|| keys(at, other)),
                requires_sealing: is_sealed,
                ..TunnelPeer::new(address(other))
            };
            let others = (0..count).filter(|other| *other != at);
            let peers: BTreeMap<NodeId, TunnelPeer> =
                others.map(|other| (node_id(other), peer(other))).collect();
            let mut engine = Engine::new(settings);
            engine.set_peers(&peers, now);
            Node::new(engine, address(at), peers)
        };
        Net {
            nodes: (0..count).map(node).collect(),
            cut: cut.iter().copied().collect(),
            lossy: BTreeSet::new(),
            random: 1,
            far: BTreeSet::new(),
            now,
            flying: Vec::new(),
            sent: Vec::new(),
        }
    }

    /// Changes every node's configuration of every peer. `change` gets the indexes of the node and of the peer.
    pub(crate) fn configure(&mut self, change: impl Fn(usize, usize, &mut TunnelPeer)) {
        for (at, node) in self.nodes.iter_mut().enumerate() {
            node.peers.values_mut().for_each(|peer| change(at, position(peer.address), peer));
            node.engine.set_peers(&node.peers, self.now);
        }
    }

    /// Calls `act` on the engine of node `at`, and puts the datagrams that it sends on the network.
    pub(crate) fn act(
        &mut self,
        at: usize,
        act: impl FnOnce(&mut Engine, Moment, &mut tartan_tunnel::Wire<'_>),
    ) {
        let (mut out, now, node) = (Vec::new(), self.now, &mut self.nodes[at]);
        let wire = &mut |datagrams: &Datagrams<'_>| collect(datagrams, &mut out);
        act(&mut node.engine, now, wire);
        node.engine.flush(now, wire);
        node.events.extend(node.engine.take_events());
        for (to, ecn, bytes) in out {
            assert!(bytes.len() + 28 <= MTU);
            let to = position(to);
            let time = if self.far.contains(&at) || self.far.contains(&to) { FAR } else { STEP };
            let datagram = Datagram { arrives: now + time, to, from: address(at), ecn, bytes };
            self.sent.push(datagram.clone());
            self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let pair = (at.min(to), at.max(to));
            let is_lost = self.lossy.contains(&pair) && (self.random >> 33).is_multiple_of(5);
            if !self.cut.contains(&pair) && !is_lost {
                self.flying.push(datagram);
            }
        }
    }

    /// Sends a packet from the TUN device of a node.
    pub(crate) fn send(&mut self, at: usize, packet: &[u8]) {
        self.act(at, |engine, now, wire| engine.send(packet, now, wire));
    }

    pub(crate) fn step(&mut self) {
        self.now += STEP;
        let now = self.now;
        let (come, rest) = self.flying.drain(..).partition(|datagram| datagram.arrives <= now);
        self.flying = rest;
        for mut datagram in come {
            let Datagram { to, from, ecn, .. } = datagram;
            let arrival = Arrival { from, ecn, size: datagram.bytes.len() };
            self.nodes[to].receive(&arrival, &mut datagram.bytes, now);
        }
        for at in 0..self.nodes.len() {
            self.act(at, |engine, now, _| {
                if engine.deadline().is_some_and(|at| at <= now) {
                    engine.tick(now);
                }
            });
        }
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// Runs until the condition holds, and returns the elapsed time.
    #[track_caller]
    pub(crate) fn run_until(&mut self, most: Duration, holds: impl Fn(&Net) -> bool) -> Duration {
        let start = self.now;
        while !holds(self) {
            assert!(self.now < start + most, "not within {most:?}");
            self.step();
        }
        self.now - start
    }

    /// Returns the relay that node `from` last reported for its peer `to`.
    pub(crate) fn relay(&self, from: usize, to: usize) -> Option<usize> {
        let of_peer = |event: &Event| match event {
            Event::Relayed(peer, relay) if *peer == node_id(to) => Some(*relay),
            _ => None,
        };
        let relay = self.nodes[from].events.iter().rev().find_map(of_peer).flatten()?;
        (0..self.nodes.len()).find(|at| node_id(*at) == relay)
    }
}
