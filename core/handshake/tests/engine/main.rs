//! Tests of handshakes between engines, with an in-memory network and a simulated clock.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod cluster;
mod node_keys;
mod strangers;

use std::time::Duration;

use tartan_handshake::{Failure, Protection};
use tartan_model::Encryption;

use cluster::{Cluster, HEAVY_FAULTS, NO_FAULTS, SECOND, TOTAL_LOSS, id, passwords};

const TENTH: Duration = Duration::from_millis(100);

/// Asserts that both ends of every pair have matching keys and the same cipher.
fn assert_agreed(cluster: &Cluster) {
    for (node, protection) in cluster.pairs() {
        let own = protection.unwrap().send.clone().unwrap();
        let peer = cluster.nodes.iter().find(|peer| peer.id == own.keys.peer).unwrap();
        let theirs = peer.engine.protection(&node.id).send.unwrap();
        assert_eq!((own.keys.send, own.cipher), (theirs.keys.receive, theirs.cipher));
        assert_eq!(own.esp_window.is_some(), theirs.esp_window.is_some());
    }
}

#[test]
fn peers_agree_on_keys_despite_network_faults() {
    for count in 2..=5 {
        let mut cluster = Cluster::new(count, "old", Encryption::Preferred, count as u64);
        cluster.faults = HEAVY_FAULTS;
        cluster.traffic = Some(TENTH);
        cluster.run_until("all pairs encrypt", 300 * SECOND, Cluster::is_sealed);
        cluster.run(60 * SECOND);
        assert!(cluster.is_sealed());
        assert_agreed(&cluster);
        assert_eq!(cluster.refused, [""; 0]);
    }
}

#[test]
fn hourly_rekeying_loses_no_packet() {
    let mut cluster = Cluster::new(3, "old", Encryption::Required, 1);
    cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
    cluster.faults = HEAVY_FAULTS;
    cluster.traffic = Some(SECOND / 4);
    let spis = |cluster: &Cluster| -> Vec<u32> {
        cluster.pairs().map(|(_, it)| it.unwrap().send.as_ref().unwrap().keys.send.spi).collect()
    };
    let mut before = spis(&cluster);
    for _ in 0..2 {
        cluster.run(4100 * SECOND);
        let now = spis(&cluster);
        assert!(before.iter().zip(&now).all(|(before, now)| before != now));
        assert!(cluster.pairs().all(|(_, it)| it.unwrap().refuses_plain));
        assert_agreed(&cluster);
        before = now;
    }
    assert_eq!(cluster.refused, [""; 0]);
}

#[test]
fn turning_encryption_on_and_off_loses_no_packet() {
    use Encryption::{Off, Preferred, Required};
    for (seed, ways) in (0..).zip([
        [Preferred, Required, Preferred, Off],
        [Required, Off, Required, Off],
        [Preferred, Off, Preferred, Off],
    ]) {
        let mut cluster = Cluster::new(3, "old", Off, seed);
        cluster.faults = HEAVY_FAULTS;
        cluster.traffic = Some(TENTH / 5);
        for encryption in ways {
            // The nodes receive the new setting one after another.
            for node in 0..3 {
                let pause = TENTH * cluster.below(20) as u32;
                cluster.run(pause);
                cluster.set_encryption(node, encryption);
            }
            let is_there = |cluster: &Cluster| match encryption {
                Off => cluster.is_plain(),
                Preferred => cluster.is_sealed() && cluster.pairs().all(|(_, it)| !it.unwrap().refuses_plain),
                Required => cluster.is_sealed() && cluster.pairs().all(|(_, it)| it.unwrap().refuses_plain),
            };
            cluster.run_until(&format!("{encryption:?}"), 300 * SECOND, is_there);
            cluster.run(20 * SECOND);
            assert!(is_there(&cluster), "it stays {encryption:?}");
        }
        assert_eq!(cluster.refused, [""; 0], "{ways:?}");
    }
}

