//! Tests realistic hosts: cloned, rebooted, with several uplinks, or with other programs that configure their network.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod conventions;
mod exposure;
mod firewall;
mod forwarding;
mod identity;
mod kernel_features;
mod leftovers;
mod logs;
mod neighbors;
mod passing;
mod routes;
mod saved_ruleset;
mod uplink;
mod vpn;

use std::time::Duration;

use serde_json::Value;
use tartan_scenarios::{Lab, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const OUTSIDE: &str = "192.0.2.2";

/// Runs a shell command on a node, and panics if it fails.
#[track_caller]
fn sh(lab: &Lab, node: &str, command: &str) -> String {
    lab.on_node(node, &["sh", "-ec", command])
}

/// Returns a node's uplink and its addresses, for example `eth0 172.30.0.1/16`.
fn uplink(lab: &Lab, node: &str) -> String {
    let uplink = lab.status(node)["uplink"].clone();
    let addresses = uplink["addresses"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let words = uplink["interface"].as_str().into_iter().chain(addresses);
    words.collect::<Vec<_>>().join(" ")
}

/// Returns the messages of a node's conditions with this code, one per line.
fn told(lab: &Lab, node: &str, code: &str) -> String {
    // The condition may make the node unhealthy, so do not require `status` to succeed.
    let conditions = lab.status(node)["conditions"].clone();
    let conditions =
        conditions.as_array().expect("a list").iter().filter(|condition| condition["code"] == code);
    conditions.map(|condition| condition["message"].as_str().expect("text").to_owned() + "\n").collect()
}

/// Removes a key from an agent's configuration file. The agent must be stopped.
fn unset(lab: &Lab, node: &str, key: &str) {
    let file = lab.file(node, "tartand.toml");
    let text = std::fs::read_to_string(&file).expect("a configuration");
    let others = text.lines().filter(|line| !line.starts_with(&format!("{key} ")));
    std::fs::write(&file, others.map(|line| format!("{line}\n")).collect::<String>()).expect("to write");
}

#[track_caller]
fn assert_reached(lab: &Lab, pod: &str, address: &str) {
    let reaches = || lab.lab(&["exec", pod, "--", "ping", "-n", "-q", "-c1", "-W1", address]).code == 0;
    wait_until(&format!("{pod} reaches {address}"), WAIT_TIMEOUT, reaches);
}
