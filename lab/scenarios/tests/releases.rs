//! Tests of clusters that mix agents of older releases and of this build, during upgrades and downgrades.
//!
//! `cargo xtask releases` builds the older programs into a cache. Without the cache, these tests are skipped.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

use std::path::Path;
use std::thread;
use std::time::Duration;

use tartan_scenarios::policies::{add_pods, apply, entry, only_from};
use tartan_scenarios::streams::{Kind, Stream};
use tartan_scenarios::{
    CROWD_POOLS, Container, EarlierBuild, Flood, Lab, Place, Probes, pod_of_peer, programs, run_command,
    run_plugin, wait_until,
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

fn upgrade_and_downgrade(name: &str, store: &str) {
    let Some(old) = EarlierBuild::Release0_1.programs() else { return };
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
    // Wait, because the links of deleted pods are removed in a batch shortly afterwards.
    for node in NODES {
        let plan = || lab.verb(node, &["plan"]).ok().stdout;
        wait_until(&format!("nothing is left to change on {node}"), WAIT_TIMEOUT, || {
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

/// The old and the new agent each replace the other's policy table, because their table layouts differ.
#[test]
fn policies_hold_while_the_table_of_24696540_is_replaced() {
    let Some(old) = EarlierBuild::Release0_2.programs() else { return };
    let dual = ["--preset", "canal", "--nodes", "2", "--pods", "0", "--family", "dual", "--set", CROWD_POOLS];
    let lab = Lab::up("t-layout", &dual);
    add_pods(&lab, &["friend@n1", "foe@n1", "near@n1", "far@n2"]);
    apply(&lab, &["near", "far"].map(|app| only_from(app, &["friend"])).join("---\n"));
    lab.add_crowd(0..1);
    let identity = |number: usize| {
        let app = format!("app=a{number}");
        [pod_of_peer(0, number, Some(&app)), entry(&format!("a{number}"), &app, Some("app=friend"))]
    };
    lab.write_entries(&Vec::from_iter((0..100).flat_map(identity)));
    let servers = ["near", "far"].map(|pod| Place::pod(&lab, pod));
    let friend = lab.netns("default_friend");
    let streams = servers.each_ref().map(|to| Stream::start(Kind::Ask, &friend, &to.netns, to.address, 7000));
    let switch_to = |folder: &Path, is_new: bool| {
        for node in ["n1", "n2"] {
            lab.restart_agent_of(folder, node);
            wait_until("the table is replaced", WAIT_TIMEOUT, || {
                let table = lab.lab(&["node", "exec", node, "--", "nft", "list", "ruleset"]).stdout;
                table.contains("default/a99")
                    && table.contains("remote_ports") == is_new
                    && !table.contains("temporary")
            });
        }
        assert!(streams.iter().all(Stream::lives));
    };
    let count = |during: &dyn Fn()| Flood::count(&lab, ["friend", "foe"], &["near", "far"], during);
    switch_to(&old, false);
    count(&|| thread::sleep(Duration::from_millis(300))).assert_exact();
    count(&|| switch_to(&programs(), true)).assert_exact();
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn older_agents_run_in_new_networks_of_each_preset_and_store() {
    let Some((first, second)) = EarlierBuild::FourPresets.programs().zip(EarlierBuild::Release0_2.programs())
    else {
        return;
    };
    for preset in ["flannel", "canal", "calico", "weave"] {
        for store in ["sqlite", "etcd", "gossip"] {
            println!("{preset} on {store}");
            let lab =
                Lab::up("t-older", &["--preset", preset, "--nodes", "3", "--pods", "1", "--store", store]);
            for (node, folder) in [("n1", first.as_path()), ("n2", &second)] {
                lab.restart_agent_of(folder, node);
                lab.lab(&["pod", "add", &format!("on-{node}"), "--node", node]).ok();
            }
            lab.wait_until_healthy(&NODES);
            wait_until("all pods reach each other", WAIT_TIMEOUT, || lab.lab(&["matrix"]).code == 0);
        }
    }
}
