//! Helpers for policy tests: creating labs with policy enabled, adding pods with an `app` label, and building and applying
//! policies.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::{Lab, programs};

/// Brings up a dual-stack lab with two nodes, policy enabled, and no pods.
#[track_caller]
pub fn lab(name: &str, attachment: &str) -> Lab {
    let attachment = format!("attachment={attachment}");
    let args = ["--preset", "canal", "--nodes", "2", "--pods", "0", "--family", "dual", "--set", &attachment];
    Lab::up(name, &args)
}

/// Creates pods in the namespace `default`, each given as `name@node`. Each pod's `app` label is its name.
#[track_caller]
pub fn add_pods(lab: &Lab, pods: &[&str]) {
    for pod in pods {
        let (name, node) = pod.split_once('@').expect("name@node");
        let label = format!("app={name}");
        lab.lab(&["pod", "add", name, "--node", node, "-l", &label]).ok();
    }
    crate::wait_for_pod_qdiscs();
}

/// Applies objects, and waits until every agent has programmed them into the kernel.
#[track_caller]
pub fn apply(lab: &Lab, objects: &str) {
    let mut tartan = Command::new(programs().join("tartan"));
    tartan.args(["--lab", lab.name(), "--node", "n1", "apply", "--wait", "-f", "-"]);
    let mut child = tartan.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("tartan should start");
    child.stdin.take().expect("a pipe").write_all(objects.as_bytes()).expect("to write");
    assert!(child.wait().expect("tartan should exit").success(), "{objects}");
}

/// Returns the YAML of a NetworkPolicy that allows ingress to the pods of `app` only from the pods of the apps in `from`.
pub fn only_from(app: &str, from: &[&str]) -> String {
    let peers: Vec<String> =
        from.iter().map(|app| format!("{{podSelector: {{matchLabels: {{app: {app}}}}}}}")).collect();
    let rules = match peers.is_empty() {
        true => "[]".into(),
        false => format!("[{{from: [{}]}}]", peers.join(", ")),
    };
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: to-{app}}}\nspec:\n  \
         podSelector: {{matchLabels: {{app: {app}}}}}\n  policyTypes: [Ingress]\n  ingress: {rules}\n"
    )
}

/// Returns the store entry of a NetworkPolicy in the namespace `default`. It allows ingress to pods with the label `to`, such
/// as `app=web`, only from pods with the label `from`. If `from` is `None`, it denies all ingress.
pub fn entry(name: &str, to: &str, from: Option<&str>) -> (String, Option<Vec<u8>>) {
    let labels = |label: &str| {
        let (key, value) = label.split_once('=').expect("key=value");
        serde_json::json!({"matchLabels": {key: value}})
    };
    let rules: Vec<_> =
        from.iter().map(|from| serde_json::json!({"from": [{"podSelector": labels(from)}]})).collect();
    let policy = serde_json::json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"podSelector": labels(to), "policyTypes": ["Ingress"], "ingress": rules},
    });
    (format!("policy/default/{name}"), Some(policy.to_string().into_bytes()))
}
