//! Acceptance tests for the repair of damaged kernel state, and for packets that must be dropped.

use std::net::{IpAddr, UdpSocket};

use tartan_scenarios::{Place, inside};

use crate::stand::TestBed;

/// The overlay's VXLAN device and its UDP port.
const DEVICE: &str = "tartan.1";
const PORT: u16 = 8472;

/// Returns the first node's kernel entries that lead to other nodes' pods: IPv4 routes, IPv6 routes, neighbors and FDB entries.
fn way(stand: &TestBed) -> [String; 4] {
    let lines = |command: &str, word: &str| {
        let text = stand.node("n1", command);
        let mut lines: Vec<&str> = text.lines().filter(|line| line.contains(word)).collect();
        lines.sort_unstable();
        lines.join("\n")
    };
    [
        lines("ip -4 route", DEVICE),
        lines("ip -6 route", "proto 116"),
        lines("ip neigh show dev tartan.1", "PERMANENT"),
        lines("bridge fdb show dev tartan.1", "permanent"),
    ]
}

/// Runs commands that damage the first node's kernel state, and returns the repair time as text.
fn damaged(stand: &TestBed, commands: &[String]) -> String {
    let before = way(stand);
    assert!(before.iter().all(|lines| !lines.is_empty()), "{before:?}");
    for command in commands {
        stand.node("n1", command);
    }
    stand.until("the kernel entries are restored", || way(stand) == before)
}

pub(crate) fn one_entry(stand: &TestBed) -> String {
    let [route, _, neighbor, entry] =
        way(stand).map(|lines| lines.lines().next().expect("a line").to_owned());
    let first = |line: &str| line.split(' ').next().expect("a word").to_owned();
    let commands = [
        format!("ip route del {}", first(&route)),
        format!("ip neigh del {} dev {DEVICE}", first(&neighbor)),
        format!("bridge fdb del {} dev {DEVICE}", first(&entry)),
    ];
    commands.map(|command| damaged(stand, &[command])).join(", ")
}

pub(crate) fn device_down_and_up(stand: &TestBed) -> String {
    damaged(stand, &[format!("ip link set {DEVICE} down"), format!("ip link set {DEVICE} up")])
}

pub(crate) fn device_deleted(stand: &TestBed) -> String {
    damaged(stand, &[format!("ip link del {DEVICE}")])
}

/// Checks in each family that a packet of MTU size passes unfragmented, and that a packet one byte larger does not.
pub(crate) fn mtu_fits(stand: &TestBed) -> String {
    let mtu: u32 = stand.pod("p1", "cat /sys/class/net/eth0/mtu").ok().stdout.trim().parse().unwrap();
    for address in stand.addresses("p2") {
        let headers = if address.is_ipv4() { 28 } else { 48 };
        let ping = |size: u32| {
            stand.pod("p1", &format!("ping -M do -c 1 -W 1 -s {} {address}", size - headers)).code == 0
        };
        assert!(ping(mtu), "{mtu} bytes to {address}");
        assert!(!ping(mtu + 1), "{} bytes to {address}", mtu + 1);
    }
    format!("{mtu} in both")
}

/// Checks that a restarted agent restores its nftables tables before it serves requests. The agent is killed first, because
/// `nft flush ruleset` cannot remove the tables of a running agent.
pub(crate) fn flushed(stand: &TestBed) -> String {
    let tables = || {
        let text = stand.node("n1", "nft list tables");
        text.lines().filter(|line| line.ends_with(" tartan")).count()
    };
    let before = tables();
    assert!(before > 0);
    stand.fault("kill n1");
    stand.node("n1", "nft flush ruleset");
    assert_eq!(tables(), 0);
    stand.heal();
    assert_eq!(tables(), before);
    "back before it serves".into()
}

/// Checks that a VXLAN packet for a pod is delivered if a node sends it, and dropped if the outside host sends it.
pub(crate) fn forged(stand: &TestBed) -> String {
    let node = Place::node(&stand.lab, "n1");
    let pod = Place::pod(&stand.lab, "p1");
    let mac = stand.node("n1", "cat /sys/class/net/tartan.1/address");
    let arrives = |from: &str, source: IpAddr| {
        let receiver = inside(&pod.netns, || UdpSocket::bind((pod.address, 9999))).expect("a socket");
        receiver.set_read_timeout(Some(std::time::Duration::from_millis(300))).expect("a short wait");
        let frame = vxlan(mac.trim(), stand.addresses("p2")[0], pod.address);
        let sender = inside(&stand.lab.netns(from), || UdpSocket::bind((source, 0))).expect("a socket");
        sender.send_to(&frame, (node.address, PORT)).expect("to send");
        receiver.recv(&mut [0; 64]).is_ok()
    };
    assert!(arrives("n2", Place::node(&stand.lab, "n2").address), "a packet from a node does not arrive");
    assert!(!arrives("outside", "192.0.2.2".parse().unwrap()), "a packet from outside the cluster arrives");
    "dropped".into()
}

/// Builds a VXLAN packet (RFC 7348) with VNI 1 that contains a UDP datagram from one pod to another.
fn vxlan(mac: &str, from: IpAddr, to: IpAddr) -> Vec<u8> {
    let (IpAddr::V4(from), IpAddr::V4(to)) = (from, to) else { panic!("expected IPv4 addresses") };
    let mac: Vec<u8> = mac.split(':').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
    let mac: [u8; 6] = mac.try_into().unwrap();
    let frame = etherparse::PacketBuilder::ethernet2([2, 0, 0, 0, 0, 9], mac)
        .ipv4(from.octets(), to.octets(), 64)
        .udp(9999, 9999);
    let mut packet = vec![8, 0, 0, 0, 0, 0, 1, 0];
    frame.write(&mut packet, b"forged").unwrap();
    packet
}
