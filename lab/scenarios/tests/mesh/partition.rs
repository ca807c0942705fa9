//! Tests of a partitioned mesh: both sides keep working, and converge as soon as the partition ends.

use std::collections::BTreeSet;
use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_scenarios::{Lab, Wire, figures, wait_until};

use crate::mesh;

const NODES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
/// Number of nodes on the smaller side of the partition.
const MINORITY_SIZE: usize = 2;
const PARTITION_DURATION: Duration = Duration::from_secs(60);
/// Number of pods that each node adds during the partition.
const ROUNDS: u32 = 6;
/// Maximum time from the end of the partition until all nodes have the same state.
const MAX_CONVERGENCE_TIME: Duration = Duration::from_secs(5);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// A pool with five pods per block, so that every node needs a second block during the partition.
const POOLS: &str = "pools=[{cidr: 10.32.0.0/17, blockSize: 29}]";

#[test]
fn both_sides_start_pods_and_agree_in_time() {
    partition_and_heal(&mesh(5, &["--pods", "1", "--set", POOLS]));
}

#[test]
fn traffic_stays_encrypted_during_a_partition() {
    let lab = mesh(5, &["--pods", "1", "--set", POOLS, "--set", "encryption=required"]);
    let wire = Wire::listen(&lab, NODES.len());
    partition_and_heal(&lab);
    let heard = wire.end();
    assert!(heard.frames > 1000 && heard.secrets == 0, "{heard:?}");
}

fn partition_and_heal(lab: &Lab) {
    let (some, others) = NODES.split_at(MINORITY_SIZE);
    let change = |verb: &str| {
        for (one, other) in some.iter().flat_map(|one| others.iter().map(move |other| (one, other))) {
            lab.lab(&["fault", verb, "partition", one, other]).ok();
        }
    };
    change("add");
    let start = Instant::now();
    write(lab, "n1", "red");
    write(lab, "n5", "blue");
    for round in 1..=ROUNDS {
        for node in NODES {
            lab.lab(&["pod", "add", &format!("{node}-{round}"), "--node", node]).ok();
        }
        thread::sleep((PARTITION_DURATION * round / ROUNDS).saturating_sub(start.elapsed()));
    }
    assert_ne!(view(lab, "n1"), view(lab, "n5"), "the two sides must not exchange state");
    change("rm");

    let healed = Instant::now();
    let pods = NODES.len() * (ROUNDS as usize + 1);
    wait_until("all nodes have the same view", WAIT_TIMEOUT, || {
        // Query all nodes in parallel. Querying them in sequence would take as long as the convergence itself.
        let views = thread::scope(|scope| {
            let asked = NODES.map(|node| scope.spawn(move || view(lab, node)));
            asked.map(|view| view.join().unwrap())
        });
        // The list has one MAC address for each pod and one for each node.
        let is_whole = views[0].macs.as_array().map(Vec::len) == Some(NODES.len() + pods);
        is_whole && views.iter().all(|view| *view == views[0])
    });
    figures::promised("two halves of a mesh meet: one view after", healed.elapsed(), MAX_CONVERGENCE_TIME);
    let status = lab.lab(&["status", "-o", "json"]).ok().json();
    let rows = status["pods"].as_array().unwrap();
    let addresses: Vec<&Value> = rows.iter().flat_map(|pod| pod["addresses"].as_array().unwrap()).collect();
    let different: BTreeSet<String> = addresses.iter().map(ToString::to_string).collect();
    assert_eq!((addresses.len(), different.len()), (pods, pods), "{status}");
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
    let is_told = |node: &&str| {
        let status = lab.status(node);
        let conditions = status["conditions"].as_array().unwrap();
        conditions.iter().any(|condition| condition["code"] == "ObjectOverwritten")
    };
    assert!(NODES.iter().any(is_told), "a node must report the overwritten namespace");
}

/// Applies the namespace `shop` with the label `team` through the agent of `node`.
fn write(lab: &Lab, node: &str, team: &str) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("namespace.yaml");
    let metadata = format!("{{name: shop, labels: {{team: {team}}}}}");
    fs::write(&file, format!("{{apiVersion: v1, kind: Namespace, metadata: {metadata}}}")).unwrap();
    lab.verb(node, &["apply", "-f", file.to_str().unwrap()]).ok();
}

/// One node's view of the shared mesh state.
#[derive(Debug, PartialEq)]
struct View {
    /// The name and state of each member.
    members: Vec<(Value, Value)>,
    macs: Value,
    namespace: Value,
}

fn view(lab: &Lab, node: &str) -> View {
    let mesh = lab.ask(node, &["mesh", "status"]);
    let members = mesh["members"].as_array().unwrap().iter();
    View {
        members: members.map(|member| (member["node"].clone(), member["state"].clone())).collect(),
        macs: lab.ask(node, &["macs"]),
        namespace: lab.ask(node, &["get", "namespace", "shop"]),
    }
}
