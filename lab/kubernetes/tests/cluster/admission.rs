//! Tests that an agent's token can change only the objects of its own node.

use serde_json::{Value, json};
use tartan_kubernetes::NAMESPACE;
use tartan_scenarios::wait_until;

use crate::common::{Restore, Shared, WAIT_TIMEOUT};

const AGENTS: &str = "system:serviceaccount:tartan-system:tartan";

/// A client that sends dry-run requests with the token of the agent on `n1`.
struct Agent<'a> {
    cluster: &'a Shared,
    token: String,
}

impl Agent<'_> {
    fn new(cluster: &Shared) -> Agent<'_> {
        let pods = ["get", "pods", "--namespace", NAMESPACE, "--selector=app.kubernetes.io/name=tartan"];
        let pods = cluster.json(&[&pods[..], &["--field-selector=spec.nodeName=n1"]].concat());
        let pod = format!("--bound-object-name={}", pods["items"][0]["metadata"]["name"].as_str().unwrap());
        // The kubelet requests the same kind of token for the pod.
        let token = cluster.ok(&[
            "create",
            "token",
            "tartan",
            "--namespace",
            NAMESPACE,
            "--bound-object-kind=Pod",
            &pod,
        ]);
        Agent { cluster, token: token.trim().into() }
    }

    fn try_request(&self, words: &[&str]) -> Result<(), String> {
        let config = self.cluster.json(&["config", "view", "--minify", "--raw", "--flatten"]);
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "agent",
            "clusters": [{"name": "lab", "cluster": config["clusters"][0]["cluster"]}],
            "users": [{"name": "agent", "user": {"token": self.token}}],
            "contexts": [{"name": "agent", "context": {"cluster": "lab", "user": "agent"}}],
        });
        let file = self.write("agent.json", &config);
        let flags = ["--kubeconfig", file.as_str(), "--dry-run=server"];
        self.cluster.kubectl(&[words, &flags].concat()).map(drop).map_err(|error| format!("{error:#}"))
    }

    fn patch(&self, object: &str, patch: &Value) -> Result<(), String> {
        let words: Vec<&str> = object.split(' ').collect();
        self.try_request(&[&["patch"], words.as_slice(), &["--patch", &patch.to_string()]].concat())
    }

    /// Writes the `status` subresource with server-side apply. `kubectl patch` would read it first, which agents are not
    /// allowed to do.
    fn apply_status(&self, kind: &str, name: &str, patch: &Value) -> Result<(), String> {
        let mut object = patch.clone();
        object["apiVersion"] = json!(if kind == "Node" { "v1" } else { "tartan.dev/v1alpha1" });
        (object["kind"], object["metadata"]["name"]) = (json!(kind), json!(name));
        let flags = ["--server-side", "--force-conflicts", "--subresource=status", "--validate=false"];
        self.try_request(
            &[&["apply", "--filename", &self.write("object.json", &object)], &flags[..]].concat(),
        )
    }

    fn create(&self, object: &Value) -> Result<(), String> {
        self.try_request(&["create", "--filename", &self.write("object.json", object)])
    }

    fn write(&self, name: &str, content: &Value) -> String {
        let file = self.cluster.control().folder().join(name);
        std::fs::write(&file, content.to_string()).unwrap();
        file.display().to_string()
    }
}

#[track_caller]
fn assert_refused(outcome: Result<(), String>, by: &str) {
    let error = outcome.expect_err("the request was accepted");
    assert!(error.contains(by), "{error}");
}

