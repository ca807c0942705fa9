//! Test helpers: two nodes on one link, each with a tunnel, and traffic between their pods.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::process::Command;
use std::sync::RwLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use tartan_handshake::{DirectionKeys, PeerKeys};
use tartan_io_tunnel::{Config, Event, Tunnel, TunnelPeer};
use tartan_kernel::netns;
use tartan_model::{Cipher, Family, NodeId};

/// Timeout for operations that should complete immediately.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const PORT: u16 = 8473;
/// Number of node pairs that this process has created, used for unique namespace names.
static PAIRS: AtomicU32 = AtomicU32::new(0);
/// Read-locked while a child process runs. A child starts with copies of all descriptors of this process, which keeps other
/// tests' ports in use.
static CHILD_PROCESS_LOCK: RwLock<()> = RwLock::new(());

/// Two connected nodes. Dropping this value deletes their network namespaces.
pub(crate) struct Lan {
    pub(crate) nodes: [Node; 2],
}

/// A simulated node: a network namespace in which addresses on `lo` represent the node's pods.
pub(crate) struct Node {
    name: String,
    /// The node's number: 1 or 2.
    number: u8,
    netns: OwnedFd,
    underlay: Family,
    pub(crate) tunnel: Option<Tunnel>,
    events: Option<Receiver<Event>>,
}

/// The tunnel settings of both nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Setup {
    pub(crate) cipher: Option<Cipher>,
    /// Number of worker threads on each node.
    pub(crate) queues: [u8; 2],
}

impl Lan {
    /// Creates two nodes with tunnels over IPv4 or IPv6, and waits until each sees the other as alive.
    pub(crate) fn new(underlay: Family, setup: &Setup) -> Lan {
        let pair = PAIRS.fetch_add(1, Ordering::Relaxed);
        let nodes = [1, 2].map(|number| {
            let name = format!("tartan-test-sleeve-{}-{pair}-{number}", std::process::id());
            let netns = netns::create(&name).expect("these tests make network namespaces: run them as root");
            Node { name, number, netns, underlay, tunnel: None, events: None }
        });
        let mut lan = Lan { nodes };
        let [one, two] = &lan.nodes;
        one.ip(&format!("link add eth0 type veth peer name eth0 netns {}", two.name));
        for node in &lan.nodes {
            let [ipv4, ipv6] = node.pods();
            node.ip(&format!("address add {ipv4}/32 dev lo"));
            node.ip(&format!("address add {ipv6}/128 dev lo"));
            node.ip(&format!("address add 10.9.0.{}/24 dev eth0", node.number));
            node.ip(&format!("address add fd09::{}/64 dev eth0 nodad", node.number));
            node.ip("link set lo up");
            node.ip("link set eth0 up");
        }
        for node in &mut lan.nodes {
            node.start(setup);
            node.set_peer(setup.cipher);
            node.add_routes();
        }
        for node in &lan.nodes {
            node.wait_for(|event| matches!(event, Event::Alive(_)));
        }
        lan
    }
}

impl Node {
    /// Starts the tunnel, which has no peers yet.
    pub(crate) fn start(&mut self, setup: &Setup) {
        let (sender, events) = channel();
        let config = Config {
            node: id(self.number),
            listen: vec![self.address()],
            mtu: 1500.try_into().unwrap(),
            queues: setup.queues[usize::from(self.number) - 1],
            random: self.number.into(),
        };
        let report = move |event| drop(sender.send(event));
        // Wait for the running child processes, so that none still holds the socket of the previous tunnel.
        drop(CHILD_PROCESS_LOCK.write().unwrap());
        self.tunnel = Some(self.inside(|| Tunnel::start(config, report)).unwrap());
        self.events = Some(events);
    }

    /// Configures the other node as the tunnel's peer.
    pub(crate) fn set_peer(&self, cipher: Option<Cipher>) {
        let other = 3 - self.number;
        let peer = TunnelPeer {
            routes: ranges(other).map(|range| range.parse().unwrap()).into(),
            keys: cipher.map(|_| keys(self.number)),
            cipher: cipher.unwrap_or(Cipher::Aes256Gcm),
            requires_sealing: cipher.is_some(),
            gets_floods: true,
            unreachable: Some(Vec::new()),
            ..TunnelPeer::new(address(self.underlay, other))
        };
        self.tunnel().set(BTreeMap::from([(id(other), peer)]));
    }

    /// Sets the device's MTU and adds routes to the other node's pods, as the agent would.
    pub(crate) fn add_routes(&self) {
        self.ip("link set tartan-sl mtu 1430");
        for (range, pod) in ranges(3 - self.number).into_iter().zip(self.pods()) {
            self.ip(&format!("route replace {range} dev tartan-sl src {pod}"));
        }
    }

