//! Fuzz tests of the userspace tunnel (sleeve) engine, with arbitrary input from a peer and from the device.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tartan_model::NodeId;
use tartan_tunnel::{Arrival, Datagrams, Engine, Packet, Settings, TunnelPeer};

const NOW: Duration = Duration::from_secs(1);
const OWN: [u8; 4] = [1; 4];
const PEER: [u8; 4] = [2; 4];

fn address() -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 2], 8473))
}

/// Returns an engine with one peer. The peer may send unencrypted frames, owns all IP addresses, and receives all flooded
/// Ethernet frames.
fn engine(node: [u8; 4], peer: [u8; 4]) -> Engine {
    let id = |[first, ..]: [u8; 4]| NodeId::from_bytes([first; 16]);
    let settings =
        Settings { node: id(node), queue: 0, mtu: 1500.try_into().unwrap(), joins_udp: true, random: 1 };
    let peer_config = TunnelPeer {
        routes: ["0.0.0.0/0", "::/0"].map(|range| range.parse().unwrap()).into(),
        gets_floods: true,
        may_relay: true,
        unreachable: Some(Vec::new()),
        ..TunnelPeer::new(address())
    };
    let mut engine = Engine::new(settings);
    engine.set_peers(&BTreeMap::from([(id(peer), peer_config)]), NOW);
    engine
}

/// Asserts that a packet and its virtio-net header are consistent, so that the kernel would accept them
/// (include/linux/virtio_net.h).
fn check(packet: &Packet<'_>) {
    let link = if packet.is_frame() { 14 } else { 0 };
    let whole = packet.slices().collect::<Vec<_>>().concat();
    let (head, whole) = whole.split_at(10);
    let number = |at: usize| usize::from(u16::from_ne_bytes([head[at], head[at + 1]]));
    let [headers, size, start, offset] = [2, 4, 6, 8].map(number);
    // An Ethernet frame may carry any payload, but it must carry IP if it has a partial checksum.
    if link == 0 || head[0] != 0 {
        let packet = &whole[link..];
        let length = usize::from(u16::from_be_bytes(match packet[0] >> 4 {
            4 => [packet[2], packet[3]],
            _ => [packet[4], packet[5]],
        }));
        assert_eq!(length + if packet[0] >> 4 == 4 { 0 } else { 40 }, packet.len());
    }
    assert!((link..=65_535 + 40).contains(&whole.len()));
    assert_eq!(head[0] == 0, start == 0, "csum_start must be set exactly if the checksum is partial");
    assert!(start + offset + 2 <= headers && headers <= whole.len() || head[0] == 0);
    assert_eq!(head[1] == 0, size == 0, "gso_size must be set exactly if gso_type is set");
    assert!(head[1] == 0 || head[0] == 1 && size < whole.len() - headers);
}

/// Passes a datagram to the engine, and checks every packet that the engine outputs.
fn receive(engine: &mut Engine, datagram: &[u8], ecn: u8) {
    let arrival = Arrival { from: address(), ecn, size: datagram.len() };
    engine.receive(&arrival, &mut datagram.to_vec(), NOW, &mut check);
    engine.flush(NOW, &mut |_| true);
}

/// Fuzzes the frames that a peer sends. In the input, each frame starts with one byte for its type and flags, and two bytes for
/// its content length.
#[test]
fn frames() {
    bolero::check!().for_each(|mut input: &[u8]| {
        let (mut engine, mut counter) = (engine(OWN, PEER), 0_u64);
        // Also collect the frames to deliver them as one batch, because the engine coalesces frames that arrive together.
        let mut together = Vec::new();
        while let Some(([how, high, low], rest)) = input.split_first_chunk::<3>() {
            let length = usize::from(u16::from_be_bytes([*high, *low])).min(rest.len());
            let (content, rest) = rest.split_at(length);
            input = rest;
            counter += if how & 0x10 == 0 { 1 } else { 100 };
            // The header's second byte holds the flags for a partial checksum and for a continuation.
            let flags = ((how & 0x0c) << 4) | 1;
            let kind = (how & 3) + if how & 0x80 == 0 { 0 } else { 3 };
            let begin = [0x90 | kind, flags, 0, 0, 0, 0];
            let header = [&begin[..], &PEER, &OWN, &counter.to_be_bytes()].concat();
            let frame = if how & 0x20 == 0 { [&header[..], content].concat() } else { content.to_vec() };
            receive(&mut engine, &frame, how >> 6);
            together.push(frame);
        }
        let size = together.iter().map(Vec::len).max().unwrap_or(0);
        together.iter_mut().for_each(|frame| frame.resize(size, 0));
        let arrival = Arrival { from: address(), ecn: 0, size };
        engine.receive(&arrival, &mut together.concat(), NOW, &mut check);
    });
}

/// Fuzzes the packets read from a device. The peer that receives the resulting frames must output only valid packets.
#[test]
fn packets() {
    bolero::check!().for_each(|input: &[u8]| {
        let (mut engine, mut peer) = (engine(OWN, PEER), engine(PEER, OWN));
        let mut wire = |datagrams: &Datagrams<'_>| {
            assert!(datagrams.bytes.len() <= 65_507 && datagrams.bytes.len().div_ceil(datagrams.size) <= 64);
            datagrams.bytes.chunks(datagrams.size).for_each(|frame| receive(&mut peer, frame, datagrams.ecn));
            true
        };
        engine.send(input, NOW, &mut wire);
        engine.send_frame(input, NOW, &mut wire);
        engine.flush(NOW, &mut wire);
    });
}
