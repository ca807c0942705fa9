//! Tests that segmentation followed by coalescing preserves packets.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use tartan_model::Cipher;
use tartan_tunnel::DropReason;

use crate::common::kernel::{GsoPacket, datagram, expand, framed, unframed};
use crate::common::{Datagram, Line, mac, node_id};

/// The number of occurrences of each packet.
type Count = BTreeMap<Vec<u8>, usize>;

fn rows() -> impl Strategy<Value = Vec<GsoPacket>> {
    let payload = prop_oneof![0..100_usize, 1000..1500_usize, 1500..62_000_usize];
    let segment = prop_oneof![Just(None), (1..1400_usize).prop_map(Some)];
    let flags = prop_oneof![Just(0x10_u8), Just(0x18), Just(0x19), Just(0x90)];
    let row = (any::<[bool; 3]>(), payload, segment, flags, 0..3_u8, any::<u32>()).prop_map(
        |([is_tcp, is_ipv6, is_open], length, segment, flags, ecn, number)| {
            let (from, to) = if is_ipv6 { ("fd01::1", "fd02::2") } else { ("10.1.0.1", "10.2.0.2") };
            let payload: Vec<u8> = (0..length).map(|at| (at * 31 / 7) as u8).collect();
            // The kernel puts at most 64 UDP datagrams into a super-packet, and never builds one from a single packet.
            let least = if is_tcp { 100 } else { length / 64 + 1 };
            let segment = segment.map(|size: usize| size.max(least)).filter(|size| *size < length);
            let has_partial_checksum = is_open || segment.is_some();
            GsoPacket {
                is_tcp,
                segment,
                has_partial_checksum,
                flags,
                ecn,
                number,
                ..datagram(from, to, &payload)
            }
        },
    );
    prop::collection::vec(row, 1..6)
}

fn ciphers() -> impl Strategy<Value = Option<Cipher>> {
    prop_oneof![Just(None), Just(Some(Cipher::Aes256Gcm)), Just(Some(Cipher::ChaCha20Poly1305))]
}

/// Returns a link on which both nodes have found the path MTU.
fn line(is_ipv6: bool, mtu: u32, cipher: Option<Cipher>) -> Line {
    let mut line = Line::new(is_ipv6, mtu);
    if let Some(cipher) = cipher {
        line.seal(cipher, 1, None);
    }
    line.settle();
    // Let pending probes arrive, so that only the test's own datagrams are in flight afterward.
    line.run(Duration::from_millis(5));
    line
}

/// Returns the size of the largest IP packet that fits into one frame.
fn room(is_ipv6: bool, mtu: u32, cipher: Option<Cipher>) -> usize {
    let (outer, tag) = (if is_ipv6 { 48 } else { 28 }, if cipher.is_some() { 16 } else { 0 });
    mtu as usize - outer - 22 - tag
}

/// Returns the packets that should arrive for `row`. TCP is resegmented to fit `room`, and other packets keep their boundaries.
fn expected(row: &GsoPacket, room: usize) -> Vec<Vec<u8>> {
    let head = if row.to.is_ipv4() { 52 } else { 72 };
    let is_too_large = row.segment.unwrap_or(row.payload.len()) + head > room;
    let mut row = row.clone();
    if row.is_tcp && row.has_partial_checksum && is_too_large {
        row.segment = Some(room - head);
    }
    expand(&row.read())
}

