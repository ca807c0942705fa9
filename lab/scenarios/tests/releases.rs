//! Tests of clusters that mix agents of the previous release and of this build, during upgrades and downgrades.
//!
//! `cargo xtask releases` builds that release into a cache. Without the cache, these tests are skipped.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tartan_scenarios::{
    Container, Lab, Probes, lock, previous_release, programs, run_command, run_plugin, wait_until,
    with_absent_keys,
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the `tartan` CLI of the release in `folder` against the lab, and asserts that it succeeds.
#[track_caller]
fn tartan(folder: &Path, lab: &Lab, args: &[&str]) {
    let mut command = std::process::Command::new(folder.join("tartan"));
    run_command(command.env("TARTAN_BIN_DIR", folder).args(args).env("TARTAN_LAB", lab.name())).ok();
}

/// Checks that, in a cluster with mixed releases, a policy and a new pod from `node` reach all other nodes.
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
    wait_until("all pods reach the new pod", WAIT_TIMEOUT, || lab.lab(&["matrix"]).code == 0);
    tartan(folder, lab, &["lab", "--name", lab.name(), "pod", "rm", &pod]);
    // Test the current plugin with this node's agent, because an upgrade replaces the plugin before the agent.
    let container = Container::make(lab, node, round);
    let args = "K8S_POD_NAMESPACE=other;K8S_POD_NAME=web;K8S_POD_UID=7";
    run_plugin(container.command("ADD").env("CNI_ARGS", args), &container.conf()).0.ok();
    container.del();
}

/// Changes the network through `node`, and checks that all nodes have the same settings afterwards. The previous release stores
/// a network in several entries, and this build in one.
#[track_caller]
fn change_network(lab: &Lab, node: &str, network: &mut Value, round: usize) {
    network["spec"]["lookupGraceSeconds"] = json!(100 + round);
    let file = lab.file(node, "network.json");
    std::fs::write(&file, network.to_string()).unwrap();
    lab.verb(node, &["apply", "--wait", "-f", file.to_str().unwrap()]).ok();
    for other in NODES {
        assert_eq!(lab.ask(other, &["get", "clusternetwork"])[0]["spec"], network["spec"], "{other}");
        lab.assert_settings(other, &network["spec"]);
    }
}

/// Upgrades a cluster that the previous release has created node by node, and then downgrades it.
fn upgrade_and_downgrade(name: &str, options: &str) {
    let Some(old) = previous_release::programs() else { return };
    let new = programs();
    let _lock = lock();
    let options = format!("{options} --nodes 3 --pods 1 --family dual");
    let lab = Lab::by(&old, name, &options.split(' ').collect::<Vec<_>>());
    let mut network = lab.ask("n1", &["get", "clusternetwork"])[0].take();
    let probes = Probes::between_all(&lab, &["p1", "p2", "p3"], Duration::from_millis(5));
    let steps = [&new, &old].into_iter().flat_map(|to| NODES.map(|node| (to, node)));
    for (round, (folder, node)) in steps.enumerate() {
        lab.restart_agent_of(folder, node);
        exercise(&lab, folder, node, round);
        change_network(&lab, node, &mut network, round);
    }
    // Wait, because the links of deleted pods are removed in a batch shortly afterwards.
    for node in NODES {
        let plan = || lab.verb(node, &["plan"]).ok().stdout;
        wait_until(&format!("nothing is left to change on {node}"), WAIT_TIMEOUT, || {
            plan().contains("nothing to change")
        });
    }
    println!("0 of {} probes were lost", probes.assert_none_lost(100));
}

#[test]
fn releases_share_a_cluster_on_sqlite() {
    upgrade_and_downgrade("t-mixed", "--preset canal --store sqlite");
}

#[test]
fn releases_share_a_cluster_on_etcd() {
    upgrade_and_downgrade("t-mixed-e", "--preset calico --store etcd");
}

