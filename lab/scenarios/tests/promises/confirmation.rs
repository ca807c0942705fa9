//! Tests that `apply --wait` succeeds only if the change is enforced on every node.

use std::fs;

use tartan_scenarios::policies::{add_pods, only_from};
use tartan_scenarios::wait_until;

use crate::packets::Pod;
use crate::play::small_disk;
use crate::{TIMEOUT, apply, network_with, on_lab, up};

const PORT: u16 = 6000;

#[test]
fn a_node_of_a_mesh_enforces_new_policies_with_a_full_disk() {
    let lab = up("--preset weave --nodes 2 --pods 0");
    add_pods(&lab, &["db@n2", "near@n2"]);
    let [db, near] = ["db", "near"].map(|name| Pod::of(&lab, name));
    let disk = small_disk(&lab, "n2");
    lab.wait_until_healthy(&["n2"]);
    let filler = disk.fill();
    // The database has free space inside its files, so write until that is used up, too.
    let mut number = 0;
    wait_until("the disk is full", TIMEOUT, || {
        number += 1;
        apply(&lab, "n1", &only_from(&format!("other{number}"), &[])).ok();
        lab.verb("n2", &["status"]).stdout.contains("cannot write this node's mesh state")
    });
    assert!(near.reaches(&db, PORT));
    assert_eq!(apply(&lab, "n1", &only_from("db", &[])).ok().stderr, "");
    assert!(!near.reaches(&db, PORT));
    let refused = apply(&lab, "n2", &only_from("near", &[]));
    assert!(refused.code != 0 && refused.stderr.contains("cannot write"), "{refused:?}");

    // A restarted agent also has the policy, even if it cannot reach a peer.
    for words in ["fault add partition n1 n2", "fault add kill n2", "fault rm kill n2"] {
        on_lab(&lab, words);
    }
    let has_policy = || lab.verb("n2", &["get", "netpol", "to-db"]).code == 0;
    wait_until("the new agent has the policy", TIMEOUT, has_policy);
    assert!(!near.reaches(&db, PORT));

    fs::remove_file(filler).unwrap();
    wait_until("the policy is saved to disk", TIMEOUT, || !lab.file("n2", "unsaved").exists());
    on_lab(&lab, "fault add kill n2");
    on_lab(&lab, "fault rm kill n2");
    wait_until("the policy is read from disk", TIMEOUT, has_policy);
}

#[test]
fn nodes_of_a_mesh_that_do_not_confirm_are_named() {
    unconfirmed_nodes_are_named("gossip");
}

#[test]
fn a_machine_that_has_just_failed_is_named() {
    let lab = up("--preset canal --store etcd --nodes 2 --pods 0");
    // The failed node's lease in the store will not have expired when `apply` runs.
    on_lab(&lab, "fault add partition n1 n2");
    on_lab(&lab, "fault add kill n2");
    let run = apply(&lab, "n1", &only_from("db", &[]));
    assert!(run.code == 3 && run.stderr.contains("n2: its agent does not answer"), "{run:?}");
}

#[test]
fn nodes_with_a_store_that_do_not_confirm_are_named() {
    unconfirmed_nodes_are_named("sqlite");
}

fn unconfirmed_nodes_are_named(store: &str) {
    let lab = up(&format!("--preset weave --store {store} --nodes 2 --pods 0 --set encryption=preferred"));
    let required = network_with(&lab, "encryption", "required".into()).unwrap();
    on_lab(&lab, "fault add stop n2");
    let run = apply(&lab, "n1", &required);
    assert!(run.code == 3 && run.stderr.contains("n2: its agent does not answer"), "{run:?}");

    on_lab(&lab, "fault add partition n1 n2");
    let run = apply(&lab, "n1", &required);
    assert!(run.code == 3 && run.stderr.contains("n2: its agent does not answer"), "{run:?}");

    on_lab(&lab, "fault clear");
    wait_until("all nodes confirm", TIMEOUT, || {
        let run = apply(&lab, "n1", &required);
        run.code == 0 && run.stderr.is_empty()
    });
}

#[test]
fn a_node_that_has_left_a_mesh_is_not_waited_for_and_its_routes_go_after_30_seconds() {
    let lab = up("--preset canal --store gossip --nodes 2 --pods 0");
    lab.verb("n2", &["node", "leave"]).ok();
    assert_eq!(apply(&lab, "n1", &only_from("db", &[])).ok().stderr, "");
    wait_until("n2 is no longer a peer", TIMEOUT, || lab.ask("n1", &["peers"]) == serde_json::json!([]));
}
