//! Tests of a node that returns after `mesh forget` removed it. No packets are lost, and duplicate pod addresses are reported.

use std::fs;
use std::time::Duration;

use tartan_scenarios::{Lab, Place, Probes, Wire, wait_until};

use crate::mesh;

/// Timeout for all waits. It is long because a node that has just answered a recount of address blocks starts no recount itself
/// for 30 s, and the machine may be busy.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between probe packets.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// A pod port that nothing else uses.
const PORT: u16 = 9000;
/// A pool of four blocks with five pods each. Only one block is free, so n1 soon needs the block of n3.
const POOLS: &str = "pools=[{cidr: 10.32.0.0/27, blockSize: 29}]";

/// Faults that make n3 unreachable while it is forgotten: either its agent is killed, or it is partitioned from the other
/// nodes.
const AGENT_KILLED: &[&str] = &["kill n3"];
const PARTITIONED: &[&str] = &["partition n1 n3", "partition n2 n3"];

fn start(more: &[&str]) -> Lab {
    let lab = mesh(3, &[&["--pods", "1", "--set", POOLS], more].concat());
    lab.lab(&["pod", "add", "calm", "--node", "n3"]).ok();
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
    lab
}

#[test]
#[ignore = "takes 30 s, and CI runs a similar test: cargo xtask soak"]
fn no_path_is_cut_when_a_dead_node_comes_back() {
    forget_and_rejoin(&start(&[]), AGENT_KILLED);
}

#[test]
fn no_path_is_cut_when_a_partitioned_node_comes_back() {
    forget_and_rejoin(&start(&[]), PARTITIONED);
}

#[test]
fn traffic_stays_encrypted_when_a_killed_node_rejoins() {
    forget_and_rejoin_encrypted(AGENT_KILLED);
}

#[test]
#[ignore = "takes 30 s, and CI runs a similar test: cargo xtask soak"]
fn traffic_stays_encrypted_when_a_partitioned_node_rejoins() {
    forget_and_rejoin_encrypted(PARTITIONED);
}

#[test]
fn forgetting_a_reachable_node_needs_force_and_loses_no_packets() {
    let lab = start(&[]);
    let refused = lab.verb("n1", &["mesh", "forget", "n3"]);
    assert!(refused.code != 0 && refused.stderr.contains("--force"), "{refused:?}");
    let streams = Probes::between_all(&lab, &["p1", "p2", "p3"], PROBE_INTERVAL);
    lab.verb("n1", &["mesh", "forget", "n3", "--force"]).ok();
    wait_until("n3 is a member again", WAIT_TIMEOUT, || {
        let mesh = lab.ask("n1", &["mesh", "status"]);
        let members = mesh["members"].as_array().unwrap();
        members.iter().any(|member| member["node"] == "n3" && member["state"] == "alive")
    });
    wait_until("n3 has addresses again", WAIT_TIMEOUT, || {
        lab.lab(&["pod", "add", "new", "--node", "n3"]).code == 0
    });
    streams.assert_none_lost(10);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
}

fn forget_and_rejoin_encrypted(absence: &[&str]) {
    let lab = start(&["--set", "encryption=required"]);
    let wire = Wire::listen(&lab, 3);
    forget_and_rejoin(&lab, absence);
    let heard = wire.end();
    assert!(heard.frames > 1000 && heard.secrets == 0, "{heard:?}");
}

/// Forgets n3 while the faults in `absence` are active, reuses the address of one of its pods, and lets n3 return. No traffic
/// may be lost, and both nodes must report the duplicate address.
fn forget_and_rejoin(lab: &Lab, absence: &[&str]) {
    let change = |verb: &str| {
        for fault in absence {
            let words: Vec<&str> = fault.split(' ').collect();
            lab.lab(&[&["fault", verb], words.as_slice()].concat()).ok();
        }
    };
    let others = Probes::between_all(lab, &["p1", "p2"], PROBE_INTERVAL);
    change("add");
    // Retry, because `mesh forget` refuses a node that answered recently.
    wait_until("n3 is forgotten", WAIT_TIMEOUT, || lab.verb("n1", &["mesh", "forget", "n3"]).code == 0);
    let [taken, calm] = ["p3", "calm"].map(|pod| Place::pod(lab, pod));
    let mut added: Vec<String> = Vec::new();
    wait_until("a pod on n1 has an address of n3", WAIT_TIMEOUT, || {
        let pod = format!("new{}", added.len());
        let add = lab.lab(&["pod", "add", &pod, "--node", "n1", "-o", "json"]);
        if add.code != 0 {
            return false;
        }
        added.push(pod);
        add.json()["addresses"][0] == taken.address.to_string()
    });
    change("rm");

    let far = ["p1", "p2"].map(|pod| Place::pod(lab, pod));
    wait_until("n3 is reachable again", WAIT_TIMEOUT, || {
        far.iter().all(|far| far.reaches(&calm, PORT) && calm.reaches(far, PORT))
    });
    let streams = Probes::between_all(lab, &["p1", "p2", "calm"], PROBE_INTERVAL);
    let new = format!("default/{} on n1", added.last().unwrap());
    for node in ["n1", "n3"] {
        wait_until(&format!("{node} reports both pods"), WAIT_TIMEOUT, || {
            let conflict = conflict(lab, node);
            conflict.contains("default/p3 on n3") && conflict.contains(&new)
        });
        let log = fs::read_to_string(lab.file(node, "tartand.log")).unwrap();
        assert!(log.lines().any(|line| line.contains("default/p3 on n3") && line.contains(&new)), "{log}");
    }
    for pod in &added {
        lab.lab(&["pod", "rm", pod]).ok();
    }
    // n3 can get a free block only after these pods are removed.
    wait_until("all nodes are healthy", WAIT_TIMEOUT, || {
        ["n1", "n2", "n3"].iter().all(|node| lab.verb(node, &["status"]).code == 0)
    });
    // An address conflict does not affect health, and n3 may learn later that it is resolved.
    wait_until("no node reports a conflict", WAIT_TIMEOUT, || {
        ["n1", "n3"].iter().all(|node| conflict(lab, node).is_empty())
    });
    streams.assert_none_lost(10);
    others.assert_none_lost(10);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
}

/// Returns the node's message about a duplicate pod address, or an empty string if there is none.
fn conflict(lab: &Lab, node: &str) -> String {
    let status = lab.status(node);
    let conditions = status["conditions"].as_array().unwrap();
    let found = conditions.iter().find(|condition| condition["code"] == "AddressInUseTwice");
    found.and_then(|condition| condition["message"].as_str()).unwrap_or_default().into()
}
