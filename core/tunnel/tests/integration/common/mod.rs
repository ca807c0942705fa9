//! A simulated link between two nodes, including the behavior of their kernels.

pub(crate) mod kernel;
pub(crate) mod net;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tartan_handshake::{DirectionKeys, PeerKeys};
use tartan_model::{Cidr, Cipher, Mac, NodeId};
use tartan_tunnel::{Arrival, Datagrams, Engine, Event, Moment, Settings, TunnelPeer};

/// The resolution of simulated time.
const STEP: Duration = Duration::from_millis(1);

/// A simulated node.
pub(crate) struct Node {
    pub(crate) engine: Engine,
    /// The source address that the other node sees, after any NAT.
    pub(crate) outside: SocketAddr,
    pub(crate) peers: BTreeMap<NodeId, TunnelPeer>,
    /// The packets written to the TUN device, each with its `virtio_net_hdr`.
    pub(crate) received: Vec<Vec<u8>>,
    /// The frames written to the TAP device.
    pub(crate) frames: Vec<Vec<u8>>,
    pub(crate) events: Vec<Event>,
}

/// The properties of the link in one direction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Way {
    /// The largest IP packet that passes. Larger ones are dropped silently.
    pub(crate) mtu: usize,
    pub(crate) delay: Duration,
}

/// A datagram in flight.
#[derive(Debug, Clone)]
pub(crate) struct Datagram {
    pub(crate) arrives: Moment,
    /// The index of the destination node.
    pub(crate) to: usize,
    pub(crate) from: SocketAddr,
    pub(crate) ecn: u8,
    pub(crate) bytes: Vec<u8>,
}

/// Two nodes, and the datagrams between them.
pub(crate) struct Line {
    pub(crate) nodes: [Node; 2],
    /// The link's properties, indexed by the sending node.
    pub(crate) ways: [Way; 2],
    pub(crate) now: Moment,
    pub(crate) flying: Vec<Datagram>,
    /// All datagrams that were sent, for tests that inspect or replay them.
    pub(crate) sent: Vec<Datagram>,
}

pub(crate) fn node_id(end: usize) -> NodeId {
    NodeId::from_bytes([end as u8 + 1; 16])
}

/// Returns the MAC address of a pod on the node `end`.
pub(crate) fn mac(end: usize) -> Mac {
    Mac::from_bytes([2, 0, 0, 0, 1, end as u8 + 1])
}

impl Node {
    pub(crate) fn new(engine: Engine, address: SocketAddr, peers: BTreeMap<NodeId, TunnelPeer>) -> Node {
        let (received, frames, events) = (Vec::new(), Vec::new(), Vec::new());
        Node { engine, outside: address, peers, received, frames, events }
    }

    /// Passes a batch of received datagrams to the engine, and records what it writes to the devices.
    pub(crate) fn receive(&mut self, arrival: &Arrival, bytes: &mut [u8], now: Moment) {
        let Node { engine, received, frames, .. } = self;
        engine.receive(arrival, bytes, now, &mut |packet| {
            let device = if packet.is_frame() { &mut *frames } else { &mut *received };
            device.push(packet.slices().collect::<Vec<_>>().concat());
        });
    }
}

/// Returns the keys of the node `end`. Each `number` represents a different handshake.
pub(crate) fn keys(end: usize, number: u32) -> PeerKeys {
    let direction = |to: usize| DirectionKeys {
        spi: 0x1000 * number + to as u32,
        sleeve: std::array::from_fn(|at| (number as usize * 7 + to * 3 + at) as u8),
        esp: [0; 36],
    };
    PeerKeys {
        send: direction(1 - end),
        receive: direction(end),
        peer: node_id(1 - end),
        fingerprint: [0; 32],
        password_line: 1,
    }
}

impl Line {
    /// Creates an unencrypted IPv4 or IPv6 link with this MTU. The clock starts at 1000 s, and no probes have been sent yet.
    pub(crate) fn new(is_ipv6: bool, mtu: u32) -> Line {
        let now = Duration::from_secs(1000);
        let address = |end: usize| -> SocketAddr {
            let text = if is_ipv6 { "[fd00::X]:8473" } else { "192.0.2.X:8473" };
            text.replace('X', &(end + 1).to_string()).parse().unwrap()
        };
        let node = |end: usize| {
            let settings = Settings {
                node: node_id(end),
                queue: 0,
                mtu: mtu.try_into().unwrap(),
                joins_udp: true,
                random: end as u64 + 1,
            };
            let peer = TunnelPeer {
                routes: [format!("10.{}.0.0/16", 2 - end), format!("fd{:02}::/16", 2 - end)]
                    .map(|range| range.parse::<Cidr>().unwrap())
                    .into(),
                macs: vec![mac(1 - end)],
                unreachable: Some(Vec::new()),
                ..TunnelPeer::new(address(1 - end))
            };
            let peers = BTreeMap::from([(node_id(1 - end), peer)]);
            let mut engine = Engine::new(settings);
            engine.set_peers(&peers, now);
            Node::new(engine, address(end), peers)
        };
        let way = Way { mtu: mtu as usize, delay: STEP };
        let (flying, sent) = (Vec::new(), Vec::new());
        Line { nodes: [0, 1].map(node), ways: [way; 2], now, flying, sent }
    }

