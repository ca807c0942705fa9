//! Tests of relaying between nodes that cannot reach each other directly.

use std::time::Duration;

use tartan_model::Mac;
use tartan_tunnel::{Arrival, DropReason, Event};

use crate::common::kernel::{GsoPacket, datagram, expand, framed, unframed};
use crate::common::net::{Net, address};
use crate::common::{mac, node_id};

const SECOND: Duration = Duration::from_secs(1);
/// The first byte of a relayed datagram.
const RELAYED: u8 = 0x95;

/// Returns a numbered packet from a pod on node `from` to a pod on node `to`.
fn packet(from: usize, to: usize, number: u32) -> Vec<u8> {
    let pod = |at: usize| format!("10.{}.0.1", at + 1);
    datagram(&pod(from), &pod(to), &number.to_be_bytes()).read()
}

/// Sends one packet per millisecond in each direction between the first and the last node. Returns the number of lost packets,
/// and the longest gap between arrivals in either direction.
fn exchange(net: &mut Net, time: Duration) -> (usize, Duration) {
    let ends = [(0, net.nodes.len() - 1), (net.nodes.len() - 1, 0)];
    ends.iter().for_each(|(_, to)| net.nodes[*to].received.clear());
    let (start, mut count, mut longest, mut last) = (net.now, 0, Duration::ZERO, [(0, net.now); 2]);
    while net.now < start + time {
        ends.iter().for_each(|(from, to)| net.send(*from, &packet(*from, *to, count)));
        net.step();
        count += 1;
        for ((_, to), (known, since)) in ends.iter().zip(&mut last) {
            let received = net.nodes[*to].received.len();
            if received > std::mem::replace(known, received) {
                *since = net.now;
            }
            longest = longest.max(net.now - *since);
        }
    }
    net.run(Duration::from_millis(10));
    let received: usize = ends.iter().map(|(_, to)| net.nodes[*to].received.len()).sum();
    (2 * count as usize - received, longest)
}

#[test]
fn a_third_node_relays_packets_without_delivering_them() {
    for is_sealed in [false, true] {
        let mut net = Net::new(3, &[(0, 2)], is_sealed);
        net.run_until(SECOND / 2, |net| net.relay(0, 2) == Some(1) && net.relay(2, 0) == Some(1));
        assert_eq!(exchange(&mut net, SECOND).0, 0);
        assert!(net.nodes[1].received.is_empty());
        // A TCP super-packet arrives intact, in datagrams that fit the link despite the relay header.
        net.run(SECOND);
        net.nodes[2].received.clear();
        let row =
            GsoPacket { is_tcp: true, segment: Some(1300), ..datagram("10.1.0.1", "10.3.0.1", &[7; 50_000]) };
        net.send(0, &row.read());
        net.run(Duration::from_millis(5));
        let received: Vec<_> = net.nodes[2].received.iter().flat_map(|packet| expand(packet)).collect();
        assert!(received == expand(&row.read()));
        assert!(net.nodes.iter().all(|node| node.engine.drops().is_empty()));
    }
}

#[test]
fn a_failed_relay_is_replaced() {
    let mut net = Net::new(4, &[(0, 3)], true);
    net.run_until(SECOND, |net| net.relay(0, 3).is_some() && net.relay(3, 0).is_some());
    exchange(&mut net, SECOND);
    let dead = net.relay(0, 3).unwrap();
    net.cut.extend((0..4).filter(|at| *at != dead).map(|at| (at.min(dead), at.max(dead))));
    let (_, longest) = exchange(&mut net, 3 * SECOND);
    assert!(longest < Duration::from_millis(1500), "{longest:?}");
    assert_eq!((net.relay(0, 3), net.relay(3, 0)), (Some(3 - dead), Some(3 - dead)));
}

#[test]
fn a_lossy_link_is_left_for_a_relay_until_it_recovers() {
    let mut net = Net::new(3, &[], true);
    exchange(&mut net, SECOND);
    net.lossy.insert((0, 2));
    exchange(&mut net, 10 * SECOND);
    assert_eq!((net.relay(0, 2), net.relay(2, 0)), (Some(1), Some(1)));
    assert_eq!(exchange(&mut net, 20 * SECOND).0, 0);
    net.lossy.clear();
    assert_eq!(exchange(&mut net, 10 * SECOND).0, 0);
    assert_eq!((net.relay(0, 2), net.relay(2, 0)), (None, None));
}

#[test]
fn a_relay_that_loses_more_than_the_link_is_not_kept() {
    let mut net = Net::new(3, &[], true);
    exchange(&mut net, SECOND);
    net.lossy.extend([(0, 1), (1, 2), (0, 2)]);
    exchange(&mut net, 15 * SECOND);
    let (lost, _) = exchange(&mut net, 30 * SECOND);
    assert!(lost < 60_000 / 4, "{lost} of 60,000; the link loses a fifth, and the relay more than a third");
}

#[test]
fn the_nearest_node_becomes_the_relay() {
    for far in [1, 2] {
        let mut net = Net::new(4, &[], true);
        net.far.insert(far);
        exchange(&mut net, SECOND);
        net.cut.insert((0, 3));
        exchange(&mut net, 3 * SECOND);
        assert_eq!((net.relay(0, 3), net.relay(3, 0)), (Some(3 - far), Some(3 - far)));
    }
}

