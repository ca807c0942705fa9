//! Tests that policies, anti-spoofing guards, encryption and other programs' rules still apply to cached flows.

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use socket2::Type;
use tartan_model::{Family, Mac};

use crate::host::Host;
use crate::packets::tos_and_ttl;
use crate::pair::{BOTH, PORTS, Pair, drain, socket, stream};
use crate::testbed::{BRIDGED_CANAL, CALICO, CANAL, FLANNEL, Testbed};

const COPIES: usize = 20;
const VXLAN_PORT: u16 = 8472;

/// Builds a frame with a UDP datagram, as a pod with default settings would.
pub(crate) fn frame([from, to]: [[u8; 6]; 2], ends: [SocketAddr; 2], ttl: u8, payload: &[u8]) -> Vec<u8> {
    let [IpAddr::V4(source), IpAddr::V4(destination)] = ends.map(|end| end.ip()) else {
        panic!("expected IPv4")
    };
    let builder = PacketBuilder::ethernet2(from, to).ipv4(source.octets(), destination.octets(), ttl);
    let mut frame = Vec::new();
    builder.udp(ends[0].port(), ends[1].port()).write(&mut frame, payload).unwrap();
    frame
}

/// Builds the VXLAN payload that carries a datagram of a flow from `n1` to `n2`.
fn tunneled(bed: &Testbed, pair: &Pair) -> Vec<u8> {
    let macs = bed.nodes().map(|node| node.mac("tartan.1"));
    [vec![8, 0, 0, 0, 0, 0, 1, 0], frame(macs, [pair.client_address(), pair.server_address()], 63, b"forged")]
        .concat()
}

/// Refreshes a flow's cache entries, calls `send` repeatedly, and returns the number of datagrams that reach the server.
fn arrivals(pair: &Pair, send: impl Fn()) -> usize {
    pair.warm_up();
    (0..COPIES).for_each(|_| send());
    drain(&pair.server).len()
}

pub(crate) fn assert_deny_cuts(bed: &Testbed) {
    let allowed = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    let mut denied = Vec::new();
    for (server, family) in [(&bed.c, Family::Ipv4), (&bed.c, Family::Ipv6), (&bed.b, Family::Ipv4)] {
        let target = SocketAddr::new(server.address(family), PORTS.1);
        denied.extend(BOTH.map(|kind| Pair::through(&bed.a, target, server, PORTS.1, kind)));
    }
    denied.iter().for_each(|pair| bed.assert_cached(pair, &[&bed.n1]));
    // Start with new cache entries, so that the flows are cut by an invalidation and not by expiry.
    bed.nodes().iter().for_each(|node| drop(node.run("ip route add blackhole 198.51.100.1")));
    bed.nodes().iter().for_each(|node| drop(bed.status(node)));
    denied.iter().for_each(Pair::warm_up);
    bed.allow(PORTS.1 - 1);
    for socket in denied.iter().flat_map(|pair| [&pair.client, &pair.server]) {
        socket.send(b"denied").unwrap();
    }
    allowed.warm_up();
    for socket in denied.iter().flat_map(|pair| [&pair.client, &pair.server]) {
        assert!(
            drain(socket).is_empty(),
            "a packet reached {:?} after `apply --wait`",
            socket.local_addr().unwrap().as_socket()
        );
    }
}

#[test]
fn a_deny_cuts_cached_flows_before_apply_returns() {
    for options in [CANAL, CALICO, BRIDGED_CANAL] {
        assert_deny_cuts(&Testbed::new(options));
    }
}

#[test]
fn other_programs_rules_hold() {
    let bed = Testbed::new(CANAL);
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    let port = pair.server_address().port();
    let is_cut = || pair.client.send(b"x").is_ok() && drain(&pair.server).is_empty();
    // The input hook must see the outer packet, although the cache normally decapsulates it before that hook.
    for (hook, port) in [("forward", port), ("input", VXLAN_PORT)] {
        pair.warm_up();
        bed.n2.set_rules(
            "inet",
            &format!("chain c {{ type filter hook {hook} priority 5; udp dport {port} drop; }}"),
        );
        bed.status(&bed.n2);
        assert!(is_cut(), "{hook}");
        bed.n2.set_rules("inet", "");
    }
    // The kernel sends no notifications for iptables-legacy, so its changes take effect only when the cache entry expires.
    pair.warm_up();
    bed.n2.run(&format!("iptables-legacy -A FORWARD -p udp --dport {port} -j DROP"));
    sleep(Duration::from_millis(1020));
    assert!(is_cut());
    bed.n2.run("iptables-legacy -F FORWARD");
    bed.n1.set_rules(
        "inet",
        &format!("chain c {{ type filter hook forward priority 5; udp dport {port} ip dscp set cs3; }}"),
    );
    bed.status(&bed.n1);
    pair.warm_up();
    let tap = bed.c.tap("eth0");
    (0..5).for_each(|_| drop(pair.client.send(b"classified")));
    let classes: Vec<u8> = tap.frames_with(b"classified").iter().map(|frame| tos_and_ttl(frame).0).collect();
    assert_eq!(classes, [0x60; 5]);
}

