//! The warnings of `policy lint` about empty conditions that match everything, as a template writes them for an empty list.
//! Kubernetes, Calico and Istio define that meaning, so the warnings change no exit code. Stored objects omit such conditions.

use serde_json::Value;
use tartan_objects::meta::Source;

use crate::output::say;

/// The API groups whose policies Tartan enforces.
const GROUPS: [&str; 3] = ["networking.k8s.io/", "projectcalico.org/", "security.istio.io/"];
/// The conditions of a rule that restrict nothing if they are an empty list or `null`.
const CONDITIONS: &str = "destination from hosts http ipBlocks matchLabels methods names namespaces nets paths \
    podSelector port ports principals protocols remoteIpBlocks requestPrincipals selector serviceAccounts services source to";

pub(super) fn warn(documents: &[(Value, Source)]) {
    for (document, source) in documents {
        for path in empty_conditions(document) {
            say(format_args!(
                "warning: {source}: {path} is empty, so it matches everything; fill it in, or remove it"
            ));
        }
    }
}

fn empty_conditions(document: &Value) -> Vec<String> {
    let mut found = Vec::new();
    let text = |key| document.get(key).and_then(Value::as_str).unwrap_or_default();
    let Some(spec) = document.get("spec") else { return found };
    if text("kind") == "Service" && spec.get("loadBalancerSourceRanges").is_some_and(is_empty) {
        found.push("spec.loadBalancerSourceRanges".into());
    }
    let is_policy = text("kind").ends_with("Policy") || text("kind") == "Profile";
    if !is_policy || !GROUPS.iter().any(|group| text("apiVersion").contains(group)) {
        return found;
    }
    for key in ["ingress", "egress", "rules"] {
        if let Some(rules) = spec.get(key) {
            search(rules, &format!("spec.{key}"), &mut found);
        }
    }
    found
}

fn search(value: &Value, path: &str, found: &mut Vec<String>) {
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        let path = format!("{path}[{index}]");
        search(item, &path, found);
        if item.is_null() {
            found.push(path);
        }
    }
    for (key, field) in value.as_object().into_iter().flatten() {
        let path = format!("{path}.{}", key.escape_debug());
        if is_empty(field) && CONDITIONS.split(' ').any(|condition| condition == key) {
            found.push(path);
        } else if key != "matchLabels" && key != "metadata" {
            search(field, &path, found);
        }
    }
}

/// An empty map does not count, because `{}` is the usual way to select everything.
fn is_empty(value: &Value) -> bool {
    value.is_null() || value.as_array().is_some_and(Vec::is_empty)
}
