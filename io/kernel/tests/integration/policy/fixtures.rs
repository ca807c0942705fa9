//! Fixtures for the policy tests: short constructors for policy rows, and a network with a client, a router and a
//! server.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use tartan_dataplane::policy::{
    AddressBinding, AddressSet, AddressSetId, Direction, Epoch, FailsafeRule, HostBinding, Identity,
    IdentityId, LocalPodAddress, PeerLookup, PeerSet, PeerSetEntry, PeerSetId, PeerTier, PolicyRow,
    PolicyTable, PortClass, RemotePorts, RemoteRow, Stage, StageVerdict,
};
use tartan_dataplane::{Row, Step};
use tartan_kernel::netns;
use tartan_model::Family;

use crate::common::Scratch;

/// An inclusive range of ports.
pub(crate) type Ports = (u16, u16);

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn policy_table(epoch: u64) -> Row {
    table_with_stages(epoch, &[])
}

/// Returns the table row with the given host endpoint stages enabled.
pub(crate) fn table_with_stages(epoch: u64, stages: &[Stage]) -> Row {
    let (epoch, stages) = (Epoch::of(epoch), stages.iter().copied().collect());
    Row::Policy(PolicyRow::Table(PolicyTable { intact: true, epoch, stages, guards_node: true }))
}

/// Returns a peer set that denies every peer except its members and the `allowed` ranges.
pub(crate) fn peer_set(id: u64, direction: Direction, allowed: &[(&str, &str)]) -> Row {
    let range = |(first, last): &(&str, &str)| (ip(first), ip(last), StageVerdict::Allow);
    let ranges = allowed.iter().map(range).collect();
    Row::Policy(PolicyRow::PeerSet(PeerSet { ranges, ..uniform_peers(id, direction, StageVerdict::Deny) }))
}

/// Returns a peer set that gives every peer the same verdict.
pub(crate) fn uniform_peers(id: u64, direction: Direction, otherwise: StageVerdict) -> PeerSet {
    PeerSet {
        id: PeerSetId(id),
        direction,
        by_packet: false,
        is_logged: false,
        ranges: Vec::new(),
        otherwise,
        tiers: Vec::new(),
    }
}

/// Returns a peer set that allows only the addresses in the given address set.
pub(crate) fn peer_set_allowing(id: u64, direction: Direction, set: u64) -> Row {
    let steps = vec![(PeerLookup::Addresses(AddressSetId(set)), Some(StageVerdict::Allow))];
    let tiers = vec![PeerTier { steps, end: Some(StageVerdict::Deny) }];
    Row::Policy(PolicyRow::PeerSet(PeerSet { tiers, ..uniform_peers(id, direction, StageVerdict::Deny) }))
}

pub(crate) fn addresses(id: u64, ranges: &[(&str, &str)]) -> Row {
    let ranges = ranges.iter().map(|(first, last)| (ip(first), ip(last))).collect();
    Row::Policy(PolicyRow::AddressSet(AddressSet { id: AddressSetId(id), ranges }))
}

/// Returns a host endpoint that assigns an identity to a link, or to all other links if `link` is `None`.
pub(crate) fn host_endpoint(stage: Stage, direction: Direction, link: Option<&str>, identity: u64) -> Row {
    Row::Policy(PolicyRow::HostBinding(HostBinding {
        stage,
        direction,
        interface: link.map(|link| link.parse().unwrap()),
        own: Vec::new(),
        otherwise: IdentityId(identity),
        about: "HostEndpoint router".into(),
    }))
}

pub(crate) fn failsafe(direction: Direction, peers: &str, protocol: u8, port: Option<u16>) -> Row {
    Row::Policy(PolicyRow::Failsafe(FailsafeRule {
        direction,
        peers: peers.parse().unwrap(),
        protocol,
        port,
    }))
}

pub(crate) fn member(peers: u64, address: &str) -> Row {
    let judgement = StageVerdict::Allow;
    Row::Policy(PolicyRow::PeerSetEntry(PeerSetEntry {
        set: PeerSetId(peers),
        address: ip(address),
        verdict: judgement,
    }))
}

/// Returns an identity. Each entry of `ports` maps a TCP and UDP port range to a peer set, and all other traffic uses
/// the peer set `otherwise`.
pub(crate) fn identity(id: u64, direction: Direction, ports: &[(u16, u16, u64)], otherwise: u64) -> Row {
    let class = |protocol| {
        move |(first, last, peers): &(u16, u16, u64)| PortClass {
            protocol,
            first: *first,
            last: *last,
            clients: PortClass::ALL,
            peers: PeerSetId(*peers),
        }
    };
    let ports = ports.iter().map(class(6)).chain(ports.iter().map(class(17))).collect();
    let (id, otherwise) = (IdentityId(id), PeerSetId(otherwise));
    Row::Policy(PolicyRow::Identity(Identity {
        id,
        direction,
        stage: Stage::Local,
        ports,
        otherwise,
        about: "shop/web".into(),
        is_remote: false,
    }))
}

