//! Tests of two engines on a simulated link that loses, delays and rejects datagrams.

use std::time::Duration;

use tartan_model::Cipher;
use tartan_tunnel::{DropReason, Event};

use crate::common::kernel::{GsoPacket, datagram, expand};
use crate::common::{Datagram, Line, keys, node_id};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a numbered datagram from the node `end` to the other node.
fn numbered(end: usize, number: u32) -> Vec<u8> {
    let (from, to) = if end == 0 { ("10.1.0.1", "10.2.0.2") } else { ("10.2.0.2", "10.1.0.1") };
    datagram(from, to, &number.to_be_bytes()).read()
}

/// Returns a full-size TCP segment.
fn segment() -> Vec<u8> {
    GsoPacket { is_tcp: true, ..datagram("10.1.0.1", "10.2.0.2", &[7; 1398]) }.read()
}

/// Sends one datagram per millisecond in each direction, calling `happens` before each step. Returns the number of lost
/// datagrams.
fn lost_while(line: &mut Line, time: Duration, mut happens: impl FnMut(&mut Line, Duration)) -> usize {
    let (start, mut count) = (line.now, 0);
    line.nodes.iter_mut().for_each(|node| node.received.clear());
    while line.now < start + time {
        let since = line.now - start;
        happens(line, since);
        (0..2).for_each(|end| line.send(end, &[numbered(end, count)]));
        line.step();
        count += 1;
    }
    line.run(Duration::from_millis(10));
    2 * count as usize - line.nodes.iter().map(|node| node.received.len()).sum::<usize>()
}

fn has(line: &Line, end: usize, event: &Event) -> bool {
    line.nodes[end].events.contains(event)
}

fn drops(line: &Line, end: usize, reason: DropReason) -> u64 {
    line.nodes[end].engine.drops().get(&reason).copied().unwrap_or(0)
}

#[test]
fn both_ends_discover_the_path_mtu() {
    for (is_ipv6, mtu, cipher, largest) in [
        (false, 1500, None, 1450),
        (true, 1500, None, 1430),
        (false, 1500, Some(Cipher::Aes256Gcm), 1434),
        (false, 9000, None, 8950),
    ] {
        let mut line = Line::new(is_ipv6, mtu);
        if let Some(cipher) = cipher {
            line.seal(cipher, 1, None);
        }
        line.settle();
        for (end, node) in line.nodes.iter().enumerate() {
            let peer = node_id(1 - end);
            assert_eq!(node.events, [Event::Alive(peer), Event::PathMtu(peer, largest)]);
        }
    }
}

#[test]
fn a_transfer_goes_on_when_the_mtu_shrinks() {
    for cipher in [None, Some(Cipher::Aes256Gcm)] {
        let mut line = Line::new(false, 1500);
        if let Some(cipher) = cipher {
            line.seal(cipher, 1, None);
        }
        line.settle();
        line.send(0, &[segment()]);
        line.run(SECOND);
        line.ways[0].mtu = 1300;
        line.nodes[1].received.clear();
        let start = line.now;
        while line.nodes[1].received.is_empty() {
            assert!(line.now < start + SECOND, "nothing arrives");
            line.send(0, &[segment()]);
            line.run(Duration::from_millis(10));
        }
        // The MTU of the other direction is unchanged, and the peer is never reported as unreachable.
        line.run(2 * SECOND);
        let mtu = if cipher.is_some() { 1227..=1234 } else { 1242..=1250 };
        let found = |event: &Event| matches!(event, Event::PathMtu(_, found) if mtu.contains(found));
        assert!(line.nodes[0].events.iter().any(found), "{:?}", line.nodes[0].events);
        assert_eq!(line.nodes[1].events.len(), 2, "{:?}", line.nodes[1].events);
        assert!(!has(&line, 0, &Event::Silent(node_id(1))));
    }
}

/// The MTU must be known early, because TCP backs off: it retransmits 3 s after its first loss, and next at 6.2 s.
#[test]
fn a_path_that_replaces_another_one_knows_its_mtu_before_packets_come() {
    let mut line = Line::new(false, 1500);
    line.settle();
    line.run(5 * SECOND);
    line.ways[0].mtu = 1300;
    line.configure(0, |peer| peer.is_fallback = true);
    line.run(Duration::from_millis(300));
    line.send(0, &[segment()]);
    line.run(Duration::from_millis(10));
    assert!(!line.nodes[1].received.is_empty());
}

#[test]
fn a_path_blocked_in_one_direction_is_down_for_both_ends() {
    let mut line = Line::new(false, 1500);
    line.settle();
    line.ways[0].mtu = 0;
    lost_while(&mut line, 3 * SECOND, |_, _| ());
    for end in 0..2 {
        assert!(has(&line, end, &Event::Silent(node_id(1 - end))), "{end}");
        line.nodes[end].events.clear();
    }
    line.ways[0].mtu = 1500;
    lost_while(&mut line, SECOND, |_, _| ());
    for end in 0..2 {
        assert!(has(&line, end, &Event::Alive(node_id(1 - end))), "{end}");
    }
    assert_eq!(lost_while(&mut line, SECOND, |_, _| ()), 0);
}