/// Encryption is off, because it would use the sleeve on kernels without ESP, and the sleeve pauses while an agent restarts.
#[test]
fn releases_share_a_mesh() {
    upgrade_and_downgrade("t-mixed-m", "--preset weave --store gossip --set encryption=off");
}

#[test]
fn dormant_policies_are_previewed_and_stay_dormant_on_request() {
    let Some(old) = previous_release::programs() else { return };
    let new = programs();
    let _lock = lock();
    let lab = Lab::by(&old, "t-dormant", &["--nodes", "2", "--pods", "1", "--family", "dual"]);
    let file = lab.file("n1", "objects.yaml");
    let apply = |folder: &Path, objects: &str| {
        std::fs::write(&file, objects).unwrap();
        tartan(
            folder,
            &lab,
            &["--lab", lab.name(), "--node", "n1", "apply", "--wait", "-f", file.to_str().unwrap()],
        );
    };
    let preview = || {
        let mut command = std::process::Command::new(new.join("tartan"));
        run_command(command.args(["--lab", lab.name(), "--node", "n1", "plan", "--check"]))
    };
    apply(
        &old,
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}",
    );
    let ran = preview();
    assert!(ran.code == 1 && ran.stdout.contains("p1") && ran.stdout.contains("deny"), "{ran:?}");

    let mut network = lab.ask("n1", &["get", "clusternetwork"])[0].take();
    network["spec"]["policy"] = json!(false);
    apply(&new, &network.to_string());
    preview().ok();
    let probes = Probes::between_all(&lab, &["p1", "p2"], Duration::from_millis(5));
    for folder in [&new, &old] {
        for node in ["n1", "n2"] {
            // The previous release is unhealthy while it ignores a policy.
            lab.end_agent(node, nix::sys::signal::Signal::SIGTERM);
            lab.start_agent_of(folder, node);
            wait_until("the agent is in sync", WAIT_TIMEOUT, || {
                lab.verb(node, &["plan"]).stdout.contains("nothing to change")
            });
            lab.assert_full(2, &[]);
            assert_eq!(lab.ask(node, &["get", "clusternetwork"])[0]["spec"], network["spec"]);
            lab.verb(node, &["get", "networkpolicy", "deny"]).ok();
        }
    }
    probes.assert_none_lost(100);
}

#[test]
fn the_first_policy_waits_for_the_upgrade_of_all_nodes() {
    let Some(old) = previous_release::programs() else { return };
    let lab = Lab::up("t-waking", &["--nodes", "2", "--pods", "1"]);
    let file = lab.file("n1", "policy.yaml");
    std::fs::write(&file, tartan_scenarios::policies::only_from("db", &[])).unwrap();
    let apply = |flag: &str| lab.verb("n1", &["apply", flag, "-f", file.to_str().unwrap()]);
    lab.restart_agent_of(&old, "n2");
    wait_until("the policy is refused", WAIT_TIMEOUT, || {
        apply("--dry-run").stdout.contains("previous release on n2")
    });
    assert_ne!(apply("--wait").code, 0);
    lab.restart_agent_of(&programs(), "n2");
    wait_until("the policy is accepted", WAIT_TIMEOUT, || apply("--wait").code == 0);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn older_agents_run_in_new_networks_of_each_preset_and_store() {
    let Some(old) = previous_release::programs() else { return };
    for preset in ["flannel", "canal", "calico", "weave"] {
        for store in ["sqlite", "etcd", "gossip"] {
            println!("{preset} on {store}");
            let lab =
                Lab::up("t-older", &["--preset", preset, "--nodes", "3", "--pods", "1", "--store", store]);
            let spec = lab.ask("n2", &["get", "clusternetwork"])[0]["spec"].take();
            lab.restart_agent_of(&old, "n1");
            lab.lab(&["pod", "add", "on-n1", "--node", "n1"]).ok();
            lab.assert_settings("n1", &with_absent_keys(&spec, false));
            lab.wait_until_healthy(&NODES);
            wait_until("all pods reach each other", WAIT_TIMEOUT, || lab.lab(&["matrix"]).code == 0);
        }
    }
}
