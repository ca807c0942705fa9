//! Checks Tartan's guarantees with real packets, under random combinations of features and faults.
//!
//! A seed determines a configuration and a sequence of steps ([`plan`]). A lab runs the steps ([`play`]), and these properties
//! must hold after each step:
//!
//! 1. denied clients cannot reach any of the server's addresses by unicast, broadcast or multicast, through a Service, or
//!    through the flows of a deleted pod whose address they now have;
//! 2. if encryption is required, no payload is readable on the underlay, including a node's own traffic to a Service, and no
//!    forged packet from the underlay reaches a pod;
//! 3. every policy that `apply --wait` has confirmed is enforced on every node;
//! 4. if pods cannot connect although policies allow it, `status` and `explain` on the client's node report that ([`reports`]);
//! 5. if all pods connect and no fault is active, no node is unhealthy;
//! 6. a change for which `plan --check` exits with 0 disconnects no pods;
//! 7. a rule by DNS name allows only the addresses that its pod has looked up by that name ([`names`]).
//!
//! `TARTAN_SEED=N` replays one seed. `TARTAN_PROMISE_SEEDS=N` runs the seeds below N. `TARTAN_PROMISE_PROGRAMS=FOLDER` tests
//! the programs of another build.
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

/// The seeds that CI runs. Together they cover every preset and store, a NAT router and racks, and they make each check fail if
/// the feature that it protects is removed.
const SEEDS: [u64; 11] = [0, 1, 3, 7, 8, 9, 10, 12, 38, 42, 51];
/// Number of labs that run concurrently. They spend most of their time waiting.
const LABS: usize = 5;
/// How long to wait for something that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn guarantees_hold_under_random_changes_and_faults() {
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

/// Runs one seed. On failure, returns the violations together with the plan that reproduces them.
fn failure_of(seed: u64) -> Option<String> {
    let plan = Plan::new(seed);
    // Use a separate thread, because simulating a full disk changes the thread's mounts.
    let played = thread::scope(|scope| scope.spawn(|| play::violations(&plan)).join());
    let violations = played.unwrap_or_else(|_| vec!["the run panicked; see its message above".into()]);
    println!("seed {seed}: {} violations with {:?}", violations.len(), plan.setup);
    violations.iter().take(1).for_each(|first| println!("  {first}"));
    (!violations.is_empty()).then(|| format!("{plan}violations:\n  {}\n", violations.join("\n  ")))
}

/// Runs `tartan apply --wait` on a node.
fn apply(lab: &Lab, node: &str, objects: &str) -> Run {
    with_file(lab, node, &["apply", "--wait"], objects)
}

/// Runs a `tartan` subcommand on a node, passing `objects` as a file with `-f`.
fn with_file(lab: &Lab, node: &str, verb: &[&str], objects: &str) -> Run {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), objects).unwrap();
    lab.verb(node, &[verb, &["-f", file.path().to_str().unwrap()]].concat())
}

/// Returns the lab's ClusterNetwork as JSON, with one `spec` field changed. Returns `None` if `n1` cannot read it.
fn network_with(lab: &Lab, key: &str, value: Value) -> Option<String> {
    let run = lab.verb("n1", &["get", "clusternetwork", "default", "-o", "json"]);
    let mut network = (run.code == 0).then(|| run.json()[0].clone())?;
    network["spec"][key] = value;
    Some(network.to_string())
}

/// Runs `tartan lab` with space-separated arguments, and asserts that it succeeds.
#[track_caller]
fn on_lab(lab: &Lab, words: &str) {
    lab.lab(&words.split(' ').collect::<Vec<_>>()).ok();
}

/// Starts a lab with space-separated options.
#[track_caller]
fn up(options: &str) -> Lab {
    Lab::up("t-promise", &options.split(' ').collect::<Vec<_>>())
}