#[test]
fn key_changes_lose_no_packets() {
    let mut line = Line::new(false, 1500);
    line.settle();
    let cipher = Cipher::Aes256Gcm;
    // Each key change is applied to one node 300 ms before the other.
    let change = |number: Option<u32>, old: Option<u32>| {
        move |line: &mut Line, since: Duration| {
            for (end, at) in [(0, 100), (1, 400)] {
                if since == Duration::from_millis(at) {
                    line.configure(end, |peer| {
                        peer.keys = number.map(|number| keys(end, number));
                        peer.old_keys = old.map(|old| keys(end, old));
                        peer.cipher = cipher;
                    });
                }
            }
        }
    };
    // The same order as in the handshake: both nodes accept new keys before either encrypts with them.
    let steps = [
        (None, Some(1)),
        (Some(1), None),
        (Some(1), Some(2)),
        (Some(2), Some(1)),
        (Some(2), None),
        (None, Some(2)),
        (None, None),
    ];
    for (number, old) in steps {
        assert_eq!(
            lost_while(&mut line, SECOND, change(number, old)),
            0,
            "keys {number:?}, old keys {old:?}"
        );
        let last = line.sent.last().unwrap();
        assert_eq!(
            last.bytes[1] & 0x30 != 0,
            number.is_some(),
            "the last frame must be encrypted exactly if there are keys"
        );
    }
    assert!(line.nodes.iter().all(|node| node.engine.drops().is_empty()));
}

#[test]
fn no_plaintext_passes_if_encryption_is_required() {
    let mut line = Line::new(false, 1500);
    line.configure(0, |peer| peer.requires_sealing = true);
    line.send(0, &[numbered(0, 1)]);
    line.send(1, &[numbered(1, 1)]);
    line.run(SECOND);
    assert!(
        line.sent.iter().all(|datagram| datagram.to == 0),
        "only the node that does not require encryption may send"
    );
    assert!(line.nodes[0].received.is_empty());
    assert!(drops(&line, 0, DropReason::Unsealed) >= 2, "a packet and a frame");
    line.seal(Cipher::Aes256Gcm, 1, None);
    line.configure(1, |peer| peer.requires_sealing = true);
    line.sent.clear();
    assert_eq!(lost_while(&mut line, SECOND, |_, _| ()), 0);
    assert!(line.sent.iter().all(|datagram| datagram.bytes[1] & 0x30 != 0));
}

#[test]
fn an_address_behind_nat_is_learned_from_sealed_frames_only() {
    let outside = "198.51.100.7:61000".parse().unwrap();
    let stranger = "198.51.100.66:666".parse().unwrap();
    for cipher in [None, Some(Cipher::ChaCha20Poly1305)] {
        let mut line = Line::new(false, 1500);
        line.nodes[1].outside = outside;
        line.configure(0, |peer| peer.is_behind_nat = true);
        if let Some(cipher) = cipher {
            line.seal(cipher, 1, None);
        }
        line.run(2 * SECOND);
        assert_eq!(has(&line, 0, &Event::Alive(node_id(1))), cipher.is_some());
        // An attacker replays the recorded datagrams from another address, first unchanged and then corrupted.
        let mut recorded: Vec<Datagram> = line.sent.iter().filter(|sent| sent.to == 0).cloned().collect();
        recorded.iter_mut().for_each(|datagram| datagram.from = stranger);
        line.arrive(recorded.clone());
        recorded.iter_mut().for_each(|datagram| datagram.bytes[21] ^= 0x55);
        line.arrive(recorded);
        line.sent.clear();
        line.send(0, &[numbered(0, 1)]);
        line.run(Duration::from_millis(5));
        assert_eq!(line.nodes[1].received.len(), usize::from(cipher.is_some()));
    }
}

#[test]
fn replayed_frames_are_dropped() {
    let mut line = Line::new(false, 1500);
    line.seal(Cipher::Aes256Gcm, 1, None);
    line.settle();
    line.sent.clear();
    line.send(0, &[segment(), numbered(0, 1)]);
    line.run(Duration::from_millis(5));
    let (received, recorded) = (line.nodes[1].received.len(), line.sent.clone());
    let mine: Vec<Datagram> = recorded.into_iter().filter(|datagram| datagram.to == 1).collect();
    line.arrive(mine.clone());
    assert_eq!(line.nodes[1].received.len(), received);
    assert_eq!(drops(&line, 1, DropReason::Replayed), mine.len() as u64);
    // Replayed frames are also rejected during and after a key rotation.
    line.seal(Cipher::Aes256Gcm, 2, Some(1));
    line.arrive(mine.clone());
    line.seal(Cipher::Aes256Gcm, 2, None);
    line.arrive(mine);
    assert_eq!(line.nodes[1].received.len(), received);
    assert!(drops(&line, 1, DropReason::Stranger) > 0);
}

