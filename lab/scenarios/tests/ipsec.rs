//! Tests IPsec on the kernels that Debian ships: VXLAN between two nodes is encrypted, and no packet is lost or sent in
//! plaintext.
//!
//! `cargo xtask kernels` downloads the kernels for the virtual machines into a cache. Without the cache, this test is skipped.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tartan_dataplane::antispoof::TUNNEL_PORTS;
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::plain::ENCRYPTED_VNIS;
use tartan_dataplane::{
    Address, EspDirection, EspKey, EspPeer, Fdb, Link, LinkKind, Neighbor, NetnsRole, Parts, Protocol, Route,
    Row, Rows, Ruleset, Scope,
};
use tartan_kernel::{Kernel, Marks, PacketSocket, Rtnl, netns};
use tartan_model::{Cidr, Family, IfName, InterfaceAddress, Mac};
use tartan_reconcile::{Reconciler, Sweep};
use tartan_scenarios::streams::{Kind, Stream};
use tartan_scenarios::{Echo, Probe, inside, programs, run_command, wait_until};
use tartan_vm::test_on_each_release;

/// Time limit for each virtual machine. The machines run in parallel.
const VM_TIMEOUT: Duration = Duration::from_secs(460);
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const PORT: u16 = 8472;
const VNI: u32 = 7;
/// Interval between probe packets.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// A payload that must never be visible on the wire while encryption is on.
const SECRET: &[u8] = b"nobody on the wire may read this";