/// Moves an identity to the given host endpoint stage.
pub(crate) fn at_stage(stage: Stage, mut row: Row) -> Row {
    if let Row::Policy(PolicyRow::Identity(identity)) = &mut row {
        identity.stage = stage;
    }
    row
}

pub(crate) fn binding(direction: Direction, address: &str, identity: u64) -> Row {
    let (address, identity) = (ip(address), IdentityId(identity));
    let about = "shop/web-0".into();
    Row::Policy(PolicyRow::AddressBinding(AddressBinding { direction, address, identity, about }))
}

pub(crate) fn local_pod(address: &str) -> Row {
    Row::Policy(PolicyRow::Own(LocalPodAddress {
        address: ip(address),
        is_isolated: true,
        filters_egress_to_node: true,
    }))
}

/// Returns the identity of remote pods. Each class is a protocol, the server ports, the client ports and a peer set.
pub(crate) fn remote_identity(id: u32, classes: &[(u8, Ports, Ports, u32)], otherwise: u32) -> Row {
    let mut ports = Vec::new();
    for &(protocol, servers, clients, peers) in classes {
        ports.push(RemotePorts { protocol, servers, clients, peers });
    }
    ports.sort();
    Row::Policy(PolicyRow::Remote(RemoteRow::Identity { id, ports, otherwise, about: "shop/db".into() }))
}

pub(crate) fn remote_peer_set(id: u32, open: &[Family]) -> Row {
    Row::Policy(PolicyRow::Remote(RemoteRow::PeerSet { id, open: open.to_vec() }))
}

pub(crate) fn remote_entry(set: u32, address: &str, is_allowed: bool) -> Row {
    Row::Policy(PolicyRow::Remote(RemoteRow::Entry { set, address: ip(address), is_allowed }))
}

pub(crate) fn remote_pod(address: &str, identity: u32) -> Row {
    Row::Policy(PolicyRow::Remote(RemoteRow::Binding { address: ip(address), identity }))
}

/// Runs `nft` in a namespace, and returns its output. Panics if it fails.
pub(crate) fn run_nft(scratch: &Scratch, command: &str) -> String {
    let (done, text) = nft(scratch, &[command]);
    assert!(done, "{command}: {text}");
    text
}

/// Returns the number of packets in a named counter of the table `inet test`.
pub(crate) fn counted(scratch: &Scratch, counter: &str) -> u64 {
    let text = run_nft(scratch, &format!("list counter inet test {counter}"));
    text.split_whitespace().skip_while(|word| *word != "packets").nth(1).unwrap().parse().unwrap()
}

pub(crate) fn create_all(rows: &[Row]) -> Vec<Step> {
    rows.iter().map(|row| Step::Create { row: row.clone() }).collect()
}