#[test]
fn restarted_peer_gets_new_keys() {
    let mut cluster = Cluster::new(2, "old", Encryption::Required, 1);
    cluster.traffic = Some(TENTH);
    cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
    for node in [0, 1, 0] {
        cluster.run(2 * SECOND);
        cluster.restart(node, "old");
        let has_both = |cluster: &Cluster| {
            let protection = |one: usize, other| cluster.nodes[one].engine.protection(&id(other));
            let spis = |it: Protection| it.send.map(|it| (it.keys.send.spi, it.keys.receive.spi));
            let (one, other) = (spis(protection(0, 1)), spis(protection(1, 0)));
            one.is_some() && one == other.map(|(send, receive)| (receive, send))
        };
        cluster.run_until("both have the same keys again", SECOND, has_both);
    }
}

/// Agents that are started together become ready at different times.
#[test]
fn handshake_completes_as_soon_as_the_last_peer_starts() {
    for last in [0, 1] {
        let mut cluster = Cluster::new(2, "old", Encryption::Required, 1);
        cluster.faults = TOTAL_LOSS;
        // After 2 s, the backoff has pushed the other node's next retransmission far into the future.
        cluster.run(2 * SECOND);
        cluster.faults = NO_FAULTS;
        cluster.restart(last, "old");
        cluster.run_until("all pairs encrypt", SECOND / 2, Cluster::is_sealed);
    }
}

/// The data path may confirm a revision only after a new engine has taken over, so revisions must be unique across restarts.
#[test]
fn revisions_increase_across_restarts() {
    let mut cluster = Cluster::new(2, "old", Encryption::Required, 1);
    let mut last = 0;
    for _ in 0..3 {
        cluster.run_until("all pairs encrypt", 5 * SECOND, Cluster::is_sealed);
        cluster.run(5 * SECOND);
        let before = cluster.nodes[0].engine.protection(&id(1)).revision;
        assert!(before > last);
        cluster.restart(0, "old");
        last = cluster.nodes[0].engine.protection(&id(1)).revision;
        assert!(last > before);
    }
}

/// During a password rotation, a node must reach peers that are at the same step, one step behind, or one step ahead.
#[test]
fn adjacent_rotation_steps_are_compatible() {
    let files = ["old", "old\nnew", "new\nold", "new"];
    for (step, own) in files.iter().enumerate() {
        for other in files.iter().take(step + 2).skip(step.saturating_sub(1)) {
            let mut cluster = Cluster::new(2, own, Encryption::Preferred, 1);
            cluster.restart(1, other);
            cluster.run_until(&format!("{own:?} and {other:?}"), 5 * SECOND, Cluster::is_sealed);
            assert_agreed(&cluster);
        }
    }
}

/// Returns true if every key in use comes from the first line of the password file.
fn all_use_the_first(cluster: &Cluster) -> bool {
    let mut reports = cluster.nodes.iter().flat_map(|node| node.engine.report());
    reports.all(|report| report.password_line == Some(1))
}

/// Installs a password file on one node after another, as an operator would. The random delay per node is less than `tenths`
/// tenths of a second.
fn copy_to_all(cluster: &mut Cluster, file: &str, tenths: u64) {
    for node in [2, 0, 1] {
        let pause = TENTH * cluster.below(tenths) as u32;
        cluster.run(pause);
        let now = cluster.now;
        cluster.nodes[node].engine.set_passwords(passwords(file), now);
    }
}

#[test]
fn password_rotation_loses_no_packet() {
    let mut cluster = Cluster::new(3, "old", Encryption::Required, 7);
    cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
    cluster.faults = HEAVY_FAULTS;
    cluster.traffic = Some(TENTH / 5);
    for file in ["old\nnew", "new\nold", "new"] {
        copy_to_all(&mut cluster, file, 50);
        cluster.run_until(file, 120 * SECOND, all_use_the_first);
        cluster.run(30 * SECOND);
    }
    assert!(cluster.is_sealed());
    assert_agreed(&cluster);
    assert_eq!(cluster.refused, [""; 0]);
}

/// An operator starts the next rotation step as soon as the password test allows it.
#[test]
fn fast_password_rotation_loses_no_packet() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(3, "old", Encryption::Required, seed);
        cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
        cluster.run(2 * SECOND);
        cluster.traffic = Some(TENTH / 10);
        for file in ["old\nnew", "new\nold", "new"] {
            copy_to_all(&mut cluster, file, 4);
        }
        cluster.run(30 * SECOND);
        assert!(cluster.is_sealed() && all_use_the_first(&cluster), "{}", cluster.describe());
        assert_agreed(&cluster);
        assert_eq!(cluster.refused, [""; 0], "seed {seed}");
    }
}