#[test]
fn unknown_senders_can_only_send_rate_limited_handshakes() {
    let mut line = Line::new(false, 1500);
    line.settle();
    line.run(Duration::from_millis(10));
    line.sent.clear();
    let from = "198.51.100.66:666".parse().unwrap();
    let from_stranger = |bytes: Vec<u8>| Datagram { arrives: line.now, to: 1, from, ecn: 0, bytes };
    let hello = vec![tartan_handshake::FIRST_BYTE, 1, 2];
    let datagrams: Vec<Datagram> = (0..5000).map(|_| from_stranger(hello.clone())).collect();
    line.arrive(datagrams);
    let events = &line.nodes[1].events;
    let handshakes = events.iter().filter(|event| **event == Event::Handshake(from, hello.clone())).count();
    assert_eq!(handshakes, 1000);
    assert_eq!(drops(&line, 1, DropReason::HandshakeFlood), 4000);
    // A valid frame is rejected if it comes from the wrong address.
    line.send(0, &[numbered(0, 1)]);
    let mut frames = std::mem::take(&mut line.flying);
    frames.iter_mut().for_each(|frame| frame.from = from);
    line.arrive(frames);
    assert!(line.nodes[1].received.is_empty());
    assert_eq!(drops(&line, 1, DropReason::Stranger), 1);
    line.run(Duration::from_millis(10));
    assert!(line.sent.iter().all(|sent| sent.to == 1), "the unknown sender must get no reply");
}

#[test]
fn unroutable_and_malformed_packets_are_counted() {
    let mut line = Line::new(false, 1500);
    line.send(0, &[datagram("10.1.0.1", "10.9.0.1", b"x").read(), vec![0; 9], vec![0; 30]]);
    assert_eq!(drops(&line, 0, DropReason::Unrouted), 1);
    assert_eq!(drops(&line, 0, DropReason::Malformed), 2);
}

#[test]
fn packets_without_a_route_go_to_the_peer_for_their_source() {
    let mut line = Line::new(false, 1500);
    line.configure(0, |peer| peer.sources = vec![([10, 1, 0, 1].into(), "192.0.2.0/24".parse().unwrap())]);
    line.send(0, &[datagram("10.1.0.1", "198.51.100.2", b"x").read()]);
    line.send(0, &["10.1.0.1", "10.1.0.2"].map(|source| datagram(source, "192.0.2.2", b"x").read()));
    line.run(Duration::from_millis(10));
    assert_eq!((line.nodes[1].received.len(), drops(&line, 0, DropReason::Unrouted)), (1, 2));
}

#[test]
fn interleaved_packets_are_batched_per_peer() {
    let mut line = Line::new(false, 1500);
    line.settle();
    let node = &mut line.nodes[0];
    let template = node.peers.values().next().unwrap().clone();
    for number in 0..20_u8 {
        let mut peer = template.clone();
        peer.address.set_port(10_000 + u16::from(number));
        peer.routes = vec![format!("10.{}.0.0/16", 100 + number).parse().unwrap()];
        node.peers.insert(tartan_model::NodeId::from_bytes([100 + number; 16]), peer);
    }
    node.engine.set_peers(&node.peers, line.now);
    // Interleaved packets for two peers need only one batch per peer. With more peers than batches, all packets are still sent.
    for (peers, most) in [(2, 2), (20, 200)] {
        let packets: Vec<_> = (0..200_u32)
            .map(|at| datagram("10.1.0.1", &format!("10.{}.0.1", 100 + at % peers), &[0; 100]).read())
            .collect();
        let (mut calls, mut frames) = (0, 0);
        let wire = &mut |datagrams: &tartan_tunnel::Datagrams<'_>| {
            calls += 1;
            frames += datagrams.bytes.len().div_ceil(datagrams.size);
            true
        };
        packets.iter().take(100).for_each(|packet| node.engine.send(packet, line.now, wire));
        node.engine.flush(line.now, wire);
        assert_eq!(frames, 100);
        assert!(calls <= most, "{calls} calls for {peers} peers");
    }
}

#[test]
fn oversized_packets_are_fragmented_and_reassembled() {
    let mut line = Line::new(false, 1500);
    line.settle();
    let row = GsoPacket { has_partial_checksum: false, ..datagram("10.1.0.1", "10.2.0.2", &[7; 9000]) };
    line.send(0, &[row.read()]);
    assert!(line.flying.iter().all(|datagram| datagram.bytes.len() <= 1472));
    line.run(Duration::from_millis(5));
    assert_eq!(expand(&line.nodes[1].received[0]), expand(&row.read()));
}
