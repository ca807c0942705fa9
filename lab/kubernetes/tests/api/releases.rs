//! Tests of clusters that mix agents of the previous release and of this build.

use std::time::Duration;

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, Cache, Release, Setup};
use tartan_scenarios::{
    Lab, Probe, lock, previous_release, programs, wait_for_pod_qdiscs, wait_until, with_absent_keys,
};

use crate::stage::{SYNC_TIMEOUT, answers, netns, network, on_newest, replace_network, wait_until_full};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const RANGES: [&[&str]; 3] = [&["10.244.1.0/24"], &["10.244.2.0/24"], &["10.244.3.0/24"]];

/// Creates a network with `kubectl` in a cluster of the previous release, and writes the keys `before_upgrade`, as the changelog
/// advises. Then upgrades the cluster node by node, and downgrades it.
fn upgrade_and_downgrade(preset: &str, before_upgrade: &Value) {
    let Some(old) = previous_release::programs() else { return };
    let cache = Cache::of_user().unwrap();
    if let Some(why) = cache.lacks_api_server(Release::Current) {
        println!("SKIPPED: {why}");
        return;
    }
    let _lock = lock();
    let name = format!("mixed-{}", std::process::id());
    let setup = Setup { version: Release::Current, ranges: &RANGES, settings: &[] };
    let agents = Agents::of_build(&old, &name.parse().unwrap(), &cache, setup).unwrap();
    let lab = Lab::borrowed(&name);
    let spec = json!({"preset": preset, "pools": [{"cidr": "10.244.0.0/16"}]});
    replace_network(&agents, &NODES, || agents.write(&[network(&spec)]).unwrap());
    lab.wait_until_healthy(&NODES);
    crate::changes::edit(&agents, before_upgrade);
    let mut spec_before_upgrade = spec.clone();
    spec_before_upgrade.as_object_mut().unwrap().extend(before_upgrade.as_object().unwrap().clone());
    for node in NODES {
        wait_until("the keys are in force", SYNC_TIMEOUT, || {
            lab.changed_settings(node, &spec_before_upgrade).is_empty()
        });
    }
    let pods = NODES.map(|node| agents.add_pod(node, &format!("on-{node}"), &[]).unwrap().addresses[0]);
    wait_for_pod_qdiscs();
    wait_until_full(&agents);

    let mut probes = Vec::new();
    for node in NODES {
        let clients = [netns(&agents, &format!("on-{node}")), lab.netns(node)];
        for client in &clients {
            // The matrix has only the pods as clients.
            wait_until("the client reaches all pods", SYNC_TIMEOUT, || {
                pods.iter().all(|pod| answers(client, *pod))
            });
            probes.extend(pods.map(|pod| Probe::start(client, pod, Duration::from_millis(10))));
        }
    }
    for (step, folder) in [("upgraded", programs()), ("downgraded", old)] {
        for node in NODES {
            lab.restart_agent_of(&folder, node);
            agents.add_pod(node, &format!("{step}-{node}"), &[]).unwrap();
            wait_until_full(&agents);
        }
    }
    let mut sent = 0;
    for outcome in probes.into_iter().map(Probe::finish) {
        assert!(outcome.sent > 100 && outcome.lost.is_empty(), "{outcome:?}");
        sent += outcome.sent;
    }
    println!("0 of {sent} probes were lost");
}

#[test]
fn a_calico_network_from_kubectl_upgrades_and_downgrades_without_loss() {
    upgrade_and_downgrade("calico", &json!({"nodeSourceAddress": "block", "fastPath": "auto"}));
}

#[test]
fn a_weave_network_from_kubectl_upgrades_and_downgrades_without_loss() {
    upgrade_and_downgrade("weave", &json!({"encryption": "preferred", "fastPath": "off"}));
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn older_agents_run_in_new_networks_of_each_preset() {
    let Some(old) = previous_release::programs() else { return };
    for preset in ["flannel", "canal", "calico", "weave"] {
        on_newest("older", &RANGES, &[], |agents| {
            let lab = Lab::borrowed(&agents.name().to_string());
            let manifest = network(&json!({"preset": preset})).to_string();
            replace_network(agents, &NODES, || agents.run_installer(&manifest).unwrap());
            lab.wait_until_healthy(&NODES);
            let spec = lab.ask("n2", &["get", "clusternetwork"])[0]["spec"].take();
            lab.restart_agent_of(&old, "n1");
            lab.assert_settings("n1", &with_absent_keys(&spec, true));
            for node in NODES {
                agents.add_pod(node, &format!("on-{node}"), &[]).unwrap();
            }
            wait_until_full(agents);
        });
    }
}
