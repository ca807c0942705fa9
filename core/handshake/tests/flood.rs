//! A flood of handshakes from ten thousand unknown addresses. The test has its own binary because it measures the memory of the
//! whole process.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tartan_handshake::{
    Ciphers, Config, Engine, Identity, Moment, Output, PasswordFile, PasswordKeys, PeerConfig,
};
use tartan_model::{Encryption, NodeId};

const STRANGERS: u32 = 10_000;
/// The byte ranges of the id and the cookie in message 1, for a cluster id of 7 characters.
const ID: std::ops::Range<usize> = 3..11;
const COOKIE: std::ops::Range<usize> = 20..52;

fn engine(node: u8, passwords: &PasswordKeys, now: Moment) -> Engine {
    let config = Config {
        node: NodeId::from_bytes([node; 16]),
        identity: Identity::new([node; 32]),
        cluster: "example".parse().unwrap(),
        passwords: passwords.clone(),
        ciphers: Ciphers::automatic(true),
        has_esp: true,
        accepts_unknown_addresses: true,
    };
    let mut engine = Engine::new(config, BTreeMap::new(), [node; 32], now);
    for peer in [1, 2] {
        let config =
            PeerConfig { address: Some(address(peer)), published: None, encryption: Encryption::Preferred };
        engine.set_peer(NodeId::from_bytes([peer; 16]), Some(config), now);
    }
    engine
}

fn address(node: u8) -> SocketAddr {
    SocketAddr::from(([10, 9, 0, node], 8473))
}

/// Takes the datagrams that an engine wants to send, and confirms its data path changes immediately.
fn datagrams(engine: &mut Engine, now: Moment) -> Vec<(SocketAddr, Vec<u8>)> {
    let mut datagrams = Vec::new();
    for output in engine.take_outputs() {
        match output {
            Output::Send(to, datagram) => datagrams.push((to, datagram)),
            Output::Protect(peer) => {
                let revision = engine.protection(&peer).revision;
                engine.applied(&peer, revision, now);
            }
            Output::Pin(..) => {}
        }
    }
    datagrams
}

/// Returns the resident memory of this process in KiB (proc(5)).
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn handshake_flood_uses_bounded_memory_and_does_not_block_peers() {
    let mut now = Duration::from_secs(1);
    let passwords = PasswordFile::parse(b"password").unwrap();
    let passwords = PasswordKeys::derive(&passwords, &"example".parse().unwrap()).unwrap();
    // The peer has the smaller id, so its handshake takes precedence.
    let (mut peer, mut node) = (engine(1, &passwords, now), engine(2, &passwords, now));
    peer.tick(now);
    let (_, call) = datagrams(&mut peer, now).remove(0);

    let before = resident();
    for stranger in 0..STRANGERS {
        let from = SocketAddr::new(Ipv4Addr::from_bits(0x0b00_0000 + stranger).into(), 8473);
        let mut call = call.clone();
        call[ID].copy_from_slice(&u64::from(stranger).to_be_bytes());
        node.receive(from, &call, now);
        let (to, answer) = datagrams(&mut node, now).pop().unwrap();
        assert!(to == from && answer.len() < call.len(), "a cookie");
        call[COOKIE].copy_from_slice(&answer[ID.end..]);
        node.receive(from, &call, now);
    }
    now += Duration::from_millis(5);
    node.tick(now);
    let answered = datagrams(&mut node, now).into_iter().filter(|(to, _)| *to != address(1));
    assert_eq!(answered.count(), 256);
    let grown = resident().saturating_sub(before);
    assert!(grown < 4096, "{grown} KiB more");

    for _ in 0..200 {
        now += Duration::from_millis(5);
        for (from, to) in [(1, 2), (2, 1)] {
            let [sender, receiver] = if from == 1 { [&mut peer, &mut node] } else { [&mut node, &mut peer] };
            sender.tick(now);
            for (_, datagram) in datagrams(sender, now).into_iter().filter(|(it, _)| *it == address(to)) {
                receiver.receive(address(from), &datagram, now);
            }
        }
    }
    assert!(node.protection(&NodeId::from_bytes([1; 16])).send.is_some());
}
