//! Agents of release 0.1.0 and of this one share a cluster, during an upgrade and during a downgrade.
//!
//! `cargo xtask releases` builds the programs of that release into a cache; without it these tests are skipped.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

use std::path::Path;
use std::time::Duration;

use tartan_scenarios::{
    Container, Lab, Probes, programs, programs_of_54023dff, programs_of_24696540, release_0_1_0, run_command,
    run_plugin, wait_until,
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PATIENCE: Duration = Duration::from_secs(30);

/// Runs the command line of a release against a node's agent.
#[track_caller]
fn tartan(folder: &Path, lab: &Lab, args: &[&str]) {
    let mut command = std::process::Command::new(folder.join("tartan"));
    run_command(command.env("TARTAN_BIN_DIR", folder).args(args).env("TARTAN_LAB", lab.name())).ok();
}

/// What a mixed cluster must be able to do: policies and new pods from nodes of either release reach all others.
#[track_caller]
fn exercise(lab: &Lab, folder: &Path, node: &str, round: usize) {
    let policy = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: round-{round}, namespace: other}}\n\
         spec: {{podSelector: {{}}, policyTypes: [Ingress]}}\n"
    );
    let file = lab.file(node, "policy.yaml");
    std::fs::write(&file, policy).unwrap();
    let file = file.to_str().unwrap();
    tartan(folder, lab, &["--lab", lab.name(), "--node", node, "apply", "--wait", "-f", file]);
    for other in NODES {
        let known = lab.ask(other, &["get", "networkpolicy"]).to_string();
        assert!(known.contains(&format!("round-{round}")), "{other}: {known}");
    }
    let pod = format!("extra-{round}");
    tartan(folder, lab, &["lab", "--name", lab.name(), "pod", "add", &pod, "--node", node]);
    wait_until("the new pod is reached by all", PATIENCE, || lab.lab(&["matrix"]).code == 0);
    tartan(folder, lab, &["lab", "--name", lab.name(), "pod", "rm", &pod]);
    // An upgrade replaces the plugin before the agent.
    let container = Container::make(lab, node, round);
    let args = "K8S_POD_NAMESPACE=other;K8S_POD_NAME=web;K8S_POD_UID=7";
    run_plugin(container.command("ADD").env("CNI_ARGS", args), &container.conf()).0.ok();
    container.del();
}

fn upgrade_and_downgrade(name: &str, store: &str) {
    let Some(old) = release_0_1_0() else { return };
    let new = programs();
    let lab = Lab::up(
        name,
        &["--preset", "canal", "--nodes", "3", "--pods", "1", "--family", "dual", "--store", store],
    );
    let probes = Probes::between_all(&lab, &["p1", "p2", "p3"], Duration::from_millis(5));
    let steps = [&old, &new].into_iter().flat_map(|to| NODES.map(|node| (to, node)));
    for (round, (folder, node)) in steps.enumerate() {
        lab.restart_agent_of(folder, node);
        exercise(&lab, folder, node, round);
    }
    // Links of deleted pods are swept together, a moment later.
    for node in NODES {
        let plan = || lab.verb(node, &["plan"]).ok().stdout;
        wait_until(&format!("nothing is left to change on {node}"), PATIENCE, || {
            plan().contains("nothing to change")
        });
    }
    probes.assert_none_lost(100);
}

#[test]
fn releases_share_a_cluster_on_sqlite() {
    upgrade_and_downgrade("t-mixed", "sqlite");
}

#[test]
fn releases_share_a_cluster_on_etcd() {
    upgrade_and_downgrade("t-mixed-e", "etcd");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn older_agents_run_in_new_networks_of_each_preset_and_store() {
    let Some((first, second)) = programs_of_54023dff().zip(programs_of_24696540()) else { return };
    for preset in ["flannel", "canal", "calico", "weave"] {
        for store in ["sqlite", "etcd", "gossip"] {
            println!("{preset} on {store}");
            let lab =
                Lab::up("t-older", &["--preset", preset, "--nodes", "3", "--pods", "1", "--store", store]);
            for (node, folder) in [("n1", first.path()), ("n2", &second)] {
                lab.restart_agent_of(folder, node);
                lab.lab(&["pod", "add", &format!("on-{node}"), "--node", node]).ok();
            }
            lab.wait_until_healthy(&NODES);
            wait_until("all pods reach each other", PATIENCE, || lab.lab(&["matrix"]).code == 0);
        }
    }
}
