//! Tests that a network has the same settings, whichever tool has created it.

use std::net::UdpSocket;

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, NAMESPACE, run};
use tartan_scenarios::{Capture, Lab, inside, wait_until};

use crate::stage::{
    RANGES, SYNC_TIMEOUT, answers, netns, network, on_newest, replace_network, wait_for_condition,
};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart");
const POOL: &str = "10.244.0.0/16";

/// Returns the `spec` that `tartan apply` stores for a preset, without the keys that depend on the store.
fn applied_spec(preset: &str) -> Value {
    let pools = format!("pools=[{{cidr: {POOL}}}]");
    let lab = Lab::beside("t-applied", &["--preset", preset, "--nodes", "1", "--pods", "0", "--set", &pools]);
    let mut spec = lab.ask("n1", &["get", "clusternetwork"])[0]["spec"].take();
    for key in ["services", "authentication", "wireguardFallback"] {
        spec.as_object_mut().unwrap().remove(key);
    }
    spec
}

/// Renders the chart with Helm, and runs its installer with its ConfigMap.
fn create_with_helm(agents: &Agents, preset: &str) {
    let values = format!("--set=network.preset={preset},network.pools[0].cidr={POOL}");
    let rendered = run(&mut agents.control().helm(&["template", "tartan", CHART, &values])).unwrap();
    let objects: Vec<Value> = serde_saphyr::from_multiple(&rendered).unwrap();
    let config = objects.into_iter().find(|object| object["data"]["network.yaml"].is_string()).unwrap();
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    agents.write(&[namespace, config.clone()]).unwrap();
    agents.run_installer(config["data"]["network.yaml"].as_str().unwrap()).unwrap();
}

fn create_with_kubectl(agents: &Agents, preset: &str) {
    agents.write(&[network(&json!({"preset": preset, "pools": [{"cidr": POOL}]}))]).unwrap();
}

#[test]
fn apply_kubectl_and_helm_create_networks_with_the_same_settings() {
    on_newest("settings", &RANGES[..1], &[], |agents| {
        let lab = Lab::borrowed(&agents.name().to_string());
        for preset in ["flannel", "canal", "calico", "weave"] {
            let mut applied = applied_spec(preset);
            for create in [create_with_kubectl, create_with_helm] {
                replace_network(agents, &["n1"], || create(agents, preset));
                wait_until("n1 serves the network", SYNC_TIMEOUT, || !lab.blocks("n1", "n1").is_empty());
                lab.assert_settings("n1", &applied);
            }
            applied["flowLog"] = false.into();
            assert_eq!(lab.changed_settings("n1", &applied).len(), 1, "the comparison finds a difference");
        }
    });
}

#[test]
fn a_weave_network_from_kubectl_sends_no_plain_text() {
    const TEXT: &str = "readable-on-the-wire";
    on_newest("weave", &RANGES, &[], |agents| {
        let lab = Lab::borrowed(&agents.name().to_string());
        replace_network(agents, &["n1", "n2"], || create_with_kubectl(agents, "weave"));
        let (is_healthy, message) = wait_for_condition(&lab, "n1", "PasswordFileUnusable");
        assert!(!is_healthy && message.contains("authentication: nodeKeys"), "{message}");
        agents.add_pod("n1", "client", &[]).unwrap();
        let server = agents.add_pod("n2", "server", &[]).unwrap().addresses[0];
        let client = netns(agents, "client");
        let send =
            |from, to| inside(from, || UdpSocket::bind("0.0.0.0:0")?.send_to(TEXT.as_bytes(), (to, 80)));
        let wire = Capture::start(&lab.netns_name("n1"), &["-A", "udp"]);

        send(&client, server).ok();
        assert!(!answers(&client, server), "pods are connected without keys");
        crate::changes::edit(agents, &json!({"authentication": "nodeKeys"}));
        wait_until("the pods are connected", SYNC_TIMEOUT, || answers(&client, server));
        send(&client, server).unwrap();
        assert!(answers(&client, server));
        // The node's own datagram comes last, and shows that the capture finds plain text.
        let marker = format!("{TEXT}-from-the-node");
        let n2 = tartan_scenarios::Place::node(&lab, "n2").address;
        inside(&lab.netns("n1"), || UdpSocket::bind("0.0.0.0:0")?.send_to(marker.as_bytes(), (n2, 80)))
            .unwrap();
        wait_until("the capture has the node's datagram", SYNC_TIMEOUT, || wire.text().contains(&marker));
        assert!(
            wire.text().split(&marker).next().is_some_and(|before| !before.contains(TEXT)),
            "{}",
            wire.text()
        );
    });
}
