//! Handshakes in which only the published key identifies a peer.

use std::time::Duration;

use tartan_handshake::{Failure, PeerConfig};
use tartan_model::{Encryption, PublicKey};

use crate::cluster::{Cluster, NODE_KEYS, SECOND, address, id, identity, passwords};

/// Sets the published key that `node` knows for `peer`.
fn publish(cluster: &mut Cluster, node: usize, peer: usize, published: Option<PublicKey>) {
    let (config, now) = (
        PeerConfig { address: Some(address(peer)), published, encryption: Encryption::Required },
        cluster.now,
    );
    cluster.nodes[node].engine.set_peer(id(peer), Some(config), now);
}

fn publish_all(cluster: &mut Cluster) {
    let count = cluster.nodes.len();
    for (node, peer) in (0..count).flat_map(|node| (0..count).map(move |peer| (node, peer))) {
        publish(cluster, node, peer, Some(identity(peer, 0).public()));
    }
}

fn has_session(cluster: &Cluster, node: usize, peer: usize) -> bool {
    let protection = cluster.nodes[node].engine.protection(&id(peer));
    protection.send.is_some() || protection.accept.is_some()
}

#[test]
fn only_the_published_key_gets_a_session() {
    // A correct password must not compensate for a wrong key, whichever node initiates.
    for file in [NODE_KEYS, "node keys old"] {
        for (node, peer) in [(0, 1), (1, 0)] {
            for published in [None, Some(identity(peer, 1).public())] {
                let mut cluster = Cluster::new(2, file, Encryption::Required, 1);
                publish(&mut cluster, peer, node, Some(identity(node, 0).public()));
                publish(&mut cluster, node, peer, published);
                cluster.run(SECOND * 20);
                assert!(!has_session(&cluster, 0, 1) && !has_session(&cluster, 1, 0));
                cluster.nodes[peer].engine.test_passwords();
                cluster.run(SECOND * 10);
                let trial = cluster.nodes[peer].engine.password_test().unwrap().remove(0);
                assert_eq!(
                    trial.failure,
                    Some(Failure::IdentityRefused),
                    "a password test must be refused too"
                );
                publish_all(&mut cluster);
                cluster.run_until("the right key gets a session", SECOND * 60, Cluster::is_sealed);
            }
        }
    }
}

#[test]
fn a_session_ends_at_once_when_the_published_key_changes() {
    for file in [NODE_KEYS, "old"] {
        let mut cluster = Cluster::new(2, file, Encryption::Required, 1);
        publish_all(&mut cluster);
        cluster.run_until("both have keys", SECOND * 5, Cluster::is_sealed);
        publish(&mut cluster, 0, 1, Some(identity(1, 1).public()));
        assert!(!has_session(&cluster, 0, 1));
        let now = cluster.now;
        cluster.nodes[1].engine.recover(&id(0), now);
        cluster.run(SECOND * 30);
        assert!(!has_session(&cluster, 0, 1), "the pinned key must no longer be accepted");
    }
}

#[test]
fn switching_between_node_keys_and_a_password_loses_no_packet() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(3, "old", Encryption::Required, seed);
        publish_all(&mut cluster);
        cluster.run_until("all have keys", SECOND * 5, Cluster::is_sealed);
        cluster.traffic = Some(Duration::from_millis(20));
        for file in ["node keys old", "old"].repeat(3) {
            // Nodes learn of the switch one after another, and the next switch may follow immediately.
            for node in 0..3 {
                let (now, delay) = (cluster.now, cluster.below(if seed % 2 == 0 { 50 } else { 8_000 }));
                cluster.nodes[node].engine.set_passwords(passwords(file), now);
                cluster.run(Duration::from_millis(delay));
            }
            let pause = cluster.below(3_000);
            cluster.run(Duration::from_millis(pause));
        }
        cluster.run(SECOND * 20);
        assert!(
            cluster.refused.is_empty() && cluster.is_sealed(),
            "seed {seed}: {:?}",
            cluster.refused.first()
        );
    }
}
