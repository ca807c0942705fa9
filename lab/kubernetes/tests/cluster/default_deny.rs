//! Tests the steps of the default-deny guide, with a NodePort and the cluster's DNS server.

use std::net::IpAddr;

use serde_json::{Value, json};
use tartan_scenarios::wait_until;

use crate::common::{Restore, Shared, WAIT_TIMEOUT, ask};

const DEFINITIONS: &str = include_str!("../../../../deploy/calico-crds.yaml");
const STAGED: &str = "stagedkubernetesnetworkpolicies.projectcalico.org";
const NODE_PORT: u16 = 30_081;

#[test]
fn promoted_suggestions_keep_a_node_port_and_dns_working() {
    let Some(cluster) = Shared::find() else { return };
    let definitions: Vec<Value> = serde_saphyr::from_multiple(DEFINITIONS).unwrap();
    let definition = definitions.iter().find(|definition| definition["metadata"]["name"] == STAGED);
    cluster.apply(&definition.unwrap().to_string()).unwrap();
    let _restore = Restore(|| drop(cluster.kubectl(&["delete", "crd", STAGED])));
    let namespace = cluster.namespace("guide");
    let pods = namespace.pods(&["web@n1", "client@n2", "idle@n2"]);
    pods.iter().for_each(|pod| pod.answer().unwrap());
    let spec = json!({"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "nodePort": NODE_PORT}]});
    let metadata = json!({"name": "web", "namespace": "guide"});
    cluster
        .apply(
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}).to_string(),
        )
        .unwrap();
    let service: Vec<IpAddr> = serde_json::from_value(
        cluster.json(&["get", "service", "web", "--namespace=guide"])["spec"]["clusterIPs"].take(),
    )
    .unwrap();
    let [n1, n2] = cluster.nodes();
    let [first, second] = [&n1, &n2].map(|node| cluster.addresses(node).unwrap()[0]);
    let works = |from: &std::path::Path, address, port| {
        wait_until(&format!("{address} port {port} answers"), WAIT_TIMEOUT, || {
            ask(from, address, port).is_some()
        });
    };
    works(&n2.netns(), first, NODE_PORT);
    works(&pods[1].netns, service[0], 80);
    cluster.wait_for_name("guide", "client", &service);

    // The command fails if it sees the pings of an earlier test, because no NetworkPolicy can allow them.
    match cluster.kubectl(&["tartan", "policy", "suggest", "--since", "20s"]) {
        Ok(policies) => assert!(!policies.contains("coredns-observed"), "{policies}"),
        Err(error) => assert!(error.to_string().contains("coredns gets no policy"), "{error}"),
    }
    cluster
        .apply(&cluster.ok(&["tartan", "policy", "suggest", "-n", "guide", "--default-deny", "--staged"]))
        .unwrap();
    wait_until("the agents have the staged policies", WAIT_TIMEOUT, || {
        cluster
            .ok(&["tartan", "flows", "-n", "guide", "-o", "json"])
            .contains(r#""staged_verdict":"allowed""#)
    });
    assert!(!cluster.ok(&["tartan", "denied", "--staged"]).contains("observed traffic"));
    assert!(cluster.ok(&["tartan", "policy", "promote"]).contains("guide/default-deny enforced"));
    assert_eq!(cluster.json(&["get", STAGED, "--all-namespaces"])["items"], json!([]));

    wait_until("the quiet pod is isolated", WAIT_TIMEOUT, || ask(&pods[2].netns, service[0], 80).is_none());
    // Traffic was observed only on the first of these paths, but the suggested policies must allow all three.
    for (from, through) in [(&n2, first), (&n1, second), (&n2, second)] {
        works(&from.netns(), through, NODE_PORT);
    }
    works(&pods[1].netns, service[0], 80);
    cluster.wait_for_name("guide", "idle", &service);

    let names = "--output=jsonpath={.items[*].metadata.name}";
    let enforced = cluster.ok(&["get", "networkpolicies.networking.k8s.io", "--namespace=guide", names]);
    for name in enforced.split_whitespace().chain(["absent"]) {
        let metadata = json!({"name": name, "namespace": "guide"});
        let staged = json!({"apiVersion": "projectcalico.org/v3", "kind": "StagedKubernetesNetworkPolicy",
            "metadata": metadata, "spec": {"stagedAction": "Delete"}});
        cluster.apply(&staged.to_string()).unwrap();
    }
    cluster.ok(&["tartan", "policy", "promote", "-n", "guide", "--force"]);
    wait_until("the policies are gone", WAIT_TIMEOUT, || ask(&pods[2].netns, service[0], 80).is_some());
    assert!(!cluster.ok(&["tartan", "status", "-o", "json"]).contains("ChangeIncomplete"));
}