    pub(crate) fn tunnel(&self) -> &Tunnel {
        self.tunnel.as_ref().expect("the tunnel must be running")
    }

    /// Returns the UDP address on which the node's tunnel listens.
    pub(crate) fn address(&self) -> SocketAddr {
        address(self.underlay, self.number)
    }

    /// Returns the IPv4 and IPv6 addresses of the node's pods.
    pub(crate) fn pods(&self) -> [IpAddr; 2] {
        [format!("10.{}.0.1", self.number), format!("fd0{}::1", self.number)]
            .map(|address| address.parse().unwrap())
    }

    pub(crate) fn wait_for(&self, wanted: impl Fn(&Event) -> bool) {
        let events = self.events.as_ref().expect("the tunnel must be running");
        let end = Instant::now() + WAIT_TIMEOUT;
        while !events.recv_timeout(end - Instant::now()).is_ok_and(|event| wanted(&event)) {
            assert!(Instant::now() < end, "no such event");
        }
    }

    /// Runs `ip` in the node's namespace, and panics if it fails.
    pub(crate) fn ip(&self, words: &str) {
        self.try_ip(words).unwrap_or_else(|error| panic!("ip {words}: {error}"));
    }

    /// Runs `ip` in the node's namespace. On failure, returns its stderr.
    pub(crate) fn try_ip(&self, words: &str) -> Result<(), String> {
        let _runs = CHILD_PROCESS_LOCK.read().unwrap();
        let done = Command::new("ip").args(["-n", &self.name]).args(words.split(' ')).output().unwrap();
        if done.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&done.stderr).into_owned()) }
    }

    pub(crate) fn inside<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        netns::run_in(self.netns.as_fd(), run).unwrap()
    }

    pub(crate) fn datagrams(&self, address: IpAddr) -> UdpSocket {
        let socket = self.inside(|| UdpSocket::bind((address, 0))).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        socket
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Stop the tunnel's threads before deleting their namespace.
        drop(self.tunnel.take());
        let _ = netns::remove(&self.name);
    }
}

/// Sends `bytes` bytes over TCP from one node's pod to the other node's pod, and verifies them. Calls `progress` with the
/// number of bytes received so far. Returns the longest time without any data.
pub(crate) fn transfer(
    ends: [&Node; 2],
    family: Family,
    bytes: usize,
    progress: impl FnMut(usize),
) -> Duration {
    transfer_to(ends, ends[1].pods()[usize::from(family == Family::Ipv6)], bytes, progress)
}

/// Like `transfer`, but sends to a given address of the receiving node.
pub(crate) fn transfer_to(
    [from, to]: [&Node; 2],
    address: IpAddr,
    bytes: usize,
    mut progress: impl FnMut(usize),
) -> Duration {
    let listener = to.inside(|| TcpListener::bind((address, 0))).unwrap();
    let target = listener.local_addr().unwrap();
    let mut sender = from.inside(|| TcpStream::connect_timeout(&target, WAIT_TIMEOUT)).unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    receiver.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    // 251 is prime, so the pattern does not line up with packet boundaries.
    let byte = |at: usize| (at % 251) as u8;
    let sending = thread::spawn(move || {
        let content: Vec<u8> = (0..bytes).map(byte).collect();
        sender.write_all(&content).unwrap();
    });
    let (mut received, mut buffer, mut last, mut longest) =
        (0, vec![0; 1 << 18], Instant::now(), Duration::ZERO);
    while received < bytes {
        let length = receiver.read(&mut buffer).expect("the transfer must not stall");
        assert!(length > 0, "the connection closed before all bytes arrived");
        assert!(buffer[..length].iter().enumerate().all(|(at, got)| *got == byte(received + at)));
        received += length;
        longest = longest.max(last.elapsed());
        last = Instant::now();
        progress(received);
    }
    sending.join().unwrap();
    longest
}

fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

fn address(family: Family, number: u8) -> SocketAddr {
    let address: IpAddr = match family {
        Family::Ipv4 => [10, 9, 0, number].into(),
        Family::Ipv6 => [0xfd09, 0, 0, 0, 0, 0, 0, number.into()].into(),
    };
    SocketAddr::new(address, PORT)
}

/// Returns the IPv4 and IPv6 pod CIDRs of a node.
fn ranges(number: u8) -> [String; 2] {
    [format!("10.{number}.0.0/16"), format!("fd0{number}::/16")]
}

fn keys(number: u8) -> PeerKeys {
    let direction = |to: u8| DirectionKeys { spi: 0x1000 + u32::from(to), sleeve: [to; 36], esp: [0; 36] };
    PeerKeys {
        send: direction(3 - number),
        receive: direction(number),
        peer: id(3 - number),
        fingerprint: [0; 32],
        password_line: 1,
    }
}
