//! Tests of short TCP connections, whose VXLAN headers the peer cache adds and removes.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use socket2::{Socket, Type};
use tartan_model::Family;
use tartan_scenarios::policies::apply;
use tartan_scenarios::wait_until;

use crate::forwarding::OPEN_WEAVE;
use crate::host::{Host, MAX_DELAY};
use crate::pair::{TIMEOUT, socket};
use crate::testbed::{BRIDGED_CANAL, CANAL, FLANNEL, TARGET_PORT, Testbed, service};

/// The start of each message.
pub(crate) const MARKER: &[u8] = b"a short connection";
const CONNECTIONS: u64 = 50;
/// The offsets of the outer source port and UDP checksum, and of the inner frame, in a VXLAN frame.
const SOURCE_PORT_AT: usize = 34;
const CHECKSUM_AT: usize = 40;
const INNER_AT: usize = 50;

/// Listening sockets with the same port on several hosts.
pub(crate) struct Listeners<'a>(Vec<(&'a Host, Socket)>);

impl<'a> Listeners<'a> {
    pub(crate) fn bind(hosts: &[&'a Host], family: Family, port: u16) -> Listeners<'a> {
        let any: IpAddr = match family {
            Family::Ipv4 => Ipv4Addr::UNSPECIFIED.into(),
            Family::Ipv6 => Ipv6Addr::UNSPECIFIED.into(),
        };
        let listen = |host: &&'a Host| {
            let listener = socket(host, family, Type::STREAM);
            listener.bind(&SocketAddr::new(any, port).into()).unwrap();
            listener.listen(8).unwrap();
            listener.set_nonblocking(true).unwrap();
            (*host, listener)
        };
        Listeners(hosts.iter().map(listen).collect())
    }

    /// Connects, verifies one message of `size` bytes in each direction, and closes the connection. Returns the server and the
    /// client's address as the server saw it, or `None` if the handshake times out.
    #[track_caller]
    pub(crate) fn serve(
        &self,
        client: Socket,
        target: SocketAddr,
        size: usize,
        timeout: Duration,
    ) -> Option<(&'a Host, IpAddr)> {
        client.connect_timeout(&target.into(), timeout).ok()?;
        let (host, server, seen) = self.accept();
        let message: Vec<u8> = MARKER.iter().copied().cycle().take(size).collect();
        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            let mut received = vec![0; size];
            from.write_all(&message).unwrap();
            to.read_exact(&mut received).unwrap();
            assert!(received == message, "a message to {target} has changed");
        }
        drop(server);
        assert_eq!((&client).read(&mut [0]).unwrap(), 0);
        Some((host, seen))
    }

    #[track_caller]
    fn accept(&self) -> (&'a Host, Socket, IpAddr) {
        let start = Instant::now();
        loop {
            for (host, listener) in &self.0 {
                if let Ok((server, client)) = listener.accept() {
                    return (host, server, client.as_socket().unwrap().ip());
                }
            }
            assert!(start.elapsed() < TIMEOUT, "no server has the connection");
            sleep(Duration::from_micros(100));
        }
    }
}

/// Short connections from the pod `a` to the pod `c`.
struct Client<'a> {
    bed: &'a Testbed,
    target: SocketAddr,
    listeners: Listeners<'a>,
}

