//! Tests the identity of nodes that are cloned from another machine's disk, or are rebooted.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tartan_scenarios::{Lab, run_command, wait_until};

use crate::WAIT_TIMEOUT;

/// Returns the name and ID of each node, as listed by `node`.
fn ids(lab: &Lab, node: &str) -> Vec<(String, String)> {
    let nodes = lab.ask(node, &["nodes"]);
    let text = |row: &Value, key: &str| row[key].as_str().expect("text").to_owned();
    nodes.as_array().expect("a list").iter().map(|row| (text(row, "name"), text(row, "id"))).collect()
}

/// Writes this machine's product ID into a copied state directory. This simulates hypervisors whose clones keep the original's
/// product ID.
fn keep_product(lab: &Lab, node: &str, own: &Value) {
    let file = lab.file(node, "state/machine.json");
    let mut copied: Value = serde_json::from_slice(&std::fs::read(&file).expect("an id")).expect("JSON");
    copied["machine"]["product"] = own["machine"]["product"].clone();
    std::fs::write(&file, copied.to_string()).expect("to write");
}

fn assert_clones_become_separate_nodes(store: &[&str]) {
    let lab = Lab::up("t-clone", &[&["--nodes", "3", "--pods", "0"], store].concat());
    lab.lab(&["pod", "add", "w1", "--node", "n1"]).ok();
    let original = lab.ask("n1", &["status"])["id"].clone();
    for node in ["n2", "n3"] {
        lab.verb(node, &["node", "leave"]).ok();
        let pid = lab.file(node, "tartand.pid");
        wait_until("the agent has ended", WAIT_TIMEOUT, || {
            std::fs::read_to_string(&pid)
                .map_or(true, |pid| !std::path::Path::new("/proc").join(pid.trim()).exists())
        });
        let own = std::fs::read(lab.file(node, "state/machine.json")).expect("an id");
        std::fs::remove_dir_all(lab.file(node, "state")).expect("a state folder");
        let mut copy = Command::new("cp");
        run_command(copy.arg("-a").args([lab.file("n1", "state"), lab.file(node, "state")])).ok();
        // n2 is detected as a clone by its different product ID. n3 is detected because the original node is still running.
        if node == "n3" {
            keep_product(&lab, node, &serde_json::from_slice(&own).expect("JSON"));
        }
    }
    for node in ["n2", "n3"] {
        lab.start_healthy(node);
        lab.lab(&["pod", "add", &format!("w{}", &node[1..]), "--node", node]).ok();
    }
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "{:?}", ids(&lab, "n1"));
    lab.assert_full(3, &[]);
    let nodes = ids(&lab, "n1");
    let all: std::collections::BTreeSet<&String> = nodes.iter().map(|(_, id)| id).collect();
    assert_eq!((nodes.len(), all.len()), (3, 3), "{nodes:?}");
    assert_eq!(lab.ask("n1", &["status"])["id"], original);
    let log = std::fs::read_to_string(lab.file("n2", "tartand.log")).expect("a log");
    assert!(log.contains("runs on another machine") && log.contains("this machine is node"), "{log}");
}

#[test]
fn clones_become_separate_nodes_on_sqlite() {
    assert_clones_become_separate_nodes(&[]);
}

#[test]
fn clones_become_separate_nodes_on_etcd() {
    assert_clones_become_separate_nodes(&["--store", "etcd"]);
}

#[test]
fn a_reboot_ends_pods_and_frees_their_addresses() {
    let lab = Lab::up(
        "t-reboot",
        &["--nodes", "2", "--pods", "0", "--set", "pools=[{cidr: 10.9.0.0/24, blockSize: 29}]"],
    );
    lab.lab(&["pod", "add", "other", "--node", "n2"]).ok();
    let id = lab.ask("n1", &["status"])["id"].clone();
    for boot in 0..3 {
        // Add as many pods as fit in one block.
        for pod in 0..4 {
            lab.lab(&["pod", "add", &format!("p{pod}"), "--node", "n1"]).ok();
        }
        lab.assert_full(5, &[]);
        lab.lab(&["node", "reboot", "n1"]).ok();
        assert_eq!(lab.ask("n1", &["endpoints"]), Value::Array(Vec::new()), "after boot {boot}");
        assert_eq!(lab.ask("n1", &["status"])["id"], id);
    }
    assert_eq!(lab.blocks("n1", "n1").len(), 1, "n1 must not need a second block");
    assert!(lab.full_within(Duration::from_secs(5)).is_some());
}