fn count(packets: impl IntoIterator<Item = Vec<u8>>) -> Count {
    let mut count = Count::new();
    packets.into_iter().for_each(|packet| *count.entry(packet).or_default() += 1);
    count
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn packets_arrive_unchanged_on_a_reliable_link(
        rows in rows(),
        is_ipv6 in any::<bool>(),
        mtu in 1280..9000_u32,
        cipher in ciphers(),
    ) {
        let mut line = line(is_ipv6, mtu, cipher);
        let packets: Vec<_> = rows.iter().map(GsoPacket::read).collect();
        line.send(0, &packets);
        line.run(Duration::from_millis(5));
        let arrived: Vec<_> = line.nodes[1].received.iter().flat_map(|packet| expand(packet)).collect();
        let room = room(is_ipv6, mtu, cipher);
        let sent: Vec<_> = rows.iter().flat_map(|row| expected(row, room)).collect();
        prop_assert_eq!(arrived.len(), sent.len());
        prop_assert!(arrived == sent);
        prop_assert!(line.nodes.iter().all(|node| node.engine.drops().is_empty()));
    }

    #[test]
    fn frames_arrive_as_they_were_sent(rows in rows(), mtu in 1280..9000_u32, cipher in ciphers()) {
        let mut line = line(false, mtu, cipher);
        let frames: Vec<_> = rows.iter().map(|row| framed(&row.read(), mac(1))).collect();
        line.send_frames(0, &frames);
        line.run(Duration::from_millis(5));
        let received = &line.nodes[1].frames;
        prop_assert!(received.iter().all(|frame| frame[10..16] == mac(1).bytes()));
        let arrived: Vec<_> = received.iter().flat_map(|frame| expand(&unframed(frame))).collect();
        // Each frame also carries a 14-byte Ethernet header.
        let room = room(false, mtu, cipher) - 14;
        let sent: Vec<_> = rows.iter().flat_map(|row| expected(row, room)).collect();
        prop_assert_eq!(arrived.len(), sent.len());
        prop_assert!(arrived == sent);
        prop_assert!(line.nodes.iter().all(|node| node.engine.drops().is_empty()));
    }

    #[test]
    fn loss_and_duplication_do_not_corrupt_packets(
        rows in rows(),
        cipher in ciphers(),
        fate in prop::collection::vec(any::<(bool, prop::sample::Index)>(), 1..60),
    ) {
        let mut line = line(false, 1500, cipher);
        let packets: Vec<_> = rows.iter().map(GsoPacket::read).collect();
        line.send(0, &packets);
        let sent: Vec<Datagram> = std::mem::take(&mut line.flying);
        // Drop or duplicate some datagrams. Most stay in order, as on a real link.
        let mut wire = sent.clone();
        for (is_lost, place) in fate {
            let at = place.index(wire.len());
            if is_lost && wire.len() > 1 {
                wire.remove(at);
            } else {
                let again = wire[at].clone();
                wire.insert(place.index(wire.len() + 1), again);
            }
        }
        line.arrive(wire);
        let room = room(false, 1500, cipher);
        let sent = count(rows.iter().flat_map(|row| expected(row, room)));
        let received = &line.nodes[1].received;
        for (packet, times) in count(received.iter().flat_map(|packet| expand(packet))) {
            let most = if cipher.is_some() { sent.get(&packet).copied().unwrap_or(0) } else { usize::MAX };
            prop_assert!(sent.contains_key(&packet) && times <= most);
        }
    }
}

#[test]
fn a_super_packet_arrives_as_one() {
    for (is_tcp, to) in [(true, "10.2.0.2"), (true, "fd02::2"), (false, "10.2.0.2"), (false, "fd02::2")] {
        let from = if to.contains(':') { "fd01::1" } else { "10.1.0.1" };
        for cipher in [None, Some(Cipher::Aes256Gcm), Some(Cipher::Secretbox)] {
            let mut line = line(false, 1500, cipher);
            let row = GsoPacket { is_tcp, segment: Some(1300), ..datagram(from, to, &[7; 50_000]) };
            line.send(0, &[row.read(), row.read()]);
            line.run(Duration::from_millis(5));
            assert!(line.nodes[1].received == [row.read(), row.read()], "{is_tcp} {to} {cipher:?}");
        }
    }
}

#[test]
fn non_ip_frames_arrive_unchanged() {
    let mut line = line(false, 1500, Some(Cipher::Aes256Gcm));
    // An ARP frame padded to the minimum length, and one that is longer than any datagram.
    for length in [46, 5000] {
        let (sender, payload) = ([2, 0, 0, 0, 0, 9, 0x08, 0x06], vec![7; length]);
        let frame = [&[0; 10][..], &mac(1).bytes(), &sender, &payload].concat();
        line.send_frames(0, std::slice::from_ref(&frame));
        line.run(Duration::from_millis(5));
        assert!(line.nodes[1].frames.pop() == Some(frame), "{length}");
    }
}

#[test]
fn udp_is_not_coalesced_without_device_support() {
    let mut line = Line::new(false, 1500);
    let settings = tartan_tunnel::Settings {
        node: node_id(1),
        queue: 0,
        mtu: 1500.try_into().unwrap(),
        joins_udp: false,
        random: 3,
    };
    let node = &mut line.nodes[1];
    node.engine = tartan_tunnel::Engine::new(settings);
    node.engine.set_peers(&node.peers, line.now);
    line.settle();
    let row = GsoPacket { segment: Some(1000), ..datagram("10.1.0.1", "10.2.0.2", &[7; 5000]) };
    line.send(0, &[row.read()]);
    line.run(Duration::from_millis(5));
    assert_eq!(line.nodes[1].received.len(), 5);
}

#[test]
fn congestion_marks_ecn_capable_packets_and_drops_others() {
    for (ecn, expected) in [(1, Some(3)), (2, Some(3)), (3, Some(3)), (0, None)] {
        let mut line = line(false, 1500, None);
        let row = GsoPacket { ecn, ..datagram("10.1.0.1", "10.2.0.2", b"x") };
        line.send(0, &[row.read()]);
        let mut datagrams = std::mem::take(&mut line.flying);
        assert_eq!(datagrams[0].ecn, ecn, "the ECN field must be copied to the outer header");
        datagrams[0].ecn = 3;
        line.arrive(datagrams);
        let packets: Vec<_> = line.nodes[1].received.iter().flat_map(|packet| expand(packet)).collect();
        assert_eq!(packets.first().map(|packet| packet[1] & 3), expected);
        let drops = line.nodes[1].engine.drops().get(&DropReason::Congested);
        assert_eq!(drops.is_some(), expected.is_none());
    }
}