impl<'a> Client<'a> {
    fn through(bed: &'a Testbed, target: SocketAddr) -> Client<'a> {
        // Each CPU has its own peer cache.
        let mut core = CpuSet::new();
        core.set(sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &core).unwrap();
        Client { bed, target, listeners: Listeners::bind(&[&bed.c], Family::of(target.ip()), TARGET_PORT) }
    }

    fn new(bed: &'a Testbed, family: Family) -> Client<'a> {
        Client::through(bed, SocketAddr::new(bed.c.address(family), TARGET_PORT))
    }

    #[track_caller]
    fn connects_within(&self, timeout: Duration) -> bool {
        let socket = socket(&self.bed.a, Family::of(self.target.ip()), Type::STREAM);
        self.listeners.serve(socket, self.target, 100, timeout).is_some()
    }

    #[track_caller]
    fn connect(&self, count: u64) {
        (0..count).for_each(|_| assert!(self.connects_within(TIMEOUT), "{}", self.target));
    }

    /// Asserts that most packets skip the VXLAN devices. Each connection has at least three in each direction.
    #[track_caller]
    fn assert_cached(&self) {
        let packets = |node: &Host| {
            let counters = node.link("tartan.1")["stats64"].take();
            ["tx", "rx"].map(|side| counters[side]["packets"].as_u64().unwrap())
        };
        self.connect(10);
        let before = self.bed.nodes().map(packets);
        self.connect(CONNECTIONS);
        let after = self.bed.nodes().map(packets);
        let mut counters = before.as_flattened().iter().zip(after.as_flattened());
        assert!(
            counters.all(|(before, after)| after - before < CONNECTIONS),
            "{}: {before:?}, {after:?}",
            self.target
        );
    }
}

/// Asserts that short IPv4 connections skip the VXLAN devices, and that short IPv6 connections work. Before Linux 6.3, the
/// programs cannot decapsulate IPv6.
pub(crate) fn assert_short_connections_work(bed: &Testbed) {
    Client::new(bed, Family::Ipv4).assert_cached();
    Client::new(bed, Family::Ipv6).connect(CONNECTIONS);
}

#[test]
fn short_connections_skip_the_vxlan_device() {
    for options in [CANAL, FLANNEL, BRIDGED_CANAL, OPEN_WEAVE] {
        let bed = Testbed::new(options);
        bed.add_service();
        for offloads in ["on", "off"] {
            bed.set_offloads(offloads);
            for family in Family::ALL {
                Client::new(&bed, family).assert_cached();
                Client::through(&bed, service(family)).assert_cached();
            }
        }
    }
}

#[test]
fn connections_that_reuse_ports_stay_short() {
    let bed = Testbed::new(CANAL);
    bed.a.run("echo 40000 40003 >/proc/sys/net/ipv4/ip_local_port_range");
    Client::new(&bed, Family::Ipv4).assert_cached();
    assert_eq!(bed.status(&bed.n1)["hits"], 0);
}

#[test]
fn the_firewall_sees_every_packet_of_a_short_connection() {
    let bed = Testbed::new(CANAL);
    let rules = "chain c { type filter hook forward priority 5; meta l4proto tcp counter; }";
    bed.nodes().iter().for_each(|node| node.set_rules("inet", rules));
    let misses = || bed.nodes().map(|node| bed.status(node)["misses"].as_u64().unwrap());
    let before = misses();
    Client::new(&bed, Family::Ipv4).assert_cached();
    let segments = bed.a.counters(["TcpInSegs"])[0] + bed.c.counters(["TcpInSegs"])[0];
    for node in bed.nodes() {
        let table = node.run("nft list table inet other");
        assert!(table.contains(&format!("packets {segments} ")), "{segments} segments: {table}");
    }
    assert_eq!(misses(), before.map(|before| before + segments));
}

#[test]
fn rules_against_the_tunnel_stop_short_connections() {
    let bed = Testbed::new("--preset canal --set paths=[vxlan]");
    let client = Client::new(&bed, Family::Ipv4);
    for (node, hook) in [(&bed.n1, "output"), (&bed.n2, "input")] {
        client.assert_cached();
        let rule = "udp dport 8472 drop";
        node.set_rules("inet", &format!("chain c {{ type filter hook {hook} priority 5; {rule}; }}"));
        bed.status(node);
        assert!(!client.connects_within(MAX_DELAY), "{hook}");
        node.set_rules("inet", "");
    }
    // The kernel sends no notifications for iptables-legacy. Steady traffic must not extend the lease.
    let closed_port = SocketAddr::new(client.target.ip(), TARGET_PORT + 1).into();
    let is_answered = || {
        let connected = socket(&bed.a, Family::Ipv4, Type::STREAM).connect_timeout(&closed_port, MAX_DELAY);
        connected.unwrap_err().kind() == ErrorKind::ConnectionRefused
    };
    for (node, chain) in [(&bed.n1, "OUTPUT"), (&bed.n2, "INPUT")] {
        client.assert_cached();
        node.run(&format!("iptables-legacy -A {chain} -p udp --dport 8472 -j DROP"));
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(1020) && is_answered() {
            sleep(Duration::from_millis(1));
        }
        assert!(!is_answered(), "{chain}");
        node.run(&format!("iptables-legacy -F {chain}"));
        bed.status(node);
    }
}

#[test]
fn a_connection_keeps_the_source_port_that_the_kernel_chose() {
    let bed = Testbed::new(CANAL);
    bed.n1.run("echo 2000 3000 >/proc/sys/net/ipv4/ip_local_port_range");
    bed.status(&bed.n1);
    let client = Client::new(&bed, Family::Ipv4);
    client.assert_cached();
    let tap = bed.wire.tap("port0");
    // The VXLAN device encapsulates the large message, and the peer cache the small segments.
    client.listeners.serve(socket(&bed.a, Family::Ipv4, Type::STREAM), client.target, 1000, TIMEOUT).unwrap();
    let IpAddr::V4(source) = bed.a.address(Family::Ipv4) else { panic!("expected IPv4") };
    let mut frames = tap.frames_with(&source.octets());
    frames.retain(|frame| frame.get(INNER_AT + 26..INNER_AT + 30) == Some(&source.octets()));
    let is_cached = |frame: &Vec<u8>| frame[CHECKSUM_AT..][..2] == [0, 0];
    assert!(frames.iter().any(is_cached) && !frames.iter().all(is_cached));
    let port = |frame: &Vec<u8>| u16::from_be_bytes([frame[SOURCE_PORT_AT], frame[SOURCE_PORT_AT + 1]]);
    let ports: Vec<u16> = frames.iter().map(port).collect();
    assert!((2000..3000).contains(&ports[0]) && ports.iter().all(|port| *port == ports[0]), "{ports:?}");
}

#[test]
fn a_qdisc_on_the_vxlan_device_sees_short_connections() {
    let bed = Testbed::new(CANAL);
    let client = Client::new(&bed, Family::Ipv4);
    client.assert_cached();
    bed.n1.run("tc qdisc add dev tartan.1 root tbf rate 80mbit burst 100kb latency 50ms");
    bed.status(&bed.n1);
    let sent = || bed.n1.link("tartan.1")["stats64"]["tx"]["packets"].as_u64().unwrap();
    let before = sent();
    client.connect(CONNECTIONS);
    assert!(sent() - before >= 3 * CONNECTIONS);
}

#[test]
fn required_encryption_ends_plaintext_at_once() {
    let bed = Testbed::new(CANAL);
    // Captured frames then have complete checksums.
    bed.set_offloads("off");
    let client = Client::new(&bed, Family::Ipv4);
    client.assert_cached();
    let tap = bed.n2.tap("eth0");
    client.connect(1);
    let plaintext = tap.frames_with(MARKER).remove(0);
    let sender = bed.n1.tap("eth0");
    let is_accepted = || {
        let receiver = bed.c.tap("eth0");
        sender.0.send(&plaintext).unwrap();
        !receiver.frames_with(MARKER).is_empty()
    };
    // Conntrack would treat the replayed segment as invalid, unless it has forgotten the connection.
    bed.n2.run("conntrack -F 2>&1");
    assert!(is_accepted());
    client.connect(2);
    let mut network = bed.network();
    network["spec"]["encryption"] = "required".into();
    network["spec"]["authentication"] = "nodeKeys".into();
    apply(&bed.lab, &network.to_string());
    bed.n2.run("conntrack -F 2>&1");
    assert!(!is_accepted());
    let tap = bed.wire.tap("port0");
    wait_until("connections work again", TIMEOUT, || client.connects_within(MAX_DELAY));
    client.connect(5);
    let IpAddr::V4(source) = bed.a.address(Family::Ipv4) else { panic!("expected IPv4") };
    assert!(tap.frames_with(&source.octets()).is_empty());
}