/// The VXLAN device and the addresses of both nodes for one underlay address family.
struct Overlay {
    device: &'static str,
    mtu: u32,
    underlay: [&'static str; 2],
    addresses: [&'static str; 2],
}

const OVERLAYS: [Overlay; 2] = [
    Overlay {
        device: "tartan.7",
        mtu: 1416,
        underlay: ["192.0.2.1", "192.0.2.2"],
        addresses: ["10.244.0.1", "10.244.0.2"],
    },
    Overlay {
        device: "tart6.7",
        mtu: 1396,
        underlay: ["2001:db8::1", "2001:db8::2"],
        addresses: ["10.246.0.1", "10.246.0.2"],
    },
];

#[test]
fn vxlan_is_encrypted_on_debians_kernels() {
    let outcome = test_on_each_release("inside_a_virtual_machine", &[programs()], &[], VM_TIMEOUT);
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn mac(node: usize) -> Mac {
    Mac::local([u8::try_from(node + 1).unwrap(); 6])
}

fn uplink() -> IfName {
    "up0".parse().unwrap()
}

/// A node's network namespace, with the reconciler that an agent would run for it.
struct Node {
    name: String,
    netns: OwnedFd,
    kernel: Kernel,
    rows: Reconciler<&'static str>,
    /// The IPsec state for the other node, one per address family.
    peers: [EspPeer; 2],
}

impl Node {
    fn new(number: usize) -> Node {
        let name = format!("tartan-ipsec-{number}");
        let netns = netns::create(&name).unwrap();
        let mut rows = Reconciler::new(NetnsRole::Node);
        rows.allow_removal();
        let peer = |overlay: &Overlay| {
            let [own, other] = [number, 1 - number].map(|end| ip(overlay.underlay[end]));
            EspPeer::resume(own, other, &Rows::default())
        };
        let kernel = Kernel::open_in(netns.as_fd(), Marks::Node).unwrap();
        Node { name, kernel, rows, peers: OVERLAYS.each_ref().map(peer), netns }
    }

    /// Sets the desired rows, and waits until the kernel has them.
    fn want(&mut self, what: &'static str, wanted: Vec<Row>) {
        self.rows.set_desired(&what, wanted);
        wait_until("the kernel has the desired rows", WAIT_TIMEOUT, || {
            self.reconcile();
            !self.rows.is_stale() && !self.rows.has_failed() && self.rows.all_out_of_sync().next().is_none()
        });
    }

    fn reconcile(&mut self) {
        self.rows.retry();
        self.rows.reconcile(&mut self.kernel, Sweep::Now, Instant::now()).unwrap();
    }

    fn want_keys(&mut self) {
        let rows = self.peers.iter().flat_map(|peer| peer.rows(&BTreeSet::from([PORT]))).collect();
        self.want("keys", rows);
        assert!(!self.lacks_keys());
    }

    /// Returns true if an IPsec state has vanished from the kernel, so that new keys are needed.
    fn lacks_keys(&mut self) -> bool {
        let observed = &self.rows.observed().rows;
        let lacking = self.peers.iter_mut().map(|peer| peer.observe(observed));
        lacking.filter(|lacks| *lacks).count() > 0
    }

    fn path(&self) -> PathBuf {
        PathBuf::from("/run/netns").join(&self.name)
    }

    fn ip(&self, words: &str) -> String {
        let words = format!("-n {} {words}", self.name);
        run_command(Command::new("ip").args(words.split(' '))).ok().stdout
    }
}

/// Returns the rows for a node's VXLAN devices, with the addresses, FDB entries, neighbors and routes to reach the other node.
fn overlays(node: usize) -> Vec<Row> {
    let of = |overlay: &Overlay| {
        let (device, other) = (overlay.device.parse::<IfName>().unwrap(), 1 - node);
        let local = ip(overlay.underlay[node]);
        let link = Link {
            name: device.clone(),
            kind: LinkKind::Vxlan { vni: VNI.try_into().unwrap(), local, port: PORT },
            mac: mac(node),
            mtu: overlay.mtu.try_into().unwrap(),
            up: true,
            master: None,
            hairpin_nat: false,
            in_segment: false,
            gso_max_size: None,
            alias: "tartan test".into(),
            peer: None,
        };
        let [own, address] = [node, other].map(|end| ip(overlay.addresses[end]));
        let route = Route::onto(Cidr::host(address), &device, Some(own));
        let own = InterfaceAddress::host(own);
        [
            Row::Link(link),
            Row::Address(Address { link: device.clone(), address: own, scope: Scope::Global }),
            Row::Fdb(Fdb { link: device.clone(), mac: mac(other), dst: ip(overlay.underlay[other]) }),
            Row::Neighbor(Neighbor { link: device, address, mac: mac(other) }),
            Row::Route(route),
        ]
    };
    OVERLAYS.iter().flat_map(of).collect()
}

/// Returns the nftables rows for the tunnel. If `is_required` is true, they drop unencrypted packets.
fn guard(is_required: bool) -> Vec<Row> {
    let ruleset = Ruleset {
        intact: true,
        parts: Some(Parts::default()),
        refuses_plain: is_required,
        ..Ruleset::default()
    };
    vec![
        Row::Ruleset(ruleset),
        TUNNEL_PORTS.element(TableFamily::Inet, (Protocol::Udp, PORT)),
        ENCRYPTED_VNIS.element(TableFamily::Inet, (PORT, tartan_model::Vni::try_from(VNI).unwrap())),
    ]
}

/// Creates two nodes that are connected by a veth pair, without any keys.
fn nodes() -> [Node; 2] {
    let mut nodes = [0, 1].map(Node::new);
    let up = uplink();
    let mtu = 1500.try_into().unwrap();
    Rtnl::open_in(nodes[0].netns.as_fd()).unwrap().add_veth(&up, mtu, &up, nodes[1].netns.as_fd()).unwrap();
    for (number, node) in nodes.iter().enumerate() {
        let mut rtnl = Rtnl::open_in(node.netns.as_fd()).unwrap();
        for link in [&up, &IfName::LOOPBACK] {
            rtnl.set_up(link).unwrap();
        }
        for (overlay, length) in OVERLAYS.iter().zip([24, 64]) {
            let address = format!("{}/{length}", overlay.underlay[number]).parse().unwrap();
            rtnl.add_address(&up, address).unwrap();
        }
    }
    for (number, node) in nodes.iter_mut().enumerate() {
        node.want("guard", guard(false));
        node.want("overlays", overlays(number));
    }
    nodes
}

/// Installs new keys for both address families, and simulates the messages that the nodes exchange during a key rotation.
fn renew(nodes: &mut [Node; 2], first: u32, now: Duration) {
    // The kernel accepts any key, so derive one from the SPI.
    let direction = |spi: u32| EspDirection { spi, key: EspKey::new([spi.to_be_bytes()[3]; 36]) };
    for family in [0, 1] {
        nodes[0].peers[family].agree(direction(first), direction(first + 1));
        nodes[1].peers[family].agree(direction(first + 1), direction(first));
    }
    nodes.iter_mut().for_each(Node::want_keys);
    for (node, spi) in nodes.iter_mut().zip([first + 1, first]) {
        node.peers.iter_mut().for_each(|peer| peer.peer_decrypts(spi));
        node.want_keys();
    }
    for (node, spi) in nodes.iter_mut().zip([first, first + 1]) {
        node.peers.iter_mut().for_each(|peer| peer.peer_encrypts(spi, now));
    }
}

/// Waits for the deadlines of the old keys, and removes them.
fn forget_old(nodes: &mut [Node; 2], begin: Instant) {
    while let Some(end) = nodes.iter().flat_map(|node| &node.peers).filter_map(EspPeer::deadline).max() {
        thread::sleep((begin + end).saturating_duration_since(Instant::now()));
        for node in &mut *nodes {
            node.peers.iter_mut().for_each(|peer| peer.forget_old(begin.elapsed()));
            node.want_keys();
        }
    }
}

/// A stream of packets over each family, none of which may be lost.
struct Probes(Vec<Probe>);

impl Probes {
    fn start(nodes: &[Node; 2]) -> Probes {
        let start =
            |overlay: &Overlay| Probe::start(&nodes[0].path(), ip(overlay.addresses[1]), PROBE_INTERVAL);
        Probes(OVERLAYS.iter().map(start).collect())
    }

    #[track_caller]
    fn assert_none_lost(self) {
        for probe in self.0 {
            let outcome = probe.finish();
            assert!(outcome.lost.is_empty(), "{outcome:?}");
        }
    }
}

/// Sends [`SECRET`] over each address family, and returns how many of the datagrams arrive.
fn send_secret(nodes: &[Node; 2]) -> usize {
    let tell_over = |overlay: &Overlay| {
        let [from, to] = overlay.addresses.map(ip);
        let receiver = inside(&nodes[1].path(), || UdpSocket::bind((to, 81))).unwrap();
        receiver.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        let sender = inside(&nodes[0].path(), || UdpSocket::bind((from, 0))).unwrap();
        // A send error can be ignored, because the datagram then counts as not received.
        let _ = sender.send_to(SECRET, (to, 81));
        receiver.recv(&mut [0; 100]).is_ok()
    };
    OVERLAYS.iter().filter(|overlay| tell_over(overlay)).count()
}

/// A packet capture on a node's uplink.
struct Wire {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<PacketCounts>,
}

/// Counts of the packets captured on the uplink.
#[derive(Debug, Default)]
struct PacketCounts {
    /// Number of ESP packets.
    encrypted: usize,
    /// Number of packets that contain [`SECRET`] in plaintext.
    told: usize,
}

impl Wire {
    fn listen(node: &Node) -> Wire {
        let socket = PacketSocket::open_in(node.netns.as_fd(), &uplink()).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stops = stop.clone();
        let listen = move || {
            let mut heard = PacketCounts::default();
            loop {
                let is_last = stops.load(Ordering::Relaxed);
                match socket.receive(Duration::from_millis(20)).unwrap() {
                    Some(frame) => {
                        heard.encrypted += usize::from(is_esp(&frame));
                        heard.told += usize::from(frame.windows(SECRET.len()).any(|part| part == SECRET));
                    }
                    None if is_last => return heard,
                    None => {}
                }
            }
        };
        Wire { stop, thread: thread::spawn(listen) }
    }

    /// Stops the capture as soon as the link is idle, and returns the counts.
    fn end(self) -> PacketCounts {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Returns true if a frame carries ESP (IP protocol 50).
fn is_esp(frame: &[u8]) -> bool {
    match frame.get(12..14) {
        Some([0x08, 0x00]) => frame.get(23) == Some(&50),
        Some([0x86, 0xdd]) => frame.get(20) == Some(&50),
        _ => false,
    }
}

#[test]
#[ignore = "started in a virtual machine by the test above"]
fn inside_a_virtual_machine() {
    let begin = Instant::now();
    let step = |what: &str| println!("{:>6.1} s: {what}", begin.elapsed().as_secs_f64());
    let mut nodes = nodes();
    for family in Family::ALL {
        nodes[0].kernel.check_esp(family).unwrap();
    }
    let _echoes = OVERLAYS.each_ref().map(|overlay| Echo::start(&nodes[1].path(), ip(overlay.addresses[1])));
    let wire = Wire::listen(&nodes[0]);
    wait_until("plain packets pass", WAIT_TIMEOUT, || send_secret(&nodes) == 2);
    let heard = wire.end();
    assert!(heard.told >= 2 && heard.encrypted == 0, "{heard:?}");
    step("packets are plain");

    let probes = Probes::start(&nodes);
    for first in [1000, 2000, 3000, 4000] {
        renew(&mut nodes, first, begin.elapsed());
    }
    nodes.iter_mut().for_each(|node| node.want("guard", guard(true)));
    forget_old(&mut nodes, begin);
    probes.assert_none_lost();
    step("keys changed three times, and no packet was lost");
    for node in &nodes {
        let states = node.ip("xfrm state list nokeys");
        assert_eq!(states.matches("aead rfc4106(gcm(aes))").count(), 4, "{states}");
        assert_eq!(node.ip("xfrm policy").matches("dport 8472").count(), 2);
    }

    let wire = Wire::listen(&nodes[0]);
    assert_eq!(send_secret(&nodes), 2);
    let [from, to] = [&nodes[0], &nodes[1]].map(Node::path);
    let streams = OVERLAYS.each_ref().map(|overlay| {
        let stream = Stream::start(Kind::Ask, &from, &to, ip(overlay.addresses[1]), 82);
        assert!(stream.lives(), "{}", overlay.device);
        stream
    });
    step("streams pass");
    // No plaintext is sent, even while no agent is running to restore the IPsec policies.
    nodes[0].ip("xfrm policy flush");
    assert_eq!(send_secret(&nodes), 0);
    step("without policies packets are dropped");
    nodes[0].want_keys();
    assert_eq!(send_secret(&nodes), 2);
    nodes[0].ip("xfrm state flush");
    assert_eq!(send_secret(&nodes), 0);
    wait_until("the flush is noticed", WAIT_TIMEOUT, || {
        nodes[0].reconcile();
        nodes[0].lacks_keys()
    });
    renew(&mut nodes, 5000, begin.elapsed());
    assert_eq!(send_secret(&nodes), 2);
    assert!(streams.iter().all(Stream::lives));
    drop(streams);
    let heard = wire.end();
    assert!(heard.encrypted > 100 && heard.told == 0, "{heard:?}");
    step("nothing was plain on the wire");

    let probes = Probes::start(&nodes);
    nodes.iter_mut().for_each(|node| node.want("guard", guard(false)));
    for node in &mut nodes {
        node.peers.iter_mut().for_each(|peer| peer.stop(begin.elapsed()));
        node.want_keys();
    }
    forget_old(&mut nodes, begin);
    probes.assert_none_lost();
    assert_eq!(nodes[0].ip("xfrm state").trim(), "");
    step("packets are plain again, and none was lost");
}
