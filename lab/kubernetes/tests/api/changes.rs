//! Tests of ClusterNetwork changes that would cause an outage.

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, run};
use tartan_netlab::agent;
use tartan_scenarios::wait_until;

use crate::stage::{RANGES, SYNC_TIMEOUT, on_newest, wait_until_full};

fn kubectl(agents: &Agents, words: &[&str]) -> String {
    run(&mut agents.control().kubectl(words)).unwrap()
}

/// Patches the ClusterNetwork, and returns the `Accepted` condition that the agents report for the new generation.
#[track_caller]
pub(crate) fn edit(agents: &Agents, spec: &Value) -> Value {
    kubectl(
        agents,
        &[
            "patch",
            "clusternetwork",
            "default",
            "--type=merge",
            "--patch",
            &json!({"spec": spec}).to_string(),
        ],
    );
    wait_until("the agents have checked the change", SYNC_TIMEOUT, || !verdict(agents).is_null());
    verdict(agents)
}

fn verdict(agents: &Agents) -> Value {
    let network: Value =
        serde_json::from_str(&kubectl(agents, &["get", "clusternetwork", "default", "--output=json"]))
            .unwrap();
    let is_current = |it: &&Value| {
        it["type"] == "Accepted" && it["observedGeneration"] == network["metadata"]["generation"]
    };
    network["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .find(is_current)
        .cloned()
        .unwrap_or_default()
}

#[test]
fn a_change_that_causes_an_outage_waits_for_confirmation() {
    on_newest("held", &RANGES, &[], |agents| {
        for (node, pod) in [("n1", "one"), ("n2", "two")] {
            agents.add_pod(node, pod, &[]).unwrap();
        }
        wait_until_full(agents);
        let has_condition = |code: &str| {
            let status = agent::status(agents.name(), &"n1".parse().unwrap()).unwrap();
            !status.healthy && status.conditions.iter().any(|condition| condition.code == code)
        };
        let held = edit(agents, &json!({"encryption": "required"}));
        assert!(
            held["reason"] == "Held"
                && held["message"].as_str().unwrap().contains("until then: required encryption"),
            "{held}"
        );
        wait_until("status reports the held change", SYNC_TIMEOUT, || has_condition("ChangeHeld"));
        wait_until_full(agents);
        assert_eq!(edit(agents, &json!({"encryption": null, "mtu": 1400}))["status"], "True");

        let services =
            kubectl(agents, &["get", "servicecidr", "kubernetes", "--output=jsonpath={.spec.cidrs[0]}"]);
        let pools = kubectl(agents, &["get", "clusternetwork", "default", "--output=jsonpath={.spec.pools}"]);
        let pools: Value = serde_json::from_str(&pools).unwrap_or_default();
        let conflict =
            edit(agents, &json!({"pools": [{"cidr": "10.244.0.0/16"}, {"cidr": services, "blockSize": 26}]}));
        assert_eq!(conflict["reason"], "Conflict", "{conflict}");

        let held = edit(agents, &json!({"pools": pools, "encryption": "required"}));
        let (_, command) = held["message"].as_str().unwrap().split_once("anyway: kubectl ").unwrap();
        kubectl(agents, &command.split(' ').collect::<Vec<_>>());
        wait_until("the confirmed change is in force", SYNC_TIMEOUT, || {
            verdict(agents)["status"] == "True" && has_condition("PasswordFileUnusable")
        });
    });
}
