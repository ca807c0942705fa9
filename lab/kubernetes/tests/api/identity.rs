//! Tests that agents authenticate with a service account token, and get their own priority level in the API server.

use std::fs;

use tartan_kubernetes::proxy::Faults;
use tartan_kubernetes::{Agents, TOKENS, feed, run};
use tartan_scenarios::wait_until;

use crate::answers::only_from;
use crate::stage::{RANGES, SYNC_TIMEOUT, answers, netns, on_1_20, on_newest};

/// The API Priority and Fairness objects that give agents their own priority level in the API server.
const FLOW_CONTROL: &str = include_str!("../../../../deploy/flow-control.yaml");

/// Checks that agents find the API server through the in-cluster configuration, and switch to a new token as soon as the old
/// one is rejected.
fn renew_tokens(agents: &Agents) {
    let files = ["n1", "n2"].map(|node| agents.restart_as_in_pod(&node.parse().unwrap()).unwrap());
    agents.wait().unwrap();
    let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
    agents.write(&[only_from("friend")]).unwrap();
    agents.add_pod("n2", "foe", &[("app", "foe")]).unwrap();
    wait_until("the policy is enforced", SYNC_TIMEOUT, || !answers(&netns(agents, "foe"), web));

    let [old, new] = TOKENS;
    agents.proxy().set(Faults { expired_token: Some(old.into()), ..Faults::default() }).unwrap();
    wait_until("the agents log that their token is rejected", SYNC_TIMEOUT, || {
        let log = |node: &str| fs::read_to_string(agents.name().files(&node.parse().unwrap()).log()).unwrap();
        ["n1", "n2"].iter().all(|node| log(node).contains("Unauthorized"))
    });
    assert!(!answers(&netns(agents, "foe"), web), "the policy stays enforced while the token is rejected");
    files.iter().for_each(|file| fs::write(file, new).unwrap());
    // This needs the new token on both nodes: one agent must publish the new pod, and the other must read it.
    agents.add_pod("n2", "friend", &[("app", "friend")]).unwrap();
    wait_until("a new pod is allowed", SYNC_TIMEOUT, || answers(&netns(agents, "friend"), web));
    agents.wait().unwrap();
}

#[test]
fn agents_use_in_cluster_config_and_a_renewed_token() {
    on_newest("identity", &RANGES, &[], renew_tokens);
}

#[test]
#[ignore = "cargo xtask soak"]
fn agents_take_a_renewed_token_on_kubernetes_1_20() {
    on_1_20("identity", &RANGES, renew_tokens);
}

/// Kubernetes 1.20 serves the flow control kinds only as `v1beta1`, so the test changes the manifest's API version.
#[test]
#[ignore = "cargo xtask soak"]
fn agents_get_their_own_priority_level_on_kubernetes_1_20() {
    let objects = FLOW_CONTROL.replace("k8s.io/v1\n", "k8s.io/v1beta1\n");
    on_1_20("share", &[], |agents| check_priority_level(agents, &objects));
}

#[test]
fn agents_get_their_own_priority_level() {
    on_newest("share", &[], &[], |agents| check_priority_level(agents, FLOW_CONTROL));
}

fn check_priority_level(agents: &Agents, objects: &str) {
    let control = agents.control();
    feed(&mut control.kubectl(&["apply", "--filename=-"]), objects).unwrap();
    // The server returns the priority level's UID in a header of every response, even if it rejects the request.
    let is_in_share = |user: &str| {
        let words = ["get", "prioritylevelconfiguration", "tartan", "--output=jsonpath={.metadata.uid}"];
        let share = run(&mut control.kubectl(&words)).unwrap();
        let ask = control.kubectl(&["get", "--raw", "/api/v1/nodes", "--v=8", "--as", user]).output();
        String::from_utf8_lossy(&ask.unwrap().stderr).contains(&share)
    };
    wait_until("the agents' requests use the priority level", SYNC_TIMEOUT, || {
        is_in_share("system:serviceaccount:tartan-system:tartan")
    });
    assert!(!is_in_share("system:serviceaccount:default:default"));
}
