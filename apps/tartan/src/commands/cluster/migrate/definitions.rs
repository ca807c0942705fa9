//! Adds the fields for DNS names to the CRDs that Calico Open Source leaves behind. The API server drops a field that a CRD
//! lacks, and a rule without its `domains` allows every address.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::objects::name;
use crate::client::kubectl::{Kubectl, items, text};
use crate::output::say;

/// The path from the schema of a policy's `spec` to the keys of a rule's destination.
const DESTINATION: &str = "/egress/items/properties/destination/properties";

pub(super) fn add_dns_names(cluster: &Kubectl) -> Result<()> {
    for definition in cluster.list(&["customresourcedefinitions"])? {
        let patch = patch(&definition);
        if patch.is_empty() {
            continue;
        }
        let (name, patch) = (name(&definition), json!(patch).to_string());
        cluster
            .run(&["patch", "customresourcedefinition", name, "--type=json", "--patch", &patch], &[])
            .with_context(|| format!("cannot add the fields for DNS names to the CRD {name}"))?;
        say(format_args!("added the fields for DNS names to the CRD {name}"));
    }
    Ok(())
}

/// Returns the JSON patch that adds the missing fields to a CRD.
fn patch(definition: &Value) -> Vec<Value> {
    if !matches!(text(definition, "/spec/group"), Some("crd.projectcalico.org" | "projectcalico.org")) {
        return Vec::new();
    }
    let is_set = text(definition, "/spec/names/kind").is_some_and(|kind| kind.ends_with("NetworkSet"));
    let (parent, key) = if is_set { ("", "allowedEgressDomains") } else { (DESTINATION, "domains") };
    let field = json!({"type": "array", "nullable": true, "items": {"type": "string"}});
    let mut patch = Vec::new();
    for version in 0..items(definition, "/spec/versions").count() {
        let parent =
            format!("/spec/versions/{version}/schema/openAPIV3Schema/properties/spec/properties{parent}");
        if definition.pointer(&parent).is_some_and(|keys| keys.get(key).is_none()) {
            patch.push(json!({"op": "add", "path": format!("{parent}/{key}"), "value": field}));
        }
    }
    patch
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(group: &str, kind: &str, keys: &Value) -> Vec<String> {
        let version = json!({"schema": {"openAPIV3Schema": {"properties": {"spec": {"properties": keys}}}}});
        let definition = json!({"spec": {"group": group, "names": {"kind": kind}, "versions": [version]}});
        let path =
            |step: &Value| text(step, "/path").unwrap().split_once("spec/properties").unwrap().1.to_owned();
        patch(&definition).iter().map(path).collect()
    }

    #[test]
    fn only_calicos_missing_fields_are_added() {
        let rules =
            |keys: Value| json!({"egress": {"items": {"properties": {"destination": {"properties": keys}}}}});
        let calico = "crd.projectcalico.org";
        assert_eq!(paths(calico, "NetworkPolicy", &rules(json!({}))), [format!("{DESTINATION}/domains")]);
        assert_eq!(paths(calico, "GlobalNetworkSet", &json!({})), ["/allowedEgressDomains"]);
        assert!(paths(calico, "NetworkPolicy", &rules(json!({"domains": {}}))).is_empty());
        assert!(paths(calico, "IPPool", &json!({})).is_empty());
        assert!(paths("example.com", "NetworkPolicy", &rules(json!({}))).is_empty());
    }
}
