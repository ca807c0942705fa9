//! Tests of special pods: terminating pods, host-network pods, and pods that the API does not report.

use std::path::Path;

use serde_json::{Value, json};
use tartan_kubernetes::proxy::{Faults, Refusal};
use tartan_kubernetes::{Agents, PLAIN, feed, run};
use tartan_scenarios::{run as run_program, wait_until};

use crate::answers::only_from;
use crate::stage::{RANGES, SYNC_TIMEOUT, answers, netns, on_newest, wait_until_full};

#[test]
fn policies_cover_terminating_pods_and_treat_host_network_pods_as_the_node() {
    on_newest("pods", &RANGES, &[], |agents| {
        let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        agents.add_pod("n2", "friend", &[("app", "friend")]).unwrap();
        agents.add_pod("n2", "foe", &[("app", "foe")]).unwrap();
        wait_until_full(agents);
        let node = Path::new(tartan_kernel::netns::DIRECTORY).join(agents.name().netns("n2"));
        let clients = [netns(agents, "friend"), netns(agents, "foe"), node];
        let verdicts = || clients.each_ref().map(|client| answers(client, web));
        assert_eq!(verdicts(), [true; 3]);
        agents.write(&[only_from("friend")]).unwrap();
        wait_until("the policy is enforced", SYNC_TIMEOUT, || verdicts() == [true, false, false]);

        add_friend_in_hosts_network(agents);
        // There is no kubelet, so the deleted pods stay in `Terminating`.
        let kubectl = |words: &[&str]| run(&mut agents.control().kubectl(words)).unwrap();
        kubectl(&["delete", "pod", "web", "friend", "--wait=false"]);
        let deleted = kubectl(&["get", "pods", "--output=jsonpath={.items[*].metadata.deletionTimestamp}"]);
        assert_eq!(deleted.split_whitespace().count(), 2, "{deleted}");
        // Synchronize: once the agents know these later pods, they have also processed and published the changes above.
        agents.add_pod("n1", "later", &[]).unwrap();
        agents.add_pod("n2", "last", &[("app", "friend")]).unwrap();
        wait_until("the last pod is allowed", SYNC_TIMEOUT, || answers(&netns(agents, "last"), web));
        assert_eq!(verdicts(), [true, false, false]);
        let lab = agents.name().to_string();
        let words = ["--lab", &lab, "--node", "n2", "explain", "default/of-host", "default/web:80"];
        assert!(run_program("tartan", words).stderr.contains("no pod default/of-host"));
        wait_until("each node has read the other's health from the API", SYNC_TIMEOUT, || {
            let nodes = run_program("tartan", ["--lab", &lab, "--node", "n2", "nodes", "-o", "json"]).json();
            nodes.as_array().unwrap().iter().all(|node| node["state"] == "healthy")
        });

        check_failed_add_reports_api_error(agents);
    });
}

/// Creates a `hostNetwork` pod on `n2` with the label `app: friend`, and sets its status. The pod's address is the source
/// address that the node uses to reach pods, so if policies matched this pod they would wrongly allow the node.
fn add_friend_in_hosts_network(agents: &Agents) {
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "of-host", "namespace": "default", "labels": {"app": "friend"}},
        "spec": {
            "nodeName": "n2",
            "hostNetwork": true,
            "automountServiceAccountToken": false,
            "containers": [{"name": "c", "image": PLAIN}],
        },
    });
    agents.write(&[pod]).unwrap();
    let nodes =
        run_program("tartan", ["--lab", &agents.name().to_string(), "--node", "n1", "nodes", "-o", "json"])
            .json();
    let node = nodes.as_array().unwrap().iter().find(|node| node["name"] == "n2").unwrap();
    let address = node["calls_pods_from"][0].as_str().unwrap();
    let path = "/api/v1/namespaces/default/pods/of-host/status";
    let pod = run(&mut agents.control().kubectl(&["get", "--raw", path])).unwrap();
    let mut pod: Value = serde_json::from_str(&pod).unwrap();
    pod["status"] = json!({"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]});
    let replace = ["replace", "--raw", path, "--filename=-"];
    feed(&mut agents.control().kubectl(&replace), &pod.to_string()).unwrap();
}

fn check_failed_add_reports_api_error(agents: &Agents) {
    let refusal = Some(Refusal { status: 504, retry_after: None });
    agents.proxy().set(Faults { refusal, ..Faults::default() }).unwrap();
    agents.proxy().hang_up().unwrap();
    let error = format!("{:#}", agents.add_pod("n1", "unknown", &[]).unwrap_err());
    assert!(error.contains("has not reported this Pod") && error.contains("504"), "{error}");
}
