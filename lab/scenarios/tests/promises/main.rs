//! Tartan's promises, checked with packets while features and faults are combined.
//!
//! A seed decides a configuration and a sequence of steps ([`plan`]). A lab plays them ([`play`]), and after each step:
//!
//! 1. denied clients reach the server at none of its addresses, by unicast, broadcast or multicast, nor through a Service or
//!    through the flows of a deleted pod whose address they have got;
//! 2. where encryption is required, no payload is readable on the underlay, not even of a node's calls to a Service, and no forged
//!    packet from there reaches a pod;
//! 3. every policy that `apply --wait` has confirmed is in force on each node that it did not name;
//! 4. if pods that policies allow cannot connect, `status` and `explain` on the client's node say so ([`reports`]);
//! 5. if all pods connect and no fault is active, no node is unhealthy;
//! 6. a change for which `plan --check` exits with 0 cuts no pods off;
//! 7. a rule by DNS name allows only the addresses that its pod has looked up by that name ([`names`]).
//!
//! `TARTAN_SEED=N` replays one seed. `TARTAN_PROMISE_SEEDS=N` plays the seeds below N. `TARTAN_PROMISE_PROGRAMS=FOLDER` tests the
//! programs of another build.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod confirmation;
mod encryption;
mod exhaustion;
mod isolation;
mod names;
mod packets;
mod plan;
mod play;
mod reports;
mod services;

use std::sync::Mutex;
use std::time::Duration;
use std::{env, fs, thread};

use serde_json::Value;
use tartan_scenarios::{Lab, Run, lock};

use crate::plan::Plan;

/// The seeds of CI. Together they have every preset and store, a NAT router and racks, and each check fails without what it guards.
const SEEDS: [u64; 11] = [0, 1, 3, 7, 8, 9, 10, 12, 38, 42, 51];
/// How many labs run at once. They wait most of their time.
const LABS: usize = 5;
/// How long to wait for something that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn promises_hold_whatever_happens() {
    let number = |name: &str| env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let seeds: Vec<u64> = match (number("TARTAN_SEED"), number("TARTAN_PROMISE_SEEDS")) {
        (Some(seed), _) => vec![seed],
        (None, Some(count)) => (0..count).collect(),
        (None, None) => SEEDS.into(),
    };
    let _lock = lock();
    let (waiting, failures) = (Mutex::new(seeds.into_iter()), Mutex::new(Vec::new()));
    let next = || waiting.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..LABS {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let failure = failure_of(seed);
                    failures.lock().unwrap().extend(failure);
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Plays a seed. Returns what went wrong, with all that is needed to repeat it.
fn failure_of(seed: u64) -> Option<String> {
    let plan = Plan::new(seed);
    // A thread of its own, as a full disk changes the mounts of the thread.
    let played = thread::scope(|scope| scope.spawn(|| play::violations(&plan)).join());
    let violations = played.unwrap_or_else(|_| vec!["the lab could not go on; see its message above".into()]);
    println!("seed {seed}: {} violations with {:?}", violations.len(), plan.setup);
    violations.iter().take(1).for_each(|first| println!("  {first}"));
    (!violations.is_empty()).then(|| format!("{plan}violations:\n  {}\n", violations.join("\n  ")))
}

/// Runs `tartan apply --wait` on a node.
fn apply(lab: &Lab, node: &str, objects: &str) -> Run {
    with_file(lab, node, &["apply", "--wait"], objects)
}

/// Runs a verb on a node with a file of objects.
fn with_file(lab: &Lab, node: &str, verb: &[&str], objects: &str) -> Run {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), objects).unwrap();
    lab.verb(node, &[verb, &["-f", file.path().to_str().unwrap()]].concat())
}

/// The ClusterNetwork of a lab with one key changed; None if the node cannot read it.
fn network_with(lab: &Lab, key: &str, value: Value) -> Option<String> {
    let run = lab.verb("n1", &["get", "clusternetwork", "default", "-o", "json"]);
    let mut network = (run.code == 0).then(|| run.json()[0].clone())?;
    network["spec"][key] = value;
    Some(network.to_string())
}

/// Runs `tartan lab` with these words, which must succeed.
#[track_caller]
fn on_lab(lab: &Lab, words: &str) {
    lab.lab(&words.split(' ').collect::<Vec<_>>()).ok();
}

/// Brings up a lab with these options.
#[track_caller]
fn up(options: &str) -> Lab {
    Lab::up("t-promise", &options.split(' ').collect::<Vec<_>>())
}
