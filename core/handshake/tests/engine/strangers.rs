//! Tests with senders that do not know the password or that impersonate a peer.

use std::net::SocketAddr;

use tartan_handshake::{Engine, Failure, Output, PeerConfig, Protection};
use tartan_model::Encryption;

use crate::cluster::{Cluster, SECOND, address, id, identity};

fn protections(cluster: &Cluster) -> Vec<Option<Protection>> {
    cluster.pairs().map(|(_, protection)| protection.cloned()).collect()
}

#[test]
fn a_replayed_capture_changes_nothing() {
    let mut cluster = Cluster::new(3, "old", Encryption::Required, 3);
    cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
    cluster.run(30 * SECOND);
    let before = protections(&cluster);
    cluster.replay();
    cluster.run(30 * SECOND);
    assert_eq!(protections(&cluster), before);
}

#[test]
fn a_wrong_password_gets_few_guesses() {
    let mut cluster = Cluster::new(2, "old", Encryption::Required, 3);
    cluster.restart(1, "new");
    cluster.run(3600 * SECOND);
    for node in &cluster.nodes {
        let report = node.engine.report().next().unwrap();
        assert_eq!((report.failure, report.keys), (Some(Failure::WrongPassword), None));
        let guesses = node.engine.counters().wrong_passwords;
        assert!((1..30).contains(&guesses), "{guesses} in an hour");
        assert_eq!(node.engine.counters().completed, 0);
    }
}

#[test]
fn changed_key_is_refused_until_published_or_unpinned() {
    for is_published in [true, false] {
        let mut cluster = Cluster::new(2, "old", Encryption::Required, 3);
        cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
        cluster.run(20 * SECOND);
        let before = cluster.nodes[0].engine.protection(&id(1));
        cluster.restart_with_key(1, "old", 1);
        cluster.run(20 * SECOND);
        let report = cluster.nodes[1].engine.report().next().unwrap();
        assert_eq!((report.failure, report.keys), (Some(Failure::IdentityRefused), None));
        assert_eq!(cluster.nodes[0].engine.protection(&id(1)), before);

        let (now, engine) = (cluster.now, &mut cluster.nodes[0].engine);
        if is_published {
            let config = PeerConfig {
                address: Some(address(1)),
                published: Some(identity(1, 1).public()),
                encryption: Encryption::Required,
            };
            engine.set_peer(id(1), Some(config), now);
        } else {
            engine.forget(&id(1), now);
        }
        let has_new_key = |cluster: &Cluster| {
            let agreement = cluster.nodes[0].engine.protection(&id(1)).send;
            agreement.is_some_and(|it| it.keys.fingerprint == *identity(1, 1).public().bytes())
        };
        cluster.run_until("the new key is accepted", 60 * SECOND, has_new_key);
    }
}

/// Takes the datagrams that an engine wants to send.
fn datagrams(engine: &mut Engine) -> Vec<(SocketAddr, Vec<u8>)> {
    let outputs = engine.take_outputs().into_iter();
    let sent = outputs.filter_map(|output| match output {
        Output::Send(to, datagram) => Some((to, datagram)),
        Output::Protect(_) | Output::Pin(..) => None,
    });
    sent.collect()
}

/// Anyone can start a handshake from a peer's address, but only the real peer can answer within the session.
#[test]
fn a_wrong_password_from_a_peers_address_ends_no_session() {
    let mut cluster = Cluster::new(2, "old", Encryption::Preferred, 3);
    cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
    cluster.run(20 * SECOND);
    let before = cluster.nodes[1].engine.protection(&id(0));
    let mut others = Cluster::new(2, "new", Encryption::Preferred, 4);
    let stranger = &mut others.nodes[0].engine;
    for _ in 0..5 {
        cluster.now += SECOND / 100;
        let (now, peer) = (cluster.now, &mut cluster.nodes[1].engine);
        stranger.tick(now);
        datagrams(stranger).iter().for_each(|(_, datagram)| peer.receive(address(0), datagram, now));
        peer.tick(now);
        datagrams(peer).iter().for_each(|(_, datagram)| stranger.receive(address(1), datagram, now));
    }
    assert_eq!(cluster.nodes[1].engine.counters().wrong_passwords, 1);
    cluster.run(30 * SECOND);
    assert_eq!(cluster.nodes[1].engine.protection(&id(0)), before);
}

#[test]
fn an_unknown_address_gets_no_answer() {
    let mut cluster = Cluster::new(2, "old", Encryption::Required, 3);
    let (now, stranger) = (cluster.now, "192.0.2.1:8473".parse().unwrap());
    let [one, other] = cluster.nodes.as_mut_slice() else { panic!("two nodes") };
    one.engine.tick(now);
    for (_, datagram) in datagrams(&mut one.engine) {
        other.engine.receive(stranger, &datagram, now);
        other.engine.receive(stranger, b"\xffnonsense", now);
    }
    let from_other = |(to, _): &(SocketAddr, Vec<u8>)| *to == stranger;
    assert!(!datagrams(&mut other.engine).iter().any(from_other));
    let counters = other.engine.counters();
    assert_eq!((counters.strangers, counters.malformed), (1, 1));
}
