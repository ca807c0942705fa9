//! Tests every preset, with IP families and kube-proxy modes that the shared cluster does not cover.

use tartan_kubernetes::{Families, Options, ProxyMode};
use tartan_scenarios::policies::only_from;
use tartan_scenarios::wait_until;

use crate::common::apps::run_applications;
use crate::common::{Shared, WAIT_TIMEOUT, ask};

fn serve(preset: &str, family: Families, proxy: ProxyMode, more: impl FnOnce(&Shared)) {
    let Some(cluster) = Shared::bare(Options { family, proxy }) else { return };
    let manifest = cluster.manifest(&["--preset", preset]).unwrap();
    cluster.load_image(&manifest).unwrap();
    cluster.apply(&manifest).unwrap();
    if preset == "weave" {
        cluster.create_password();
    }
    cluster.wait_for_network().unwrap();
    assert_eq!(cluster.network()["preset"], preset);
    cluster.wait_until_healthy_cluster();
    run_applications(&cluster, 4);
    if preset != "flannel" {
        enforce_a_policy(&cluster);
    }
    more(&cluster);
}

fn enforce_a_policy(cluster: &Shared) {
    let pods = cluster.namespace("policy");
    let [web, friend, foe] = <[_; 3]>::try_from(pods.pods(&["web@n1", "friend@n2", "foe@n1"])).unwrap();
    web.answer().unwrap();
    cluster
        .apply(&only_from("web", &["friend"]).replace("{name: to-web}", "{name: to-web, namespace: policy}"))
        .unwrap();
    for address in &web.addresses {
        let verdicts = || [&friend, &foe].map(|pod| ask(&pod.netns, *address, 80).is_some());
        wait_until("the policy is enforced", WAIT_TIMEOUT, || verdicts() == [true, false]);
    }
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn flannel_with_nftables() {
    serve("flannel", Families::Ipv4, ProxyMode::Nftables, |_| ());
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn canal_with_the_change_feed() {
    let Some(cluster) = Shared::bare(Options { family: Families::Ipv4, proxy: ProxyMode::Iptables }) else {
        return;
    };
    let manifest = cluster.manifest(&["--preset", "canal", "--set", "changeFeed=true"]).unwrap();
    cluster.load_image(&manifest).unwrap();
    cluster.apply(&manifest).unwrap();
    cluster.wait_for_network().unwrap();
    cluster.ok(&[
        "rollout",
        "status",
        "deployment/tartan-change-feed",
        "--namespace=tartan-system",
        "--timeout=120s",
    ]);
    let logs = ["logs", "--namespace=tartan-system", "--selector=app.kubernetes.io/name=tartan", "--tail=-1"];
    // An agent changes to the feed at its next event, which takes a minute in an idle cluster.
    wait_until("all agents follow the feed", 3 * WAIT_TIMEOUT, || {
        cluster.ok(&logs).matches("following the change feed").count() >= cluster.all_nodes().len()
    });
    enforce_a_policy(&cluster);
    assert!(!cluster.ok(&logs).contains("instead of the change feed"));
    cluster.wait_until_healthy_cluster();
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn calico_with_both_families() {
    serve("calico", Families::Dual, ProxyMode::Iptables, |_| ());
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn canal_with_ipv6_only_and_encryption_added_later() {
    serve("canal", Families::Ipv6, ProxyMode::Nftables, |cluster| {
        cluster.create_password();
        cluster.installed(&["--set", "secrets=[encryption]", "--set", "encryption=preferred"]);
        cluster.wait_until_encrypted();
        assert_eq!(cluster.network()["preset"], "canal");
    });
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn weave_is_one_encrypted_segment_and_relays() {
    serve("weave", Families::Dual, ProxyMode::Nftables, |cluster| {
        assert_eq!(cluster.network()["encryption"], "required");
        cluster.wait_until_encrypted();
        let pods = cluster.namespace("segment");
        let [one, two] = <[_; 2]>::try_from(pods.pods(&["one@n1", "two@n2"])).unwrap();
        two.answer().unwrap();
        pods.ok(&[
            "exec",
            "one",
            "--",
            "arping",
            "-c",
            "1",
            "-w",
            "10",
            "-I",
            "eth0",
            &two.addresses[0].to_string(),
        ]);
        let [n1, n2] = cluster.nodes();
        let [ipv4, ipv6] = <[_; 2]>::try_from(cluster.addresses(&n2).unwrap()).unwrap();
        n1.shell(&format!(
            "nft 'table inet cut {{ chain in {{ type filter hook prerouting priority -400; ip saddr {ipv4} drop; ip6 saddr {ipv6} drop; }}; }}'"
        ))
        .unwrap();
        // Check traffic before running `tartan peers`: that query affects the agent's probes, and failover must work without
        // it.
        wait_until("the pods reach each other again", WAIT_TIMEOUT, || {
            ask(&one.netns, two.addresses[0], 80).is_some()
        });
        wait_until("the control plane's node relays", WAIT_TIMEOUT, || {
            cluster.ok(&["tartan", "peers", "--node", "n2"]).contains("relay")
        });
    });
}
