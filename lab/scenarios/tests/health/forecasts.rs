//! Tests that `plan`, `apply` and `init` warn before a change disconnects pods or the machine.

use std::fs;

use serde_json::{Value, json};
use tartan_scenarios::policies::{add_pods, only_from};
use tartan_scenarios::{Lab, wait_until};

use crate::{
    REPORT_TIMEOUT, assert_has, eventually, fault, on_n1, up, wait_for_pods, wait_for_states, with_file,
};

/// Returns the lab's network with one key changed.
fn network_with(lab: &Lab, key: &str, value: impl Into<Value>) -> String {
    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].clone();
    network["spec"][key] = value.into();
    network.to_string()
}

#[test]
fn effects_come_first_and_outages_fail_the_check() {
    let lab = up("--nodes 2 --pods 1");
    wait_for_states(&lab, ["healthy"; 2]);
    wait_for_pods(&lab, &["p2"]);
    let smaller = network_with(&lab, "mtu", 1300);
    let plan = with_file(&lab, "plan --check", &smaller).ok().stdout;
    assert!(plan.starts_with("network default: mtu 1450 -> 1300\n") && !plan.contains("tartan.1"), "{plan}");
    assert_has(&with_file(&lab, "plan --verbose", &smaller), 0, &["link tartan.1"]);
    assert_has(&with_file(&lab, "apply --dry-run", &smaller), 0, &["mtu 1450 -> 1300"]);
    assert_eq!(lab.status("n1")["networks"][0]["mtu"], 1450);

    let blocks = network_with(&lab, "pools", json!([{"cidr": "10.244.0.0/16", "blockSize": 26}]));
    assert_has(&with_file(&lab, "plan", &blocks), 0, &["blockSize [24] -> [26]"]);
    let overlapping = smaller.replace(r#""name":"default""#, r#""name":"blue""#);
    assert_has(&with_file(&lab, "plan --check", &overlapping), 1, &["would be refused"]);
    with_file(&lab, "apply --wait", &network_with(&lab, "mtu", 9000)).ok();
    assert!(lab.status("n1")["conditions"].to_string().contains("MtuLowered"));

    let routed = network_with(&lab, "attachment", "routed");
    assert_has(&with_file(&lab, "plan --check", &routed), 1, &["would cut the running pods", "default/p2"]);

    let required = network_with(&lab, "encryption", "required");
    let outage = "would cut traffic to n2: no password on n1";
    assert_has(&with_file(&lab, "plan --check", &required), 1, &[outage]);
    assert_has(&with_file(&lab, "apply", &required), 0, &[outage]);
    let explained = eventually(&lab, "explain p1 p2:80", 1, &["password"]);
    assert!(!explained.stdout.contains("firewall"), "{}", explained.stdout);
}

#[test]
fn a_change_of_paths_passes_the_check_only_if_a_path_is_known_to_work() {
    let lab = up("--nodes 3 --pods 1");
    wait_for_states(&lab, ["healthy"; 3]);
    let check = |key: &str, value: Value| with_file(&lab, "plan --check", &network_with(&lab, key, value));
    assert_has(&check("pools", json!([{"cidr": "10.244.0.0/15"}])), 0, &["10.244.0.0/15"]);
    assert_has(&check("paths", json!(["direct", "vxlan"])), 0, &[]);
    assert_has(&check("paths", json!(["direct"])), 1, &["no path is known to work"]);
    assert_has(&check("paths", json!(["sleeve"])), 0, &[]);
    fault(&lab, "block-udp 8473 n1 n2");
    assert_has(&check("paths", json!(["sleeve"])), 1, &["may cut traffic to n2:", "blocks UDP port 8473"]);

    lab.on_node(
        "n2",
        &[
            "nft",
            "add table inet x; add chain inet x c { type filter hook forward priority 0; policy drop; }",
        ],
    );
    eventually(&lab, "nodes", 0, &["unhealthy"]);
    assert_has(&check("paths", json!(["direct", "vxlan"])), 1, &["traffic of n2: not healthy now"]);

    fault(&lab, "stop n3");
    eventually(&lab, "status", 0, &["degraded", "peer n3: its agent is down"]);
    assert_has(&check("paths", json!(["direct", "vxlan"])), 1, &["n3: no agent is running there"]);
}

#[test]
fn typing_mistakes_in_policies_are_named() {
    let lab = up("--preset canal --nodes 2 --pods 0");
    add_pods(&lab, &["clinet@n1", "web@n2"]);
    wait_for_pods(&lab, &["web"]);
    for verb in ["plan", "apply"] {
        assert_has(&with_file(&lab, verb, &only_from("wbe", &[])), 0, &["app=wbe matches no pod"]);
    }
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("a.yaml"), only_from("web", &[]).replace("NetworkPolicy", "NetworkPolcy"))
        .unwrap();
    assert_has(&on_n1(&lab, &format!("apply -f {}", folder.path().display())), 2, &["NetworkPolcy"]);

    with_file(&lab, "apply --wait", &only_from("web", &["client"])).ok();
    let texts = ["restricts ingress to web", "rule 0 wants app=client; pod clinet has app=clinet"];
    assert_has(&on_n1(&lab, "explain clinet web:80"), 1, &texts);
    assert_eq!(lab.ask("n1", &["endpoints"])[0]["labels"]["app"], "clinet");
}

