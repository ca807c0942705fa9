//! A node that others have forgotten comes back. No packet is lost by that, and two pods with one address are named.

use std::fs;
use std::time::Duration;

use tartan_scenarios::{Lab, Place, Probes, Wire, wait_until};

use crate::mesh;

/// A node that has just answered a recount begins none of its own for 30 s, and the machine may be busy.
const PATIENCE: Duration = Duration::from_secs(90);
/// How often a stream between pods sends.
const BEAT: Duration = Duration::from_millis(10);
/// A port of pods that nobody else has.
const PORT: u16 = 9000;
/// Four blocks of five pods. One of them is free, so that n1 soon gets to that of n3.
const POOLS: &str = "pools=[{cidr: 10.32.0.0/27, blockSize: 29}]";

/// Why n3 does not answer while it is forgotten: its agent is dead, or it runs and reaches nobody.
const DEAD: &[&str] = &["kill n3"];
const ALONE: &[&str] = &["partition n1 n3", "partition n2 n3"];

fn start(more: &[&str]) -> Lab {
    let lab = mesh(3, &[&["--pods", "1", "--set", POOLS], more].concat());
    lab.lab(&["pod", "add", "calm", "--node", "n3"]).ok();
    assert!(lab.full_within(PATIENCE).is_some(), "all pods reach each other");
    lab
}

#[test]
#[ignore = "half a minute, and CI has one of each kind: cargo xtask soak"]
fn no_path_is_cut_when_a_dead_node_comes_back() {
    come_back(&start(&[]), DEAD);
}

#[test]
fn no_path_is_cut_when_a_living_node_comes_back() {
    come_back(&start(&[]), ALONE);
}

#[test]
fn a_forgotten_node_that_was_dead_tells_nobody_else_what_pods_say() {
    come_back_unheard(DEAD);
}

#[test]
#[ignore = "half a minute, and CI has one of each kind: cargo xtask soak"]
fn a_forgotten_node_that_lived_tells_nobody_else_what_pods_say() {
    come_back_unheard(ALONE);
}

#[test]
fn a_node_that_answers_is_forgotten_by_force_only_and_loses_nothing() {
    let lab = start(&[]);
    let refused = lab.verb("n1", &["mesh", "forget", "n3"]);
    assert!(refused.code != 0 && refused.stderr.contains("--force"), "{refused:?}");
    let streams = Probes::between_all(&lab, &["p1", "p2", "p3"], BEAT);
    lab.verb("n1", &["mesh", "forget", "n3", "--force"]).ok();
    wait_until("n3 is a member again", PATIENCE, || {
        let mesh = lab.ask("n1", &["mesh", "status"]);
        let members = mesh["members"].as_array().unwrap();
        members.iter().any(|member| member["node"] == "n3" && member["state"] == "alive")
    });
    wait_until("n3 has addresses again", PATIENCE, || {
        lab.lab(&["pod", "add", "new", "--node", "n3"]).code == 0
    });
    streams.assert_none_lost(10);
    assert!(lab.full_within(PATIENCE).is_some());
}

fn come_back_unheard(absence: &[&str]) {
    let lab = start(&["--set", "encryption=required"]);
    let wire = Wire::listen(&lab, 3);
    come_back(&lab, absence);
    let heard = wire.end();
    assert!(heard.frames > 1000 && heard.secrets == 0, "{heard:?}");
}

/// A node is forgotten and comes back. Two pods have one address then: no path is cut, and both nodes name the conflict.
fn come_back(lab: &Lab, absence: &[&str]) {
    let change = |verb: &str| {
        for fault in absence {
            let words: Vec<&str> = fault.split(' ').collect();
            lab.lab(&[&["fault", verb], words.as_slice()].concat()).ok();
        }
    };
    let others = Probes::between_all(lab, &["p1", "p2"], BEAT);
    change("add");
    // It answered a moment ago.
    wait_until("n3 is forgotten", PATIENCE, || lab.verb("n1", &["mesh", "forget", "n3"]).code == 0);
    let [taken, calm] = ["p3", "calm"].map(|pod| Place::pod(lab, pod));
    let mut added: Vec<String> = Vec::new();
    wait_until("a pod on n1 has an address of n3", PATIENCE, || {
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
    wait_until("n3 is reached again", PATIENCE, || {
        far.iter().all(|far| far.reaches(&calm, PORT) && calm.reaches(far, PORT))
    });
    let streams = Probes::between_all(lab, &["p1", "p2", "calm"], BEAT);
    let new = format!("default/{} on n1", added.last().unwrap());
    for node in ["n1", "n3"] {
        wait_until(&format!("{node} names both pods"), PATIENCE, || {
            let conflict = conflict(lab, node);
            conflict.contains("default/p3 on n3") && conflict.contains(&new)
        });
        let log = fs::read_to_string(lab.file(node, "tartand.log")).unwrap();
        assert!(log.lines().any(|line| line.contains("default/p3 on n3") && line.contains(&new)), "{log}");
    }
    for pod in &added {
        lab.lab(&["pod", "rm", pod]).ok();
    }
    // Only then n3 finds a free block again.
    wait_until("all nodes are healthy", PATIENCE, || {
        ["n1", "n2", "n3"].iter().all(|node| lab.verb(node, &["status"]).code == 0)
    });
    // That is no matter of health, and n3 may hear of it later.
    wait_until("no node names a conflict", PATIENCE, || {
        ["n1", "n3"].iter().all(|node| conflict(lab, node).is_empty())
    });
    streams.assert_none_lost(10);
    others.assert_none_lost(10);
    assert!(lab.full_within(PATIENCE).is_some());
}

/// What a node says about an address that two pods have; empty if there is none.
fn conflict(lab: &Lab, node: &str) -> String {
    let status = lab.status(node);
    let conditions = status["conditions"].as_array().unwrap();
    let found = conditions.iter().find(|condition| condition["code"] == "AddressInUseTwice");
    found.and_then(|condition| condition["message"].as_str()).unwrap_or_default().into()
}
