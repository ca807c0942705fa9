//! What pods tell each other cannot be read between nodes, whatever happens to keys and agents.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use nix::sys::signal::Signal;
use tartan_handshake::FIRST_BYTE;
use tartan_kernel::{PacketSocket, netns};
use tartan_scenarios::{Lab, Place, Probes, Wire, figures, inside, run, wait_until};

use crate::flood::{STRANGERS, begin_handshakes};
use crate::transfer::Transfer;
use crate::{
    BEAT, GOES_ON, PATIENCE, QUIET, fault, lab, peer, remove_fault, set, set_password_file,
    wait_for_encryption,
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PODS: [&str; 3] = ["p1", "p2", "p3"];
/// How often an agent is killed, and the variable by which `cargo xtask soak` has it killed more often.
const KILLS: usize = 6;
const MORE_KILLS: &str = "TARTAN_ENCRYPTED_KILLS";
/// How long the sleeve is shut. Agents notice after a second.
const SHUT: Duration = Duration::from_secs(2);
/// How long people wait until they try again what nodes were not ready for.
const AGAIN: Duration = Duration::from_secs(1);
/// The port of the sleeve.
pub(crate) const PORT: u16 = 8473;

pub(crate) fn encrypt(lab: &Lab, encryption: &str) {
    set(lab, "encryption", encryption.into());
}

/// Has all nodes refuse what is not encrypted, and pods tell each other a secret from then on.
pub(crate) fn listen_to_encrypted(lab: &Lab) -> Wire {
    NODES.iter().for_each(|node| set_password_file(lab, node, "first\n"));
    lab.wait_until_healthy(&NODES);
    encrypt(lab, "required");
    wait_for_encryption(lab, &NODES);
    Wire::listen(lab, NODES.len())
}

#[test]
fn nothing_is_readable_while_keys_change_and_agents_die() {
    let lab = lab(&["--nodes", "3", "--pods", "1", "--set", "paths=[vxlan, sleeve]"]);
    let wire = Wire::listen(&lab, 3);
    lab.assert_full(3, &[]);
    assert!(wire.end().secrets > 0, "who listens can read what is plain");

    NODES.iter().for_each(|node| set_password_file(&lab, node, "first\n"));
    lab.wait_until_healthy(&NODES);
    let streams = Probes::between_all(&lab, &PODS, BEAT);
    encrypt(&lab, "preferred");
    wait_for_encryption(&lab, &NODES);
    encrypt(&lab, "required");
    end_without_loss(streams);

    let wire = Wire::listen(&lab, 3);
    lab.assert_full(3, &[]);
    lose_packets(&lab);
    let streams = Probes::between_all(&lab, &PODS, BEAT);
    change_password(&lab, &NODES);
    end_without_loss(streams);
    let kills = std::env::var(MORE_KILLS).map_or(KILLS, |number| number.parse().unwrap());
    for kill in 0..kills {
        let node = NODES[kill % NODES.len()];
        lab.end_agent(node, Signal::SIGKILL);
        lab.start_agent(node);
    }
    wait_for_encryption(&lab, &NODES);
    assert!(lab.full_within(PATIENCE).is_some());
    let heard = wire.end();
    assert!(heard.frames > 1000 && heard.secrets == 0, "{heard:?}");

    let streams = Probes::between_all(&lab, &PODS, BEAT);
    // Nodes that still require encryption refuse plain packets, so the others go on to encrypt for them.
    encrypt(&lab, "off");
    wait_until("packets are plain again", PATIENCE, || peer(&lab, "n1", "n2")["sealed"] == false);
    end_without_loss(streams);
}

/// Ends streams a while after a change, as what comes after it counts, too.
#[track_caller]
pub(crate) fn end_without_loss(streams: Probes) {
    thread::sleep(BEAT * 50);
    streams.assert_none_lost(10);
}

/// Has a link lose plain VXLAN one way and both ways, then large packets amid a transfer, and then all of the sleeve's in one direction.
fn lose_packets(lab: &Lab) {
    let of_vxlan = ["one-way-udp 8472 n2 n1", "block-udp 8472 n1 n2"];
    let (of_size, of_sleeve) = ("mtu n1 n2 1300", format!("one-way-udp {PORT} n2 n1"));
    for loss in of_vxlan {
        fault(lab, loss);
        assert!(lab.full_within(PATIENCE).is_some());
    }
    let transfer = Transfer::start(&Place::pod(lab, "p1"), &Place::pod(lab, "p2"));
    thread::sleep(QUIET);
    fault(lab, of_size);
    transfer.wait_until_flowing();
    wait_until("the sleeve has found what passes", PATIENCE, || {
        peer(lab, "n1", "n2")["mtu"].as_u64().is_some_and(|mtu| mtu < 1300)
    });
    figures::promised("MTU shrinks without ICMP: an encrypted transfer stands", transfer.finish(), GOES_ON);
    assert!(lab.full_within(PATIENCE).is_some());
    fault(lab, &of_sleeve);
    // Where kernels have no IPsec no path is left then, and packets must not leave in clear.
    lab.full_within(SHUT);
    for loss in of_vxlan.into_iter().chain([of_size, of_sleeve.as_str()]) {
        remove_fault(lab, loss);
    }
    assert!(lab.full_within(PATIENCE).is_some());
    // No fault is left, so this only waits until every agent is healthy and has all peers up.
    lab.lab(&["fault", "clear"]).ok();
    assert!(lab.full_within(PATIENCE).is_some());
}

/// Changes the password as people do, while everything goes on.
pub(crate) fn change_password(lab: &Lab, nodes: &[&str]) {
    let file = |node: &str| lab.file(node, "password");
    let first = file(nodes[0]);
    run("tartan", ["mesh", "password", "--next", first.to_str().unwrap()]).ok();
    for node in &nodes[1..] {
        fs::copy(&first, file(node)).unwrap();
    }
    for step in ["uses the next password", "has forgotten the previous one"] {
        for node in nodes {
            // Agents read the file every second, and answer an address only so many handshakes at a time.
            wait_until(&format!("{node} {step}"), PATIENCE, || {
                let is_done = lab.verb(node, &["mesh", "rotate"]).code == 0;
                if !is_done {
                    thread::sleep(AGAIN);
                }
                is_done
            });
        }
    }
    assert_eq!(fs::read_to_string(first).unwrap().lines().count(), 1);
}

#[test]
fn a_node_behind_nat_is_reached_by_the_sleeve() {
    let lab = lab(&["--nodes", "3", "--pods", "1", "--set", "paths=[sleeve]"]);
    lab.put_behind_nat("n3", "172.30.9.9");
    lab.configure("n3", "public_address = \"172.30.9.9\"");
    assert!(lab.full_within(PATIENCE).is_some());
    let wire = listen_to_encrypted(&lab);
    assert!(lab.full_within(PATIENCE).is_some());
    let heard = wire.end();
    assert!(heard.frames > 100 && heard.secrets == 0, "{heard:?}");
    let row = peer(&lab, "n1", "n3");
    assert_eq!([&row["path"], &row["address"]], ["sleeve", "172.30.9.9"]);
}

#[test]
fn strangers_get_nothing() {
    let lab = lab(&["--nodes", "3", "--pods", "1", "--set", "paths=[sleeve]"]);
    for (node, password) in NODES.iter().zip(["ours\n", "ours\n", "another\n"]) {
        set_password_file(&lab, node, password);
    }
    lab.configure("n1", &format!("metrics_listen = \"unix:{}\"", lab.file("n1", "metrics.sock").display()));
    encrypt(&lab, "required");
    wait_until("two nodes agree", PATIENCE, || peer(&lab, "n1", "n2")["sealed"] == true);
    let why = || peer(&lab, "n1", "n3")["blocked"].to_string();
    wait_until("the third one has another password", PATIENCE, || why().contains("wrong password"));
    lab.assert_cut(&[("p1", "p3"), ("p2", "p3")], &[]);
    let warnings = || lab.status("n1")["warnings"].to_string();
    wait_until("its status names the cause", PATIENCE, || warnings().contains("n3: wrong password"));

    let before = figures::resident_kib(lab.agent("n1"));
    let dropped =
        |reason: &str| metric(&lab, &format!("sleeve_dropped_packets_total{{reason=\"{reason}\"}}"));
    replay(&lab);
    let receiver = forge(&lab);
    send_garbage(&lab);
    begin_handshakes(&lab);
    for reason in ["replayed", "malformed", "stranger"] {
        wait_until(&format!("frames are counted as {reason}"), PATIENCE, || dropped(reason) > 0.0);
    }
    assert!(receiver.recv(&mut [0; 8]).is_err(), "no packet of a stranger reaches a pod");
    let handshakes =
        |outcome: &str| metric(&lab, &format!("sleeve_handshakes_total{{outcome=\"{outcome}\"}}"));
    for outcome in ["malformed", "wrong-password"] {
        wait_until(&format!("handshakes are counted as {outcome}"), PATIENCE, || handshakes(outcome) > 0.0);
    }
    let all = f64::from(STRANGERS);
    wait_until("all strangers are counted", PATIENCE, || handshakes("cookie") >= all);
    wait_until("most are dropped", PATIENCE, || handshakes("dropped") > all / 2.0);
    let grown = figures::resident_kib(lab.agent("n1")).saturating_sub(before);
    assert!(grown < 8 << 10, "{grown} KiB more");
    lab.assert_cut(&[("p1", "p3"), ("p2", "p3")], &[]);
}

/// Sends frames from one node to another a second time.
fn replay(lab: &Lab) {
    let address = |node: &str| match Place::node(lab, node).address {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(address) => panic!("the wire has IPv4, not {address}"),
    };
    let ends = [address("n2"), address("n1")].concat();
    let netns = netns::open(&lab.netns("n2")).unwrap();
    let wire = PacketSocket::open_in(netns.as_fd(), &"eth0".parse().unwrap()).unwrap();
    lab.assert_cut(&[("p1", "p3"), ("p2", "p3")], &[]);
    let (mut sent, end) = (0, Instant::now() + PATIENCE);
    // Agents go on to send, so it is never silent.
    while sent < 20 && Instant::now() < end {
        let Some(mut frame) = wire.receive(PATIENCE).unwrap() else { break };
        // IPv4 without options, and UDP to the sleeve's port.
        let is_of_sleeve = frame.get(23) == Some(&17) && frame.get(36..38) == Some(&PORT.to_be_bytes());
        if is_of_sleeve && frame.get(26..34) == Some(&ends) {
            // The kernel has not computed the checksum yet. 0 means that there is none.
            frame[40..42].fill(0);
            // Nor has it cut some of them, and it does not take those back.
            sent += usize::from(wire.send(&frame).is_ok());
        }
    }
    assert!(sent > 0, "there were frames");
}

/// Sends what is neither a frame nor a handshake, as far as anybody can tell. It comes from a host that is no node: a node's kernel
/// refuses to send the shortest ones, as it does with all that may be plain packets of a tunnel.
fn send_garbage(lab: &Lab) {
    let to = (Place::node(lab, "n1").address, PORT);
    let socket = inside(&lab.netns("outside"), || UdpSocket::bind("0.0.0.0:0")).unwrap();
    for number in 0..10_000_u32 {
        let first = if number % 2 == 0 { FIRST_BYTE } else { 0x90 };
        let datagram = [&[first][..], &number.to_be_bytes().repeat(number as usize % 300)].concat();
        socket.send_to(&datagram, to).unwrap();
    }
}

/// Sends a frame as n2 would send it, with a packet of its pod for one of n1, from a host that is no node. Returns where the packet
/// would arrive.
fn forge(lab: &Lab) -> UdpSocket {
    let nodes = lab.ask("n1", &["nodes"]);
    // Frames have the first four bytes of ids.
    let number = |node: &str| {
        let row = nodes.as_array().unwrap().iter().find(|row| row["name"] == node).unwrap();
        u32::from_str_radix(&row["id"].as_str().unwrap()[..8], 16).unwrap().to_be_bytes()
    };
    let octets = |place: &Place| match place.address {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(address) => panic!("the pods have IPv4, not {address}"),
    };
    let [to, from] = ["p1", "p2"].map(|pod| Place::pod(lab, pod));
    let receiver = inside(&to.netns, || UdpSocket::bind((to.address, 0))).unwrap();
    receiver.set_nonblocking(true).unwrap();
    let port = receiver.local_addr().unwrap().port();
    let mut packet = Vec::new();
    let builder = PacketBuilder::ipv4(octets(&from), octets(&to), 64).udp(1, port);
    builder.write(&mut packet, b"forged").unwrap();
    // A plain IP packet, which may make one hop, in network 0. The last eight bytes are the counter.
    let frame = [&[0x90, 1, 0, 0, 0, 0][..], &number("n2"), &number("n1"), &[1; 8], &packet].concat();
    let socket = inside(&lab.netns("outside"), || UdpSocket::bind("0.0.0.0:0")).unwrap();
    socket.send_to(&frame, (Place::node(lab, "n1").address, PORT)).unwrap();
    receiver
}

/// A metric of n1; 0 if there is none.
fn metric(lab: &Lab, name: &str) -> f64 {
    let mut stream = UnixStream::connect(lab.file("n1", "metrics.sock")).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(&format!("tartan_{name} ")));
    value.map_or(0.0, |value| value.trim().parse().unwrap())
}