#[test]
fn forged_packets_of_a_cached_flow_are_dropped() {
    for options in [CANAL, FLANNEL] {
        let bed = Testbed::new(options);
        let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
        bed.assert_cached(&pair, &bed.nodes());
        let gateway = if options == CANAL { bed.link_of(&bed.n1, &bed.a) } else { "tartan0".into() };
        let (own, gateway) = (bed.a.mac("eth0"), bed.n1.mac(&gateway));
        for (pod, mac, expected) in [(&bed.a, own, COPIES), (&bed.b, own, 0), (&bed.a, [2, 0, 0, 0, 0, 9], 0)]
        {
            let forged = frame([mac, gateway], [pair.client_address(), pair.server_address()], 64, b"forged");
            let tap = pod.tap("eth0");
            assert_eq!(
                arrivals(&pair, || tap.0.send(&forged).unwrap()),
                expected,
                "{options}: {} as {mac:?}",
                pod.name
            );
        }
        let (payload, tunnel) =
            (tunneled(&bed, &pair), SocketAddr::new(bed.n2.address(Family::Ipv4), VXLAN_PORT).into());
        for (host, expected) in [(&bed.n1, COPIES), (&bed.outside, 0)] {
            let sender = socket(host, Family::Ipv4, Type::DGRAM);
            assert_eq!(
                arrivals(&pair, || drop(sender.send_to(&payload, &tunnel))),
                expected,
                "{options}: {}",
                host.name
            );
        }
    }
}

/// Without this check, a masqueraded pod could open a flow with a harmless VNI, and then send packets with Tartan's VNI to an
/// address of a node.
#[test]
fn a_cached_flow_cannot_carry_forged_vxlan() {
    let bed = Testbed::new(FLANNEL);
    let target = SocketAddr::new(bed.outside.address(Family::Ipv4), VXLAN_PORT);
    let pair = Pair::through(&bed.a, target, &bed.outside, VXLAN_PORT, Type::DGRAM);
    bed.assert_cached(&pair, &[&bed.n1]);
    for (vni, expected) in [(2, COPIES), (1, 0)] {
        assert_eq!(
            arrivals(&pair, || drop(pair.client.send(&[8, 0, 0, 0, 0, 0, vni, 0, 1, 2, 3, 4]))),
            expected,
            "VNI {vni}"
        );
    }
}

/// Asserts that traffic between nodes is encrypted and that plain VXLAN is dropped. If the kernel lacks ESP, the flow uses the
/// sleeve (the userspace tunnel). The `debian` module repeats this test with IPsec.
pub(crate) fn assert_nothing_unencrypted_passes(bed: &Testbed) {
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    pair.warm_up();
    let tap = bed.wire.tap("port0");
    (0..COPIES).for_each(|_| drop(pair.client.send(b"a secret")));
    assert!((0..COPIES).all(|_| crate::pair::receive(&pair.server) == b"a secret"));
    assert!(tap.frames_with(b"a secret").is_empty());
    let ends = [(&bed.n1, 40000), (&bed.n2, VXLAN_PORT)]
        .map(|(node, port)| SocketAddr::new(node.address(Family::Ipv4), port));
    let plain = frame(bed.nodes().map(|node| node.mac("eth0")), ends, 64, &tunneled(bed, &pair));
    let sender = bed.n1.tap("eth0");
    assert_eq!(arrivals(&pair, || sender.0.send(&plain).unwrap()), 0);
}

pub(crate) const ENCRYPTED: &str = "--preset canal --store gossip --set encryption=required";

#[test]
fn nothing_unencrypted_passes() {
    assert_nothing_unencrypted_passes(&Testbed::new(ENCRYPTED));
}

