//! Compares the settings that an agent has in force with a ClusterNetwork.

use serde_json::{Value, json};

use crate::Lab;

/// The keys of a ClusterNetwork that still load, but have no effect.
pub(crate) const RETIRED_KEYS: [&str; 3] =
    ["dockerUserRules", "missingPolicyTypes", "announceOnAllInterfaces"];

/// Returns a `spec` with the values that the changelog states for absent and retired keys.
pub fn with_absent_keys(stored: &Value, is_kubernetes: bool) -> Value {
    let is_uplink = is_kubernetes && stored["preset"] == "calico";
    let mut spec = json!({
        "encryption": if stored["preset"] == "weave" { "required" } else { "off" },
        "wireguardFallback": stored["authentication"] == "nodeKeys",
        "lookupRenewal": true,
        "fastPath": "auto",
        "flowLog": true,
        "services": false,
        "nodeSourceAddress": if is_uplink { "uplink" } else { "block" },
        "dockerUserRules": true,
        "missingPolicyTypes": "both",
        "announceOnAllInterfaces": true,
    });
    // Without policies, the key has no effect.
    if stored["preset"] != "flannel" {
        spec["egressToNode"] = json!("policy");
    }
    for (key, value) in stored.as_object().unwrap() {
        if !RETIRED_KEYS.contains(&key.as_str()) {
            spec[key] = value.clone();
        }
    }
    spec
}

impl Lab {
    /// Replaces the network `default` in a lab's SQLite store with one that has no recorded defaults, as early releases stored it.
    #[track_caller]
    pub fn store_bare_network(&self, more: &Value) {
        let mut network = self.ask("n1", &["get", "clusternetwork"])[0].take();
        let spec = network["spec"].as_object_mut().unwrap();
        spec.retain(|key, _| ["preset", "pools", "attachment"].contains(&key.as_str()));
        spec.extend(more.as_object().unwrap().clone());
        self.write_entries(&[("network/default".into(), Some(network.to_string().into_bytes()))]);
    }

    /// Returns the settings of the network `default` that `spec` would change on a node, as `tartan plan` lists them.
    #[track_caller]
    pub fn changed_settings(&self, node: &str, spec: &Value) -> Vec<String> {
        let metadata = json!({"name": "default"});
        let network = json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": metadata, "spec": spec});
        let file = self.file(node, "settings.json");
        std::fs::write(&file, network.to_string()).unwrap();
        let plan = self.verb(node, &["plan", "-f", file.to_str().unwrap(), "-o", "json"]).json();
        serde_json::from_value(plan["changes"].clone()).unwrap()
    }

    /// Asserts that the network `default` has the settings of `spec` in force on a node.
    #[track_caller]
    pub fn assert_settings(&self, node: &str, spec: &Value) {
        let changes = self.changed_settings(node, spec);
        assert!(changes.is_empty(), "{node} differs from {spec}: {changes:?}");
    }
}