#[test]
fn password_lines_can_be_swapped_during_a_handshake() {
    for pause in 0..20 {
        let mut cluster = Cluster::new(2, "old\nnew", Encryption::Required, 1);
        cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
        cluster.run(30 * SECOND);
        for node in [0, 1] {
            let now = cluster.now;
            cluster.nodes[node].engine.set_passwords(passwords("new\nold"), now);
            cluster.run(SECOND / 1000 * pause);
        }
        cluster.run_until(&format!("after {pause} ms"), 30 * SECOND, all_use_the_first);
    }
}

#[test]
fn removing_a_password_discards_its_keys() {
    let mut cluster = Cluster::new(2, "old", Encryption::Required, 1);
    cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
    let now = cluster.now;
    cluster.nodes[0].engine.set_passwords(passwords("new"), now);
    cluster.run(10 * SECOND);
    assert_eq!(cluster.nodes[0].engine.protection(&id(1)).send, None);
    let report = cluster.nodes[0].engine.report().next().unwrap();
    assert_eq!((report.failure, report.keys), (Some(Failure::WrongPassword), None));
}

/// If a node kept encrypting with keys that the peer has lost, the peer could not read its packets.
#[test]
fn keys_that_a_peer_has_lost_are_forgotten() {
    for is_restarted in [false, true] {
        let mut cluster = Cluster::new(2, "old", Encryption::Preferred, 1);
        cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
        cluster.run(20 * SECOND);
        if is_restarted {
            cluster.restart(0, "new");
        } else {
            let now = cluster.now;
            cluster.nodes[0].engine.set_passwords(passwords("new"), now);
        }
        let is_plain = |cluster: &Cluster| {
            let protection = cluster.nodes[1].engine.protection(&id(0));
            protection.send.is_none() && protection.accept.is_none()
        };
        cluster.run_until("the other node sends unencrypted packets", 20 * SECOND, is_plain);
        cluster.run(10 * SECOND);
        assert!(is_plain(&cluster));
        let report = cluster.nodes[1].engine.report().next().unwrap();
        assert_eq!(report.failure, Some(Failure::WrongPassword));
    }
}

/// The peer's kernel keeps encrypting while its agent is down, so the keys must stay.
#[test]
fn a_peer_that_dies_while_it_tests_its_passwords_keeps_its_keys() {
    let mut cluster = Cluster::new(2, "old", Encryption::Required, 1);
    cluster.restart(0, "old\nnew");
    cluster.run_until("all pairs encrypt", 2 * SECOND, Cluster::is_sealed);
    cluster.run(20 * SECOND);
    let before = cluster.nodes[1].engine.protection(&id(0));
    cluster.nodes[0].engine.test_passwords();
    let has_refused = |cluster: &Cluster| cluster.nodes[1].engine.counters().wrong_passwords > 0;
    cluster.run_until("a wrong password", 5 * SECOND, has_refused);
    cluster.faults = TOTAL_LOSS;
    cluster.run(60 * SECOND);
    assert_eq!(cluster.nodes[1].engine.protection(&id(0)), before);
}

#[test]
fn password_test_reports_which_passwords_each_peer_accepts() {
    let mut cluster = Cluster::new(4, "old\nnew", Encryption::Preferred, 1);
    cluster.restart(1, "new\nold");
    cluster.restart(2, "old");
    cluster.run_until("all pairs encrypt", 5 * SECOND, Cluster::is_sealed);
    let keys = |cluster: &Cluster| [1, 2, 3].map(|peer| cluster.nodes[0].engine.protection(&id(peer)));
    let before = keys(&cluster);
    cluster.nodes[0].engine.test_passwords();
    cluster.run_until("the password test has finished", 5 * SECOND, |cluster| {
        cluster.nodes[0].engine.password_test().is_some()
    });
    let found = cluster.nodes[0].engine.password_test().unwrap();
    let accepts: Vec<_> = found.into_iter().map(|report| (report.accepts, report.failure)).collect();
    let [one, two, none] = [Some(1), Some(2), None];
    assert_eq!(accepts, [(vec![two, one], None), (vec![one, none], None), (vec![one, two], None)]);
    assert_eq!(keys(&cluster), before, "the keys in use must not change");
}