/// Returns the rate of a stream in Mbit/s.
fn rate(client: &Host, server: &Host) -> f64 {
    let pair = Pair::open(client, server, Family::Ipv4, Type::STREAM);
    let start = Instant::now();
    stream(&pair.client, &pair.server, 4);
    4.0 * 8.389 / start.elapsed().as_secs_f64()
}

#[test]
fn a_qdisc_on_a_pods_link_limits_cached_packets_and_shows_them_to_tcpdump() {
    let bed = Testbed::new(CANAL);
    let link = bed.link_of(&bed.n2, &bed.c);
    bed.n2.run(&format!("tc qdisc add dev {link} root tbf rate 80mbit burst 100kb latency 50ms"));
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    bed.assert_cached(&pair, &bed.nodes());
    let tap = bed.n2.tap(&link);
    (0..5).for_each(|_| drop(pair.client.send(b"visible")));
    assert_eq!(tap.frames_with(b"visible").len(), 5);
    let rate = rate(&bed.a, &bed.c);
    assert!(rate < 90.0, "{rate} Mbit/s");
}

#[test]
fn qdiscs_and_filters_on_the_vxlan_device_hold() {
    let bed = Testbed::new(CANAL);
    bed.n1.run("tc qdisc add dev tartan.1 root tbf rate 80mbit burst 100kb latency 50ms");
    bed.assert_cached(&Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM), &bed.nodes());
    let rate = rate(&bed.a, &bed.c);
    assert!(rate < 90.0, "{rate} Mbit/s");
    bed.n1.run("tc filter add dev tartan.1 ingress prio 5 bpf bytecode '1,6 0 0 0'");
    assert!(bed.status(&bed.n1)["reason"].as_str().unwrap().contains("tc filter"));
}

#[test]
fn a_pods_link_with_other_classifiers_is_not_cached() {
    if !tartan_scenarios::require_bpf_guards() {
        return;
    }
    let bed = Testbed::new(CANAL);
    let link = bed.link_of(&bed.n1, &bed.a);
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    bed.assert_cached(&pair, &[&bed.n1]);
    // A classic BPF filter that matches no packet.
    bed.n1.run(&format!("tc filter add dev {link} ingress prio 5 bpf bytecode '1,6 0 0 0'"));
    let before = bed.hits(&bed.n1);
    pair.exchange(50, 100);
    assert_eq!(bed.hits(&bed.n1), before);
    assert_eq!(bed.lab.ask("n1", &["explain", "p1", "p2:7000"])["fast_path"], false);
    assert!(bed.lab.verb("n1", &["status"]).ok().stdout.contains(&format!("active except on {link},")));
    assert!(
        bed.n1.run(&format!("tc filter show dev {link} ingress")).contains("tartan_pod"),
        "the guard is gone"
    );
    bed.n1.run(&format!("tc filter del dev {link} ingress prio 5"));
    bed.assert_cached(&pair, &[&bed.n1]);
}

#[test]
fn a_neighbor_invalidates_flows_only_if_they_use_its_old_mac_address() {
    const ROUNDS: u64 = 20;
    // With VXLAN, the neighbor is the destination of the outer header.
    for options in [CALICO, CANAL] {
        let bed = Testbed::new(options);
        let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
        bed.assert_cached(&pair, &[&bed.n1]);
        let set = |neighbor: &str, entry: &str| {
            bed.n1.run(&format!("ip neigh replace {neighbor} dev eth0 lladdr {entry}"));
            // The agent handles the neighbor notification before it answers this status request.
            bed.hits(&bed.n1)
        };
        let (peer, mac) = (bed.n2.address(Family::Ipv4).to_string(), Mac::from_bytes(bed.n2.mac("eth0")));
        let before = bed.hits(&bed.n1);
        for (round, state) in (0..ROUNDS).zip(["stale", "reachable"].iter().cycle()) {
            set(&peer, &format!("{mac} nud {state}"));
            set(&format!("2001:db8::{}", round / 2), &format!("02:00:00:00:77:{round:02}"));
            pair.exchange(1, 100);
        }
        let hits = bed.hits(&bed.n1) - before;
        assert!(hits > ROUNDS / 2, "{options}: {hits} of {} packets were cached", 2 * ROUNDS);
        pair.warm_up();
        set(&peer, "02:00:00:00:78:01 nud permanent");
        pair.client.send(b"lost").unwrap();
        assert!(drain(&pair.server).is_empty(), "{options}");
    }
}
