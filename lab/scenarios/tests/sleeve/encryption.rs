//! Tests that pod traffic between nodes stays encrypted while keys change and agents are killed.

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
    MAX_TRANSFER_STALL, PROBE_INTERVAL, QUIET, WAIT_TIMEOUT, fault, lab, peer, remove_fault, set,
    set_password_file, wait_for_encryption,
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PODS: [&str; 3] = ["p1", "p2", "p3"];
/// Number of times that an agent is killed. `cargo xtask soak` raises it with the environment variable `MORE_KILLS`.
const KILLS: usize = 6;
const MORE_KILLS: &str = "TARTAN_ENCRYPTED_KILLS";
/// How long the test blocks the sleeve. Agents notice the fault after one second.
const SLEEVE_BLOCK_TIME: Duration = Duration::from_secs(2);
/// Delay before the test retries `tartan encryption rotate` if the nodes were not ready.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The sleeve's UDP port.
pub(crate) const PORT: u16 = 8473;

pub(crate) fn encrypt(lab: &Lab, encryption: &str) {
    set(lab, "encryption", encryption.into());
}

/// Requires encryption on all nodes. Then starts a capture in which the pods send each other a known secret.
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
    assert!(wire.end().secrets > 0, "the capture must see unencrypted traffic");

    NODES.iter().for_each(|node| set_password_file(&lab, node, "first\n"));
    lab.wait_until_healthy(&NODES);
    let streams = Probes::between_all(&lab, &PODS, PROBE_INTERVAL);
    encrypt(&lab, "preferred");
    wait_for_encryption(&lab, &NODES);
    encrypt(&lab, "required");
    end_without_loss(streams);

    let wire = Wire::listen(&lab, 3);
    lab.assert_full(3, &[]);
    lose_packets(&lab);
    let streams = Probes::between_all(&lab, &PODS, PROBE_INTERVAL);
    change_password(&lab, &NODES);
    end_without_loss(streams);
    let kills = std::env::var(MORE_KILLS).map_or(KILLS, |number| number.parse().unwrap());
    for kill in 0..kills {
        let node = NODES[kill % NODES.len()];
        lab.end_agent(node, Signal::SIGKILL);
        lab.start_agent(node);
    }
    wait_for_encryption(&lab, &NODES);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    let heard = wire.end();
    assert!(heard.frames > 1000 && heard.secrets == 0, "{heard:?}");

    let streams = Probes::between_all(&lab, &PODS, PROBE_INTERVAL);
    // Nodes that still require encryption refuse unencrypted packets, so the other nodes keep encrypting traffic to them.
    encrypt(&lab, "off");
    wait_until("packets are unencrypted again", WAIT_TIMEOUT, || peer(&lab, "n1", "n2")["sealed"] == false);
    end_without_loss(streams);
}

/// Stops the probe streams and asserts that no packet was lost. Waits briefly first, to catch losses just after a change.
#[track_caller]
pub(crate) fn end_without_loss(streams: Probes) {
    thread::sleep(PROBE_INTERVAL * 50);
    streams.assert_none_lost(10);
}

/// Injects packet loss between `n1` and `n2` in steps: unencrypted VXLAN in one and in both directions, then large packets
/// during a transfer, then all sleeve packets in one direction.
fn lose_packets(lab: &Lab) {
    let of_vxlan = ["one-way-udp 8472 n2 n1", "block-udp 8472 n1 n2"];
    let (of_size, of_sleeve) = ("mtu n1 n2 1300", format!("one-way-udp {PORT} n2 n1"));
    for loss in of_vxlan {
        fault(lab, loss);
        assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    }
    let transfer = Transfer::start(&Place::pod(lab, "p1"), &Place::pod(lab, "p2"));
    thread::sleep(QUIET);
    fault(lab, of_size);
    transfer.wait_until_flowing();
    wait_until("the sleeve has found the path MTU", WAIT_TIMEOUT, || {
        peer(lab, "n1", "n2")["mtu"].as_u64().is_some_and(|mtu| mtu < 1300)
    });
    figures::promised(
        "MTU shrinks without ICMP: an encrypted transfer stands",
        transfer.finish(),
        MAX_TRANSFER_STALL,
    );
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    fault(lab, &of_sleeve);
    // On kernels without IPsec, no path is left now. Packets must still not be sent unencrypted.
    lab.full_within(SLEEVE_BLOCK_TIME);
    for loss in of_vxlan.into_iter().chain([of_size, of_sleeve.as_str()]) {
        remove_fault(lab, loss);
    }
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    // No fault is left, so this only waits until every agent is healthy and has all peers up.
    lab.lab(&["fault", "clear"]).ok();
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
}

