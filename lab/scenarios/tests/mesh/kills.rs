//! Tests that kill agents while pods are added and removed.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_scenarios::{Lab, Probes, SeededRng, Wire};

use crate::mesh;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// Default number of agent kills, and the environment variable with which `cargo xtask soak` increases it.
const KILLS: usize = 20;
const MORE_KILLS: &str = "TARTAN_MESH_KILLS";
/// Maximum number of pods in addition to the probed pods.
const MAX_EXTRA_PODS: usize = 6;
/// Maximum delay between the start of adding a pod and the kill of the agent, in microseconds.
const MAX_KILL_DELAY_MICROS: u64 = 50_000;
/// Interval between probe packets.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// A pool with only five pods per block, so that blocks are claimed and released frequently.
const POOLS: &str = "pools=[{cidr: 10.32.0.0/17, blockSize: 29}]";

#[test]
fn no_address_is_assigned_twice_when_agents_are_killed() {
    // Encryption is off, because the sleeve (the userspace tunnel) stops when its agent is killed.
    let lab = mesh(3, &["--pods", "1", "--set", "encryption=off", "--set", POOLS]);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
    let streams = Probes::between_all(&lab, &["p1", "p2", "p3"], PROBE_INTERVAL);
    let kills = std::env::var(MORE_KILLS).map_or(KILLS, |number| number.parse().unwrap());
    kill_agents(&lab, kills);
    streams.assert_none_lost(10);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
}

#[test]
fn traffic_stays_encrypted_when_agents_are_killed() {
    let lab = mesh(3, &["--pods", "1", "--set", "encryption=required", "--set", POOLS]);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
    let wire = Wire::listen(&lab, 3);
    kill_agents(&lab, KILLS / 2);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    let heard = wire.end();
    assert!(heard.frames > 1000 && heard.secrets == 0, "{heard:?}");
}

/// Kills the agents in turn, each while a pod is being added on its node.
fn kill_agents(lab: &Lab, kills: usize) {
    let (mut chance, mut guests) = (SeededRng::new(1), Vec::new());
    for kill in 0..kills {
        let (node, guest) = (NODES[kill % NODES.len()], format!("guest{kill}"));
        let is_added = thread::scope(|scope| {
            let add = scope.spawn(|| lab.lab(&["pod", "add", &guest, "--node", node]).code == 0);
            thread::sleep(Duration::from_micros(chance.below(MAX_KILL_DELAY_MICROS)));
            lab.end_agent(node, Signal::SIGKILL);
            lab.start_agent(node);
            add.join().unwrap()
        });
        guests.extend(is_added.then_some(guest));
        lab.wait_until_healthy(&[node]);
        // A pod that is added after the restart may get an address that the killed agent was about to assign.
        let next = format!("next{kill}");
        lab.lab(&["pod", "add", &next, "--node", node]).ok();
        guests.push(next);
        assert_all_differ(lab);
        while guests.len() > MAX_EXTRA_PODS {
            lab.lab(&["pod", "rm", &guests.remove(0)]).ok();
        }
    }
}

/// Asserts that no two pods have the same address.
#[track_caller]
fn assert_all_differ(lab: &Lab) {
    let status = lab.lab(&["status", "-o", "json"]).ok().json();
    let mut known = BTreeSet::new();
    for pod in status["pods"].as_array().unwrap() {
        for address in pod["addresses"].as_array().unwrap() {
            assert!(known.insert(address.to_string()), "{address} was assigned twice: {status}");
        }
    }
}
