//! Tests of the Helm chart, using the real `helm` program.

use std::fs;
use std::path::Path;

use serde_json::json;
use tartan_kubernetes::{NAMESPACE, Options, run};
use tartan_scenarios::calls::Load;
use tartan_scenarios::wait_until;

use crate::common::apps::run_applications;
use crate::common::{Shared, WAIT_TIMEOUT, ask};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart");
/// The default values of an earlier chart version, which had no settings for directories and ports, and always set a preset.
const EARLIER_VALUES: &str =
    "{image: 'tartan:0.4.0', interface: '', secrets: [], metrics: false, network: {preset: flannel}}";

fn helm(cluster: &Shared, words: &[&str]) {
    run(&mut cluster.control().helm(words)).unwrap_or_else(|error| panic!("{error:#}"));
    cluster.wait_for_network().unwrap();
}

fn cluster_with_image() -> Option<Shared> {
    let cluster = Shared::bare(Options::default())?;
    cluster.load_image(&cluster.manifest(&[]).unwrap()).unwrap();
    Some(cluster)
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn chart_installs_with_an_existing_secret_and_upgrades_only_given_keys() {
    let Some(cluster) = cluster_with_image() else { return };
    let refused =
        run(&mut cluster.control().helm(&["template", "tartan", CHART, "--set=network.mtu=banana"]));
    assert!(refused.is_err(), "{refused:?}");
    cluster.ok(&["create", "namespace", NAMESPACE]);
    cluster.create_password();
    helm(
        &cluster,
        &["install", "tartan", CHART, "--set=network.preset=weave", "--set=imagePullSecrets={registry}"],
    );
    assert_eq!(cluster.network()["authentication"], "password");
    cluster.ok(&["get", "validatingadmissionpolicybinding", "tartan-agents"]);
    cluster.wait_until_encrypted();
    run_applications(&cluster, 4);
    let mut expected = cluster.network();
    helm(&cluster, &["upgrade", "tartan", CHART, "--set=network.mtu=1300"]);
    expected["mtu"] = json!(1300);
    assert_eq!(cluster.network(), expected);
    cluster.wait_until_healthy_cluster();
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn an_upgrade_with_the_values_of_an_earlier_chart_keeps_the_namespace_and_the_network() {
    let Some(cluster) = cluster_with_image() else { return };
    let earlier = cluster.control().folder().join("chart");
    run(std::process::Command::new("cp").arg("-r").arg(Path::new(CHART)).arg(&earlier)).unwrap();
    fs::write(earlier.join("values.yaml"), EARLIER_VALUES).unwrap();
    helm(&cluster, &["install", "tartan", earlier.to_str().unwrap()]);
    cluster.ok(&["annotate", "clusternetwork", "default", "tartan.dev/manifest-digests-"]);
    cluster.edit_network(&json!({"preset": "canal", "attachment": "bridge"}));
    let expected = cluster.network();
    helm(&cluster, &["upgrade", "tartan", CHART, "--reuse-values", "--set=metrics=true"]);
    assert_eq!(cluster.json(&["get", "namespace", NAMESPACE])["status"]["phase"], "Active");
    assert_eq!(cluster.network(), expected);
    assert!(cluster.condition("n1", "ManifestNotApplied").1.contains("preset"));
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn a_held_change_fails_the_upgrade_and_a_rollback_restores_the_settings() {
    let Some(cluster) = cluster_with_image() else { return };
    let canal = ["tartan", CHART, "--set=network.preset=canal", "--set=network.authentication=password"];
    helm(&cluster, &[&["install"], &canal[..]].concat());
    let (first, pods) = (cluster.network(), cluster.namespace("held"));
    let [one, two] = <[_; 2]>::try_from(pods.pods(&["one@n1", "two@n2"])).unwrap();
    two.answer().unwrap();
    let upgrade =
        |flags: &[&str]| run(&mut cluster.control().helm(&[&["upgrade"], &canal[..], flags].concat()));
    let error = format!("{:#}", upgrade(&["--set=network.encryption=required"]).unwrap_err());
    assert!(error.contains("tartan.dev/confirm"), "{error}");
    let (is_healthy, message) = cluster.condition("n1", "ChangeHeld");
    assert!(!is_healthy && message.contains("required encryption"), "{message}");
    assert!(ask(&one.netns, two.addresses[0], 80).is_some());
    helm(&cluster, &["rollback", "tartan", "1", "--wait"]);
    assert_eq!(cluster.network(), first);
    cluster.wait_until_healthy_cluster();

    upgrade(&["--set=network.mtu=1300"]).unwrap();
    upgrade(&[]).unwrap();
    assert!(cluster.condition("n1", "ManifestOmitsSettings").1.contains(r#"{"mtu":null}"#));
    helm(&cluster, &["rollback", "tartan", "1"]);
    assert_eq!(cluster.network(), first);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn no_upgrade_or_rollback_stops_services_without_kube_proxy() {
    let Some(cluster) = cluster_with_image() else { return };
    let upgrade = |services: bool| {
        let setting = format!("--set=network.services={services}");
        run(&mut cluster.control().helm(&[
            "upgrade",
            "tartan",
            CHART,
            "--set=network.preset=canal",
            &setting,
        ]))
    };
    helm(&cluster, &["install", "tartan", CHART, "--set=network.preset=canal"]);
    upgrade(true).unwrap();
    cluster.wait_for_network().unwrap();
    cluster.select_kube_proxy_nodes(&json!({"kube-proxy": "on"}));
    cluster.all_nodes().iter().for_each(|node| drop(cluster.condition(node.name(), "KubeProxyRulesLeft")));
    cluster.ok(&["tartan", "remove-kube-proxy-rules"]);
    let pods = cluster.namespace("steady");
    let [client, server] = <[_; 2]>::try_from(pods.pods(&["client@n1", "server@n2"])).unwrap();
    server.answer().unwrap();
    let address = pods
        .ok(&["expose", "pod", "server", "--port=80", "--output=jsonpath={.spec.clusterIP}"])
        .trim()
        .parse()
        .unwrap();
    let answers = || ask(&client.netns, address, 80).is_some();
    wait_until("the Service answers", WAIT_TIMEOUT, answers);

    let load = Load::start(&client.netns, (address, 80).into());
    let assert_held = |outcome: anyhow::Result<String>| {
        outcome.unwrap_err();
        cluster.wait_for_network().unwrap();
        assert!(cluster.condition("n1", "ChangeHeld").1.contains("kube-proxy"));
    };
    assert_held(upgrade(false));
    upgrade(true).unwrap();
    assert_held(run(&mut cluster.control().helm(&["rollback", "tartan", "1"])));
    helm(&cluster, &["rollback", "tartan", "2"]);
    cluster.wait_until_healthy_cluster();
    println!("{} requests during the upgrades and rollbacks", Load::assert_none_failed([load]));

    // If the user insists, Services stop, but Helm can still restore them.
    assert_held(upgrade(false));
    let generation = cluster.json(&["get", "clusternetwork", "default"])["metadata"]["generation"].take();
    cluster.ok(&["annotate", "clusternetwork", "default", &format!("tartan.dev/confirm={generation}")]);
    wait_until("the Service stops", WAIT_TIMEOUT, || !answers());
    upgrade(true).unwrap();
    wait_until("the Service answers again", WAIT_TIMEOUT, answers);
}
