//! Tests upgrading from the manifest of the previous release, and rolling back to it.

use std::process::Command;
use std::time::Duration;

use serde_json::json;
use tartan_kubernetes::{Families, Options, RunningPod, run};
use tartan_scenarios::{Probe, previous_release, wait_until};

use crate::common::{Shared, WAIT_TIMEOUT, ask};

const IMAGE: &str = "tartan:previous";
const FLAGS: [&str; 2] = ["--preset", "canal"];
const ENCRYPTED: [&str; 4] = ["--preset", "canal", "--set", "encryption=required"];

/// Returns a cluster in which Tartan is not installed, and whose nodes have the image of the earlier version.
fn cluster() -> Option<Shared> {
    let image = previous_release::image()?;
    let cluster = Shared::bare(Options { family: Families::Dual, ..Options::default() })?;
    cluster.all_nodes().iter().for_each(|node| node.import(&image).unwrap());
    Some(cluster)
}

/// Applies the earlier manifest, and waits until all agents run the earlier image.
fn install_earlier(cluster: &Shared, flags: &[&str]) {
    let program = previous_release::programs().unwrap().join("tartan");
    let manifest =
        run(Command::new(program).args(["manifest", "--set", &format!("image={IMAGE}")]).args(flags));
    cluster.apply(&manifest.unwrap()).unwrap();
    cluster.wait_for_network().unwrap();
    let images = "--output=jsonpath={.items[*].spec.containers[0].image}";
    let images = cluster.ok(&["get", "pods", "--namespace=tartan-system", images]);
    assert_eq!(images.split_whitespace().collect::<Vec<_>>(), [IMAGE; 3]);
}

#[track_caller]
fn wait_until_connected(from: &RunningPod, to: &RunningPod) {
    wait_until("the pods are connected", WAIT_TIMEOUT, || {
        to.addresses.iter().all(|address| ask(&from.netns, *address, 80).is_some())
    });
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn an_upgrade_and_a_rollback_lose_no_packet_and_keep_policies() {
    let Some(cluster) = cluster() else { return };
    install_earlier(&cluster, &FLAGS);
    let pods = cluster.namespace("upgraded");
    let [one, two, denied] = <[_; 3]>::try_from(pods.pods(&["one@n1", "two@n2", "denied@n1"])).unwrap();
    two.answer().unwrap();
    wait_until_connected(&denied, &two);
    let from = json!([{"from": [{"podSelector": {"matchLabels": {"app": "one"}}}]}]);
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "two", "namespace": "upgraded"},
        "spec": {"podSelector": {"matchLabels": {"app": "two"}}, "ingress": from},
    });
    cluster.apply(&policy.to_string()).unwrap();
    wait_until("the policy applies", WAIT_TIMEOUT, || ask(&denied.netns, two.addresses[0], 80).is_none());
    let probes = |from: &RunningPod| -> Vec<Probe> {
        two.addresses.iter().map(|to| Probe::start(&from.netns, *to, Duration::from_millis(10))).collect()
    };
    let (network, allowed, forbidden) = (cluster.network(), probes(&one), probes(&denied));
    let check = |new_pod: &str| {
        assert_eq!(cluster.network(), network);
        let new = &pods.pods(&[new_pod])[0];
        new.answer().unwrap();
        wait_until_connected(&one, new);
    };

    cluster.installed(&FLAGS);
    cluster.wait_until_healthy_cluster();
    check("upgraded@n2");
    install_earlier(&cluster, &FLAGS);
    check("rolled-back@n2");
    cluster.installed(&FLAGS);
    cluster.wait_until_healthy_cluster();
    check("upgraded-again@n2");
    for outcome in allowed.into_iter().map(Probe::finish) {
        println!("{} of {} allowed packets were lost", outcome.lost.len(), outcome.sent);
        assert!(outcome.sent > 1_000 && outcome.lost.is_empty(), "{outcome:?}");
    }
    for outcome in forbidden.into_iter().map(Probe::finish) {
        assert_eq!(outcome.lost.len() as u64, outcome.sent, "denied packets were answered");
    }
    pods.ok(&["delete", "pods", "--all"]);
    cluster.ok(&["tartan", "uninstall", "--yes"]);
    let kinds = "validatingadmissionpolicies,clusterroles,clusterrolebindings";
    assert!(!cluster.ok(&["get", kinds, "--output=name"]).contains("tartan"));
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn an_encrypted_network_keeps_its_password() {
    let Some(cluster) = cluster() else { return };
    cluster.ok(&["create", "namespace", "tartan-system"]);
    cluster.create_password();
    install_earlier(&cluster, &ENCRYPTED);
    let pods = cluster.namespace("encrypted");
    let [one, two] = <[_; 2]>::try_from(pods.pods(&["one@n1", "two@n2"])).unwrap();
    let network = cluster.network();
    assert_eq!(network["authentication"], "password");
    two.answer().unwrap();
    wait_until_connected(&one, &two);

    cluster.installed(&ENCRYPTED);
    assert_eq!(cluster.network(), network);
    cluster.wait_until_encrypted();
    wait_until_connected(&one, &two);
    install_earlier(&cluster, &ENCRYPTED);
    assert_eq!(cluster.network(), network);
    wait_until_connected(&one, &two);
}
