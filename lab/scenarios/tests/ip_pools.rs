//! Tests Calico's IPPools: pods keep their addresses while pools are added and removed, and each pool's encapsulation is used.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

use std::time::Duration;

use tartan_scenarios::{Lab, policies, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn pool(name: &str, spec: &str) -> String {
    format!("apiVersion: projectcalico.org/v3\nkind: IPPool\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n")
}

fn described(kind: &str, name: &str, metadata: &str) -> String {
    format!("apiVersion: v1\nkind: {kind}\nmetadata: {{name: {name}, {metadata}}}\n")
}

#[test]
fn pods_keep_their_addresses_when_ip_pools_come_and_go() {
    let lab = Lab::up("t-ippools", &["--preset", "calico", "--nodes", "2", "--pods", "1"]);
    a_deleted_pool_stays_until_its_last_pod(&lab);
    a_disabled_pool_keeps_its_pods_and_gets_no_new_ones(&lab);
    a_namespace_has_a_pool_of_its_own(&lab);
}

fn a_deleted_pool_stays_until_its_last_pod(lab: &Lab) {
    policies::apply(lab, &pool("overlay", "cidr: 10.7.0.0/16, vxlanMode: Always, natOutgoing: true"));
    for (pod, node) in [("a1", "n1"), ("a2", "n2")] {
        lab.lab(&["pod", "add", pod, "--node", node]).ok();
        assert!(lab.addresses(&format!("default/{pod}"))[0].to_string().starts_with("10.7."));
    }
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "pods of both pools do not reach each other");
    let route = |to: &str| {
        let to = lab.addresses(to)[0].to_string();
        lab.on_node("n1", &["ip", "route", "get", &to])
    };
    assert!(route("default/a2").contains("dev tartan.1 "), "{}", route("default/a2"));
    // The encapsulation of a deleted pool no longer applies, so its pods are reached by plain routes.
    lab.verb("n2", &["delete", "ippool", "overlay"]).ok();
    wait_until("all pods are reached by plain routes", WAIT_TIMEOUT, || {
        ["default/p2", "default/a2"].iter().all(|pod| route(pod).contains("dev eth0 "))
    });
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "pods of the deleted pool are cut off");
    for (pod, node) in [("a1", "n1"), ("a2", "n2")] {
        lab.lab(&["pod", "rm", pod]).ok();
        let is_back = || !lab.blocks("n1", node).iter().any(|block| block.starts_with("10.7."));
        wait_until("the node's block is released with its last pod", WAIT_TIMEOUT, is_back);
    }
}

/// Disables the pool that the lab started with. New pods must use another pool, and existing pods must keep working.
fn a_disabled_pool_keeps_its_pods_and_gets_no_new_ones(lab: &Lab) {
    let pools = [pool("old", "cidr: 10.244.0.0/16, disabled: true"), pool("new", "cidr: 10.8.0.0/16")];
    policies::apply(lab, &pools.join("---\n"));
    lab.lab(&["pod", "add", "late", "--node", "n1"]).ok();
    assert!(lab.addresses("default/late")[0].to_string().starts_with("10.8."));
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "pods of the disabled pool are cut off");
}

fn a_namespace_has_a_pool_of_its_own(lab: &Lab) {
    let objects = [
        pool("new", "cidr: 10.8.0.0/16, namespaceSelector: team != 'a'"),
        pool("team", "cidr: 10.9.0.0/16, namespaceSelector: team == 'a'"),
        described("Namespace", "default", "labels: {team: a}"),
        described("Pod", "fixed", "annotations: {cni.projectcalico.org/ipAddrs: '[\"10.9.77.7\"]'}"),
    ];
    policies::apply(lab, &objects.join("---\n"));
    for (pod, node, address) in [("team", "n1", "10.9."), ("fixed", "n2", "10.9.77.7")] {
        lab.lab(&["pod", "add", pod, "--node", node]).ok();
        assert!(lab.addresses(&format!("default/{pod}"))[0].to_string().starts_with(address));
    }
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "pods of the namespace's pool are cut off");
    lab.lab(&["pod", "rm", "team"]).ok();
    let is_back = || !lab.blocks("n1", "n1").iter().any(|block| block.starts_with("10.9."));
    wait_until("the block is released with its last pod", WAIT_TIMEOUT, is_back);
}

#[test]
fn a_released_address_is_not_reused_during_the_cooldown() {
    let lab = Lab::up("t-ippools-rest", &["--preset", "calico", "--nodes", "1", "--pods", "0"]);
    let rules = "apiVersion: projectcalico.org/v3\nkind: IPAMConfiguration\nmetadata: {name: default}\n\
                 spec: {ipCooldownSeconds: 10}\n";
    // Each block has room for one pod.
    policies::apply(&lab, &[&pool("narrow", "cidr: 10.7.0.0/28, blockSize: 30"), rules].join("---\n"));
    lab.lab(&["pod", "add", "a", "--node", "n1"]).ok();
    let address = lab.addresses("default/a");
    lab.lab(&["pod", "rm", "a"]).ok();
    lab.lab(&["pod", "add", "b", "--node", "n1"]).ok();
    assert_ne!(lab.addresses("default/b"), address);
    wait_until("the first address is free again", WAIT_TIMEOUT, || {
        let rows = lab.ask("n1", &["ipam"]);
        rows.as_array().unwrap().iter().filter(|row| row["used"] == 1).count() == 1
    });
}