#[test]
fn running_pods_keep_working_when_their_segment_becomes_routed() {
    let lab = up("--preset weave --nodes 2 --pods 1");
    wait_for_pods(&lab, &["p2"]);
    let routed = network_with(&lab, "attachment", "routed");
    assert_has(
        &with_file(&lab, "apply --wait", &routed),
        0,
        &["would interrupt the running pods", "default/p2"],
    );
    assert!(lab.full_within(REPORT_TIMEOUT).is_some());
}

#[test]
fn a_pool_that_covers_a_route_of_the_machine_is_named() {
    let lab = up("--nodes 1 --pods 0");
    lab.on_node("n1", &["ip", "route", "add", "10.0.0.0/9", "via", "172.30.0.99"]);
    let pools = json!([{"cidr": "10.32.0.0/12"}]);
    assert_has(&with_file(&lab, "plan --check", &network_with(&lab, "pools", pools)), 1, &["10.0.0.0/9"]);

    // With `--socket`, `init` checks the machine that it runs on. It then changes nothing, because a network already exists.
    let (tartan, socket) = (lab.programs().join("tartan"), lab.file("n1", "tartand.sock"));
    let [tartan, socket] = [&tartan, &socket].map(|path| path.to_str().unwrap());
    let init =
        lab.lab(&["node", "exec", "n1", "--", tartan, "--socket", socket, "init", "--pool", "10.32.0.0/12"]);
    assert_has(&init, 2, &["route to 10.0.0.0/9", "choose another with --pool", "a network already exists"]);

    on_n1(&lab, "delete clusternetwork default").ok();
    assert_has(&on_n1(&lab, "init --pool 10.32.0.0/12"), 0, &["route to 10.0.0.0/9"]);
    eventually(&lab, "status", 0, &["overlaps this machine's route to 10.0.0.0/9"]);
}

#[test]
fn running_pods_keep_working_when_their_network_changes_to_or_from_a_segment() {
    for (from, to) in [("weave", "flannel"), ("flannel", "weave")] {
        let lab = up(&format!("--preset {from} --family dual --store gossip --nodes 2 --pods 1"));
        let changed = network_with(&lab, "preset", to);
        assert_has(&with_file(&lab, "plan --check", &changed), 1, &["would interrupt the running pods"]);
        assert_has(&with_file(&lab, "apply --wait", &changed), 0, &["would interrupt the running pods"]);
        assert!(lab.full_within(REPORT_TIMEOUT).is_some(), "from {from} to {to}");
        lab.wait_until_healthy(&["n1", "n2"]);
        let addresses = lab.in_pod("default/p1", &["ip", "-o", "address", "show", "eth0", "scope", "global"]);
        assert_eq!(addresses.lines().count(), 2, "{addresses}");
    }
}

#[test]
fn a_pod_of_an_earlier_pool_does_not_keep_its_node_from_getting_a_block() {
    let lab = up("--store gossip --nodes 1 --pods 1");
    lab.apply("default", "{preset: weave, encryption: 'off', pools: [{cidr: 10.32.0.0/12}]}").ok();
    wait_until("n1 has a block of the new pool", REPORT_TIMEOUT, || {
        lab.status("n1")["networks"][0]["blocks"].to_string().contains("10.32.")
    });
    add_pods(&lab, &["new@n1"]);
    assert!(lab.addresses("default/new")[0].to_string().starts_with("10.32."));
}
