//! Paths that heal, the sleeve and encryption, on real kernels and agents.
//!
//! A query makes an agent's next probes full-sized, which can hide a slow failover. So tests query no agent between a fault and the
//! moment at which packets show the new path. `lab status`, `lab fault clear` and looking up an address query all agents.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod debian;
mod encryption;
mod flood;
mod node_keys;
mod paths;
mod source;
mod transfer;
mod wireguard;

use std::time::Duration;

use serde_json::Value;
use tartan_scenarios::{Lab, Probe, wait_until};

/// How long a change may take that nothing is measured of.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a transfer may stand when the MTU shrinks.
const GOES_ON: Duration = Duration::from_secs(4);
/// The time without queries before a fault of large packets, so that the probes of earlier queries cannot find the fault.
const QUIET: Duration = Duration::from_secs(3);
/// How often a probe sends.
const BEAT: Duration = Duration::from_millis(10);

fn lab(args: &[&str]) -> Lab {
    Lab::up("t-sleeve", args)
}

fn fault(lab: &Lab, fault: &str) {
    lab.lab(&[&["fault", "add"], fault.split(' ').collect::<Vec<_>>().as_slice()].concat()).ok();
}

/// Removes a fault without querying an agent.
fn remove_fault(lab: &Lab, fault: &str) {
    lab.lab(&[&["fault", "rm"], fault.split(' ').collect::<Vec<_>>().as_slice()].concat()).ok();
}

/// What an agent shows of a peer.
fn peer(lab: &Lab, node: &str, of: &str) -> Value {
    let peers = lab.ask(node, &["peers"]);
    peers.as_array().unwrap().iter().find(|row| row["node"] == of).expect("the peer").clone()
}

/// Changes a key of the network.
fn set(lab: &Lab, key: &str, value: Value) {
    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].clone();
    network["spec"][key] = value;
    lab.apply("default", &network["spec"].to_string()).ok();
}

/// Waits until two nodes both report this path to each other.
#[track_caller]
fn wait_for_path(lab: &Lab, [one, other]: [&str; 2], path: &str) {
    wait_until(&format!("{one} and {other} use the path {path}"), PATIENCE, || {
        [peer(lab, one, other), peer(lab, other, one)].iter().all(|peer| peer["path"] == path)
    });
}

/// Waits until all pods reach each other again, and then until two nodes report this path.
#[track_caller]
fn wait_for_failover(lab: &Lab, nodes: [&str; 2], path: &str) {
    assert!(lab.full_within(PATIENCE).is_some(), "{nodes:?} do not fail over to the path {path}");
    wait_for_path(lab, nodes, path);
}

/// Waits until all of these nodes encrypt what they send to each other.
#[track_caller]
fn wait_for_encryption(lab: &Lab, nodes: &[&str]) {
    wait_until("all packets between nodes are encrypted", PATIENCE, || {
        nodes.iter().all(|node| {
            let peers = lab.ask(node, &["peers"]);
            peers.as_array().unwrap().iter().all(|peer| peer["sealed"] == true)
        })
    });
}

/// Datagrams from one pod to another, which answers each.
fn probe(lab: &Lab, from: &str, to: &str) -> Probe {
    Probe::start(&lab.netns(&format!("default_{from}")), lab.addresses(&format!("default/{to}"))[0], BEAT)
}

/// Writes the password file of a node, and has its agent use it.
fn set_password_file(lab: &Lab, node: &str, text: &str) {
    let file = lab.file(node, "password");
    std::fs::write(&file, text).unwrap();
    lab.configure(node, &format!("password_file = {file:?}"));
}