#[test]
fn switching_back_to_the_direct_path_loses_no_packets() {
    let mut net = Net::new(3, &[(0, 2)], true);
    net.run_until(SECOND, |net| net.relay(0, 2).is_some() && net.relay(2, 0).is_some());
    // Run long enough for probes of the direct path to become infrequent.
    exchange(&mut net, 20 * SECOND);
    net.cut.clear();
    assert_eq!(exchange(&mut net, 5 * SECOND).0, 0);
    assert_eq!((net.relay(0, 2), net.relay(2, 0)), (None, None));
    net.sent.clear();
    exchange(&mut net, SECOND / 10);
    assert!(net.sent.iter().all(|datagram| datagram.bytes[0] != RELAYED));
}

#[test]
fn packets_cross_two_relays_but_not_three() {
    for count in [4, 5] {
        let far = (0..count).flat_map(|one| (one + 2..count).map(move |other| (one, other)));
        let mut net = Net::new(count, &far.collect::<Vec<_>>(), true);
        net.run(5 * SECOND);
        let (lost, _) = exchange(&mut net, SECOND);
        assert_eq!(lost, if count == 4 { 0 } else { 2000 }, "{count}");
    }
}

#[test]
fn relays_that_report_a_peer_unreachable_are_tried_last() {
    // Only node 8 can reach node 9.
    let far: Vec<_> = (0..8).map(|at| (at, 9)).collect();
    let mut net = Net::new(10, &far, false);
    net.configure(|_, of, peer| peer.unreachable = Some(if of < 8 { vec![node_id(9)] } else { Vec::new() }));
    net.run_until(SECOND / 2, |net| net.relay(0, 9).is_some());
    assert_eq!(net.relay(0, 9), Some(8));
}

#[test]
fn the_only_relay_is_found_although_no_node_publishes_its_failures() {
    for (relay, is_sealed) in [(1, false), (8, true), (14, false)] {
        let cuts: Vec<_> = (0..15).filter(|at| *at != relay).map(|at| (at, 15)).collect();
        let mut net = Net::new(16, &cuts, is_sealed);
        net.configure(|_, _, peer| peer.unreachable = Some(Vec::new()));
        net.run_until(60 * SECOND, |net| net.relay(0, 15).is_some() && net.relay(15, 0).is_some());
        assert_eq!((exchange(&mut net, SECOND / 10).0, net.relay(15, 0)), (0, Some(relay)));
    }
}

#[test]
fn no_relay_is_used_if_disabled_or_unsupported() {
    for is_known in [false, true] {
        let mut net = Net::new(3, &[(0, 2)], false);
        net.configure(|_, of, peer| {
            peer.may_relay = is_known;
            peer.unreachable = (is_known && of != 1).then_some(Vec::new());
        });
        net.run(5 * SECOND);
        assert!(net.relay(0, 2).is_none());
        assert!(net.nodes[0].events.contains(&Event::Silent(node_id(2))));
    }
}

#[test]
fn a_handshake_reaches_a_peer_through_relays() {
    let mut net = Net::new(4, &[(0, 3)], false);
    net.run(SECOND);
    let hello = [tartan_handshake::FIRST_BYTE, 1, 2, 3];
    net.act(0, |engine, _, _| engine.send_handshake(address(3), &hello));
    // The event has the original sender's address, not the relay's, so that the reply reaches the sender.
    let event = Event::Handshake(address(0), hello.to_vec());
    net.run_until(SECOND, |net| net.nodes[3].events.contains(&event));
    net.sent.clear();
    net.act(0, |engine, _, _| engine.send_handshake(address(1), &hello));
    assert_eq!(net.sent.len(), 1, "a reachable peer needs no relay");
}

#[test]
fn datagrams_from_unknown_senders_are_not_relayed() {
    let mut net = Net::new(3, &[(0, 2)], false);
    net.run(SECOND);
    net.sent.clear();
    net.send(0, &packet(0, 2, 1));
    let relayed = net.sent.iter().find(|datagram| datagram.to == 1).unwrap();
    let arrival = Arrival { from: "198.51.100.66:666".parse().unwrap(), ecn: 0, size: relayed.bytes.len() };
    let mut bytes = relayed.bytes.clone();
    let now = net.now;
    net.nodes[1].receive(&arrival, &mut bytes, now);
    assert_eq!(net.nodes[1].engine.drops().get(&DropReason::Stranger), Some(&1));
    net.run(Duration::from_millis(5));
    assert_eq!(net.nodes[2].received.len(), 1, "only the real node's datagram may be relayed");
}

#[test]
fn a_flooded_frame_reaches_each_node_once() {
    let mut net = Net::new(4, &[(0, 2)], true);
    net.run(2 * SECOND);
    let packet = packet(0, 3, 1);
    let send = |net: &mut Net, to: Mac| {
        net.nodes.iter_mut().for_each(|node| node.frames.clear());
        net.act(0, |engine, now, wire| engine.send_frame(&framed(&packet, to), now, wire));
        net.run(Duration::from_millis(5));
        net.nodes.iter().map(|node| node.frames.len()).collect::<Vec<_>>()
    };
    assert_eq!(send(&mut net, Mac::from_bytes([0xff; 6])), [0, 1, 1, 1]);
    assert_eq!(send(&mut net, mac(77)), [0, 1, 1, 1], "an unknown MAC address must be flooded");
    assert_eq!(send(&mut net, mac(2)), [0, 0, 1, 0]);
    assert_eq!(expand(&unframed(&net.nodes[2].frames[0])), expand(&packet));
    // Node 1 now gets flooded frames through another transport.
    net.configure(|_, of, peer| peer.gets_floods = of != 1);
    assert_eq!(send(&mut net, Mac::from_bytes([0xff; 6])), [0, 0, 1, 1]);
}