pub(crate) fn nft(scratch: &Scratch, args: &[&str]) -> (bool, String) {
    let mut command = Command::new("ip");
    let output = command.args(["netns", "exec", &scratch.name, "nft"]).args(args).output();
    let output = output.expect("ip and nft are installed");
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

fn set(scratch: &Scratch, path: &str, value: &str) {
    netns::run_in(scratch.fd(), || std::fs::write(format!("/proc/sys/{path}"), value)).unwrap().unwrap();
}

/// Three network namespaces: a client with two addresses per IP family, a router, and a server.
pub(crate) struct Topology {
    pub(crate) client: Scratch,
    pub(crate) router: Scratch,
    pub(crate) server: Scratch,
}

pub(crate) const CLIENT: [&str; 2] = ["10.1.0.2", "fd00:1::2"];
pub(crate) const OTHER: [&str; 2] = ["10.1.0.3", "fd00:1::3"];
pub(crate) const SERVER: [&str; 2] = ["10.2.0.2", "fd00:2::2"];

impl Topology {
    pub(crate) fn new() -> Topology {
        let net = Topology { client: Scratch::new(), router: Scratch::new(), server: Scratch::new() };
        for scratch in [&net.client, &net.router, &net.server] {
            // Disable duplicate address detection, which takes seconds.
            set(scratch, "net/ipv6/conf/default/accept_dad", "0");
        }
        let (client, router, server) = (&net.client.name, &net.router.name, &net.server.name);
        let mut lines = vec![
            format!("-n {router} link add c type veth peer name eth0 netns {client}"),
            format!("-n {router} link add s type veth peer name eth0 netns {server}"),
        ];
        let mut address = |of: &str, address: &str, link: &str| {
            lines.push(format!("-n {of} address add {address} dev {link} nodad"));
        };
        address(router, "10.1.0.1/24", "c");
        address(router, "fd00:1::1/64", "c");
        address(router, "10.2.0.1/24", "s");
        address(router, "fd00:2::1/64", "s");
        for (v4, v6) in [(CLIENT[0], CLIENT[1]), (OTHER[0], OTHER[1])] {
            address(client, &format!("{v4}/24"), "eth0");
            address(client, &format!("{v6}/64"), "eth0");
        }
        address(server, &format!("{}/24", SERVER[0]), "eth0");
        address(server, &format!("{}/64", SERVER[1]), "eth0");
        for (of, link) in [(router, "c"), (router, "s"), (client, "eth0"), (server, "eth0")] {
            lines.push(format!("-n {of} link set {link} up"));
        }
        for (of, subnet) in [(client, 1), (server, 2)] {
            lines.push(format!("-n {of} route add default via 10.{subnet}.0.1"));
            lines.push(format!("-n {of} route add default via fd00:{subnet}::1"));
        }
        for line in lines {
            let output = Command::new("ip").args(line.split(' ')).output().unwrap();
            assert!(output.status.success(), "ip {line}: {}", String::from_utf8_lossy(&output.stderr));
        }
        set(&net.router, "net/ipv4/ip_forward", "1");
        set(&net.router, "net/ipv6/conf/all/forwarding", "1");
        net.settle();
        net
    }

    /// Waits until neighbor resolution has completed and the client can reach the server.
    fn settle(&self) {
        for family in 0..2 {
            self.serve(SERVER[family], 7);
            for client in [CLIENT[family], OTHER[family]] {
                assert!(passes(self, client, SERVER[family], 7), "{client} cannot reach the server");
            }
        }
    }

    /// Makes the namespace accept incoming packets whose source is one of its own addresses.
    pub(crate) fn accept_local_sources(&self, scratch: &Scratch) {
        set(scratch, "net/ipv4/conf/all/accept_local", "1");
        set(scratch, "net/ipv4/conf/all/rp_filter", "0");
    }

    /// Starts a UDP echo server in the server's namespace. It runs until the test process exits.
    pub(crate) fn serve(&self, address: &str, port: u16) {
        serve_in(&self.server, address, port);
    }
}

/// Starts a UDP echo server in the given namespace.
pub(crate) fn serve_in(scratch: &Scratch, address: &str, port: u16) {
    let socket = socket(scratch, address, port);
    thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            socket.send_to(&buffer[..length], from).ok();
        }
    });
}

pub(crate) fn socket(scratch: &Scratch, address: &str, port: u16) -> UdpSocket {
    let bind = || UdpSocket::bind(SocketAddr::new(ip(address), port)).unwrap();
    netns::run_in(scratch.netns.as_fd(), bind).unwrap()
}

/// The client side of a UDP flow to an echo server.
pub(crate) struct Flow {
    socket: UdpSocket,
    to: SocketAddr,
    number: u32,
}

impl Flow {
    pub(crate) fn new(net: &Topology, from: &str, to: &str, port: u16) -> Flow {
        Flow::of(&net.client, from, to, port)
    }

    pub(crate) fn of(scratch: &Scratch, from: &str, to: &str, port: u16) -> Flow {
        Flow::from_port(scratch, from, 0, to, port)
    }

    pub(crate) fn from_port(scratch: &Scratch, from: &str, source_port: u16, to: &str, port: u16) -> Flow {
        let socket = socket(scratch, from, source_port);
        Flow { socket, to: SocketAddr::new(ip(to), port), number: 0 }
    }

    /// Returns true if an echo arrives. Tries up to 20 packets, because a busy machine may be slow to reply.
    pub(crate) fn passes(&mut self) -> bool {
        (0..20).any(|_| self.is_answered())
    }

    /// Sends one packet, and returns true if no echo arrives.
    pub(crate) fn is_cut(&mut self) -> bool {
        !self.is_answered()
    }

    fn is_answered(&mut self) -> bool {
        self.number += 1;
        self.socket.send_to(&self.number.to_be_bytes(), self.to).ok();
        let end = Instant::now() + Duration::from_millis(250);
        let mut buffer = [0; 64];
        while let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            self.socket.set_read_timeout(Some(left)).unwrap();
            // Ignore late echoes of earlier packets, and errors caused by ICMP messages.
            if let Ok(4) = self.socket.recv(&mut buffer)
                && buffer[..4] == self.number.to_be_bytes()
            {
                return true;
            }
        }
        false
    }
}

/// Returns true if a new flow from the client gets an echo.
pub(crate) fn passes(net: &Topology, from: &str, to: &str, port: u16) -> bool {
    Flow::new(net, from, to, port).passes()
}

/// Returns true if a new flow from the client gets no echo.
pub(crate) fn is_denied(net: &Topology, from: &str, to: &str, port: u16) -> bool {
    Flow::new(net, from, to, port).is_cut()
}