#[test]
fn an_agent_can_change_only_its_own_node() {
    let Some(cluster) = Shared::find() else { return };
    let (agent, policy) = (Agent::new(&cluster), "an agent may");
    let open = json!({"spec": {"policy": false, "encryption": "off"}});
    assert_refused(agent.patch("clusternetwork default --type=merge", &open), "cannot patch");
    assert_refused(agent.try_request(&["delete", "clusternetwork", "default"]), "cannot delete");
    let network =
        json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": {"name": "a"}});
    assert_refused(agent.create(&network), policy);
    wait_until("agents have recorded the network", WAIT_TIMEOUT, || {
        cluster.json(&["get", "clusternetwork", "default"]).to_string().contains("LastAccepted")
    });
    let record = json!({"type": "LastAccepted", "status": "True", "observedGeneration": 0, "message": "{}"});
    assert_refused(
        agent.apply_status("ClusterNetwork", "default", &json!({"status": {"conditions": [record]}})),
        policy,
    );

    let condition =
        |kind: &str| json!({"status": {"conditions": [{"type": kind, "status": "False", "reason": "Test"}]}});
    for node in ["n1", "n2"] {
        for patch in [
            json!({"metadata": {"labels": {"steered": "yes"}}}),
            json!({"metadata": {"annotations": {"projectcalico.org/ASNumber": "1"}}}),
            json!({"status": {"allocatable": {"pods": "0"}}}),
            condition("Ready"),
        ] {
            assert_refused(agent.apply_status("Node", node, &patch), policy);
        }
    }
    let flannel = json!({"metadata": {"annotations": {"flannel.alpha.coreos.com/backend-type": "vxlan"}}});
    let calico =
        json!({"metadata": {"annotations": {"projectcalico.org/VXLANTunnelMACAddr": "02:00:00:00:00:01"}}});
    for patch in [condition("NetworkUnavailable"), flannel, calico] {
        agent.apply_status("Node", "n1", &patch).unwrap();
        assert_refused(agent.apply_status("Node", "n2", &patch), policy);
    }

    let pods = cluster.namespace("admission");
    pods.pods(&["one@n2"]);
    wait_until("n2 has published its pod", WAIT_TIMEOUT, || {
        cluster.kubectl(&["get", "nodeendpoints", "n2"]).is_ok()
    });
    for kind in ["nodestate", "nodeendpoints"] {
        assert_refused(agent.try_request(&["delete", kind, "n2"]), policy);
    }
    let key = json!({"spec": {"node": {"sleeve": {"port": 8473, "key": "0".repeat(64)}}}});
    agent.patch("nodestate n1 --type=merge", &key).unwrap();
    assert_refused(agent.patch("nodestate n2 --type=merge", &key), policy);
    assert_refused(agent.apply_status("NodeState", "n2", &condition("Ready")), policy);
    assert_refused(
        agent.patch("nodestate n1 --type=merge", &json!({"spec": {"node": {"name": "n2"}}})),
        policy,
    );
    for metadata in [json!({"ownerReferences": []}), json!({"finalizers": ["example.com/stay"]})] {
        assert_refused(agent.patch("nodestate n1 --type=merge", &json!({"metadata": metadata})), policy);
    }
    let owners = cluster.json(&["get", "nodestate", "n1"])["metadata"]["ownerReferences"].take();
    let block = |node: &str| {
        let spec =
            json!({"network": "default", "cidr": "10.244.99.0/24", "node": "1".repeat(32), "nodeName": node});
        json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "AddressBlock", "metadata": {"name": "b", "ownerReferences": owners}, "spec": spec})
    };
    agent.create(&block("n1")).unwrap();
    assert_refused(agent.create(&block("n2")), policy);
}

#[test]
fn status_warns_if_the_admission_policy_is_missing() {
    let Some(cluster) = Shared::find() else { return };
    let warns = || {
        let output = cluster.control().kubectl(&["tartan", "status"]).output().unwrap();
        String::from_utf8_lossy(&output.stderr).contains("admissionPolicy=false")
    };
    assert!(!warns());
    let binding = ["validatingadmissionpolicybinding", "tartan-agents"];
    let mut saved = cluster.json(&["get", binding[0], binding[1]]);
    saved["metadata"] = json!({"name": binding[1]});
    let _restore = Restore(|| cluster.apply(&saved.to_string()).unwrap());
    cluster.ok(&["delete", binding[0], binding[1]]);
    assert!(warns());
}

#[test]
fn agents_may_not_write_the_status_of_services_without_load_balancers() {
    let Some(cluster) = Shared::find() else { return };
    let question = ["auth", "can-i", "patch", "services", "--subresource=status", "--as", AGENTS];
    let answer = cluster.control().kubectl(&question).output().unwrap().stdout;
    assert_eq!(String::from_utf8_lossy(&answer).trim(), "no");
}

#[test]
fn the_definitions_of_users_objects_cannot_be_deleted() {
    let Some(cluster) = Shared::find() else { return };
    for name in ["clusternetworks.tartan.dev", "egressgateways.tartan.dev"] {
        let output =
            cluster.control().kubectl(&["delete", "crd", name, "--dry-run=server"]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("tartan-crds"), "{output:?}");
    }
}