    /// Changes the peer configuration on the node `end`.
    pub(crate) fn configure(&mut self, end: usize, change: impl Fn(&mut TunnelPeer)) {
        let node = &mut self.nodes[end];
        node.peers.values_mut().for_each(change);
        node.engine.set_peers(&node.peers, self.now);
    }

    /// Gives both nodes the keys of handshake `number`, and also makes them accept those of handshake `old`.
    pub(crate) fn seal(&mut self, cipher: Cipher, number: u32, old: Option<u32>) {
        for end in 0..2 {
            self.configure(end, |peer| {
                peer.keys = Some(keys(end, number));
                peer.old_keys = old.map(|old| keys(end, old));
                peer.cipher = cipher;
            });
        }
    }

    /// Sends packets from the TUN device of the node `end` in one batch.
    pub(crate) fn send(&mut self, end: usize, packets: &[Vec<u8>]) {
        let mut out = Vec::new();
        let wire = &mut |datagrams: &Datagrams<'_>| collect(datagrams, &mut out);
        for packet in packets {
            self.nodes[end].engine.send(packet, self.now, wire);
        }
        self.nodes[end].engine.flush(self.now, wire);
        self.put_on_wire(end, out);
    }

    /// Sends frames from the TAP device of the node `end` in one batch.
    pub(crate) fn send_frames(&mut self, end: usize, frames: &[Vec<u8>]) {
        let mut out = Vec::new();
        let wire = &mut |datagrams: &Datagrams<'_>| collect(datagrams, &mut out);
        for frame in frames {
            self.nodes[end].engine.send_frame(frame, self.now, wire);
        }
        self.nodes[end].engine.flush(self.now, wire);
        self.put_on_wire(end, out);
    }

    /// Advances the simulation by `time`.
    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// Runs until the condition holds, and returns the elapsed time.
    #[track_caller]
    pub(crate) fn run_until(&mut self, most: Duration, holds: impl Fn(&Line) -> bool) -> Duration {
        let start = self.now;
        while !holds(self) {
            assert!(self.now < start + most, "not within {most:?}");
            self.step();
        }
        self.now - start
    }

    /// Runs until both nodes have found the path MTU.
    #[track_caller]
    pub(crate) fn settle(&mut self) {
        let knows = |node: &Node| node.events.iter().any(|event| matches!(event, Event::PathMtu(..)));
        self.run_until(Duration::from_secs(2), |line| line.nodes.iter().all(knows));
    }

    pub(crate) fn step(&mut self) {
        self.now += STEP;
        let now = self.now;
        let (come, rest) = self.flying.drain(..).partition(|datagram| datagram.arrives <= now);
        self.flying = rest;
        self.arrive(come);
        for end in 0..2 {
            let node = &mut self.nodes[end];
            if node.engine.deadline().is_some_and(|at| at <= now) {
                node.engine.tick(now);
            }
            self.flush(end);
        }
    }

    /// Delivers datagrams to their nodes, and batches consecutive ones of the same flow as the kernel does (`UDP_GRO`, udp(7)).
    pub(crate) fn arrive(&mut self, datagrams: Vec<Datagram>) {
        let mut rest = datagrams.into_iter().peekable();
        while let Some(first) = rest.next() {
            let (size, mut bytes) = (first.bytes.len(), first.bytes.clone());
            let flow = |datagram: &Datagram| (datagram.to, datagram.from, datagram.ecn);
            let is_alike = |next: &Datagram| flow(next) == flow(&first) && next.bytes.len() <= size;
            while bytes.len().is_multiple_of(size)
                && bytes.len() + size < 65_000
                && let Some(next) = rest.next_if(is_alike)
            {
                bytes.extend(next.bytes);
            }
            let arrival = Arrival { from: first.from, ecn: first.ecn, size };
            self.nodes[first.to].receive(&arrival, &mut bytes, self.now);
            self.flush(first.to);
        }
    }

    fn flush(&mut self, end: usize) {
        let mut out = Vec::new();
        let node = &mut self.nodes[end];
        node.engine.flush(self.now, &mut |datagrams| collect(datagrams, &mut out));
        node.events.extend(node.engine.take_events());
        self.put_on_wire(end, out);
    }

    fn put_on_wire(&mut self, end: usize, datagrams: Vec<(SocketAddr, u8, Vec<u8>)>) {
        let (from, other, way) = (self.nodes[end].outside, &self.nodes[1 - end], self.ways[end]);
        for (to, ecn, bytes) in datagrams {
            let headers = if to.is_ipv4() { 28 } else { 48 };
            let is_found = to == other.outside;
            let datagram = Datagram { arrives: self.now + way.delay, to: 1 - end, from, ecn, bytes };
            self.sent.push(datagram.clone());
            if is_found && datagram.bytes.len() + headers <= way.mtu {
                self.flying.push(datagram);
            }
        }
    }
}

/// Splits a batch into single datagrams, as the kernel does (`UDP_SEGMENT`, udp(7)).
pub(crate) fn collect(datagrams: &Datagrams<'_>, out: &mut Vec<(SocketAddr, u8, Vec<u8>)>) -> bool {
    assert!(datagrams.bytes.len() <= 65_507 && datagrams.bytes.len().div_ceil(datagrams.size) <= 64);
    let all = datagrams.bytes.chunks(datagrams.size);
    out.extend(all.map(|bytes| (datagrams.to, datagrams.ecn, bytes.to_vec())));
    true
}
