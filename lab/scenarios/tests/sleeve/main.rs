//! Tests of path failover, the sleeve (Tartan's userspace tunnel) and encryption, with real kernels and agents.
//!
//! A query makes an agent's next probes full-sized, which can hide a slow failover. So tests query no agent between a fault and the
//! moment at which packets show the new path. `lab status`, `lab fault clear` and looking up an address query all agents.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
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

/// Maximum time to wait for a change whose duration the test does not measure.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time that a transfer may stall when the MTU shrinks.
const MAX_TRANSFER_STALL: Duration = Duration::from_secs(4);
/// Time without queries to the agents before a test starts to drop large packets. A query triggers full-sized probes, which
/// would find the fault early.
const QUIET: Duration = Duration::from_secs(3);
/// Interval between the packets of a probe stream.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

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

/// Returns the row for the peer `of` in the output of `tartan peers` on `node`.
fn peer(lab: &Lab, node: &str, of: &str) -> Value {
    let peers = lab.ask(node, &["peers"]);
    peers.as_array().unwrap().iter().find(|row| row["node"] == of).expect("the peer").clone()
}

/// Sets a field in the spec of the default network.
fn set(lab: &Lab, key: &str, value: Value) {
    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].clone();
    network["spec"][key] = value;
    lab.apply("default", &network["spec"].to_string()).ok();
}

/// Waits until both nodes report that they reach each other over `path`.
#[track_caller]
fn wait_for_path(lab: &Lab, [one, other]: [&str; 2], path: &str) {
    wait_until(&format!("{one} and {other} use the path {path}"), WAIT_TIMEOUT, || {
        [peer(lab, one, other), peer(lab, other, one)].iter().all(|peer| peer["path"] == path)
    });
}

/// Waits until all pods reach each other again, and then until two nodes report this path.
#[track_caller]
fn wait_for_failover(lab: &Lab, nodes: [&str; 2], path: &str) {
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "{nodes:?} do not fail over to the path {path}");
    wait_for_path(lab, nodes, path);
}

/// Waits until each of the nodes encrypts its traffic to all its peers.
#[track_caller]
fn wait_for_encryption(lab: &Lab, nodes: &[&str]) {
    wait_until("all packets between nodes are encrypted", WAIT_TIMEOUT, || {
        nodes.iter().all(|node| {
            let peers = lab.ask(node, &["peers"]);
            peers.as_array().unwrap().iter().all(|peer| peer["sealed"] == true)
        })
    });
}

/// Starts a stream of UDP datagrams from pod `from` to pod `to`, which answers each datagram.
fn probe(lab: &Lab, from: &str, to: &str) -> Probe {
    Probe::start(
        &lab.netns(&format!("default_{from}")),
        lab.addresses(&format!("default/{to}"))[0],
        PROBE_INTERVAL,
    )
}

/// Writes a node's password file, and configures the node's agent to use it.
fn set_password_file(lab: &Lab, node: &str, text: &str) {
    let file = lab.file(node, "password");
    std::fs::write(&file, text).unwrap();
    lab.configure(node, &format!("password_file = {file:?}"));
}