/// Rotates the mesh password with the same commands as a user, while the agents keep running.
pub(crate) fn change_password(lab: &Lab, nodes: &[&str]) {
    let file = |node: &str| lab.file(node, "password");
    let first = file(nodes[0]);
    run("tartan", ["encryption", "password", "--next", first.to_str().unwrap()]).ok();
    for node in &nodes[1..] {
        fs::copy(&first, file(node)).unwrap();
    }
    for step in ["uses the next password", "has forgotten the previous one"] {
        for node in nodes {
            // Retry, because agents read the file only once a second and rate-limit handshakes for each address.
            wait_until(&format!("{node} {step}"), WAIT_TIMEOUT, || {
                let is_done = lab.verb(node, &["encryption", "rotate"]).code == 0;
                if !is_done {
                    thread::sleep(RETRY_DELAY);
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
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    let wire = listen_to_encrypted(&lab);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    let heard = wire.end();
    assert!(heard.frames > 100 && heard.secrets == 0, "{heard:?}");
    let row = peer(&lab, "n1", "n3");
    assert_eq!([&row["path"], &row["address"]], ["sleeve", "172.30.9.9"]);
}

#[test]
fn unauthenticated_senders_are_rejected() {
    let lab = lab(&["--nodes", "3", "--pods", "1", "--set", "paths=[sleeve]"]);
    for (node, password) in NODES.iter().zip(["ours\n", "ours\n", "another\n"]) {
        set_password_file(&lab, node, password);
    }
    lab.configure("n1", &format!("metrics_listen = \"unix:{}\"", lab.file("n1", "metrics.sock").display()));
    encrypt(&lab, "required");
    wait_until("n1 and n2 encrypt their traffic", WAIT_TIMEOUT, || peer(&lab, "n1", "n2")["sealed"] == true);
    let why = || peer(&lab, "n1", "n3")["blocked"].to_string();
    wait_until("n1 reports the wrong password of n3", WAIT_TIMEOUT, || why().contains("wrong password"));
    lab.assert_cut(&[("p1", "p3"), ("p2", "p3")], &[]);
    let warnings = || lab.status("n1")["warnings"].to_string();
    wait_until("the status of n1 names the cause", WAIT_TIMEOUT, || {
        warnings().contains("n3: wrong password")
    });

    let before = figures::resident_kib(lab.agent("n1"));
    let dropped =
        |reason: &str| metric(&lab, &format!("sleeve_dropped_packets_total{{reason=\"{reason}\"}}"));
    replay(&lab);
    let receiver = forge(&lab);
    send_garbage(&lab);
    begin_handshakes(&lab);
    for reason in ["replayed", "malformed", "stranger"] {
        wait_until(&format!("frames are counted as {reason}"), WAIT_TIMEOUT, || dropped(reason) > 0.0);
    }
    assert!(receiver.recv(&mut [0; 8]).is_err(), "a forged packet must not reach a pod");
    let handshakes =
        |outcome: &str| metric(&lab, &format!("sleeve_handshakes_total{{outcome=\"{outcome}\"}}"));
    for outcome in ["malformed", "wrong-password"] {
        wait_until(&format!("handshakes are counted as {outcome}"), WAIT_TIMEOUT, || {
            handshakes(outcome) > 0.0
        });
    }
    let all = f64::from(STRANGERS);
    wait_until("all unauthenticated clients are counted", WAIT_TIMEOUT, || handshakes("cookie") >= all);
    wait_until("most handshakes are dropped", WAIT_TIMEOUT, || handshakes("dropped") > all / 2.0);
    let grown = figures::resident_kib(lab.agent("n1")).saturating_sub(before);
    assert!(grown < 8 << 10, "{grown} KiB more");
    lab.assert_cut(&[("p1", "p3"), ("p2", "p3")], &[]);
}

/// Captures sleeve frames from `n2` to `n1` and sends them again.
fn replay(lab: &Lab) {
    let address = |node: &str| match Place::node(lab, node).address {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(address) => panic!("the wire has IPv4, not {address}"),
    };
    let ends = [address("n2"), address("n1")].concat();
    let netns = netns::open(&lab.netns("n2")).unwrap();
    let wire = PacketSocket::open_in(netns.as_fd(), &"eth0".parse().unwrap()).unwrap();
    lab.assert_cut(&[("p1", "p3"), ("p2", "p3")], &[]);
    let (mut sent, end) = (0, Instant::now() + WAIT_TIMEOUT);
    // The agents keep sending, so there are always frames to capture.
    while sent < 20 && Instant::now() < end {
        let Some(mut frame) = wire.receive(WAIT_TIMEOUT).unwrap() else { break };
        // Match IPv4 without options that carries UDP to the sleeve's port.
        let is_of_sleeve = frame.get(23) == Some(&17) && frame.get(36..38) == Some(&PORT.to_be_bytes());
        if is_of_sleeve && frame.get(26..34) == Some(&ends) {
            // The kernel has not computed the UDP checksum of a captured frame yet. Set it to 0, which means "no checksum".
            frame[40..42].fill(0);
            // The kernel has not segmented some large frames yet, and refuses to send those. Count only the frames that were
            // sent.
            sent += usize::from(wire.send(&frame).is_ok());
        }
    }
    assert!(sent > 0, "no frame was replayed");
}

/// Sends datagrams to the sleeve of `n1` that are neither valid frames nor valid handshakes. They come from a host outside the
/// cluster, because a node's kernel refuses to send the shortest ones: it drops anything that could be an unencrypted tunnel
/// packet.
fn send_garbage(lab: &Lab) {
    let to = (Place::node(lab, "n1").address, PORT);
    let socket = inside(&lab.netns("outside"), || UdpSocket::bind("0.0.0.0:0")).unwrap();
    for number in 0..10_000_u32 {
        let first = if number % 2 == 0 { FIRST_BYTE } else { 0x90 };
        let datagram = [&[first][..], &number.to_be_bytes().repeat(number as usize % 300)].concat();
        socket.send_to(&datagram, to).unwrap();
    }
}

/// Sends a forged sleeve frame from a host outside the cluster. The frame claims to come from n2, and carries a packet from
/// n2's pod to n1's pod. Returns the socket on which the packet would arrive.
fn forge(lab: &Lab) -> UdpSocket {
    let nodes = lab.ask("n1", &["nodes"]);
    // A frame identifies a node by the first four bytes of its node ID.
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
    // The frame header means: unencrypted IP packet, hop limit 1, network 0. Its last eight bytes are the counter.
    let frame = [&[0x90, 1, 0, 0, 0, 0][..], &number("n2"), &number("n1"), &[1; 8], &packet].concat();
    let socket = inside(&lab.netns("outside"), || UdpSocket::bind("0.0.0.0:0")).unwrap();
    socket.send_to(&frame, (Place::node(lab, "n1").address, PORT)).unwrap();
    receiver
}

/// Returns the value of a metric of n1, or 0 if the metric is missing.
fn metric(lab: &Lab, name: &str) -> f64 {
    let mut stream = UnixStream::connect(lab.file("n1", "metrics.sock")).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(&format!("tartan_{name} ")));
    value.map_or(0.0, |value| value.trim().parse().unwrap())
}
