//! Writes the AuthorizationPolicies that make Istio enforce what its tunnel hides from the kernel.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tartan_model::ObjectName;

use super::{PROVIDER, TRUST_DOMAIN};

/// The ports that a rule denies. Istio has no port ranges.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeniedPorts {
    All,
    Only(BTreeSet<u16>),
    AllBut(BTreeSet<u16>),
}

/// Returns the name by which policies know the pods of a service account.
pub fn principal(namespace: &str, account: &str) -> String {
    format!("{TRUST_DOMAIN}/ns/{namespace}/sa/{account}")
}

/// Returns a DENY policy for a workload, with one rule for each set of ports and its clients' principals. Returns `None` if no
/// label can select the workload. A rule for most of the `known` principals also covers all that are added later.
pub fn port_restriction(
    (namespace, workload): (&str, &str),
    labels: &BTreeMap<String, String>,
    rules: &BTreeMap<DeniedPorts, BTreeSet<String>>,
    known: &BTreeSet<String>,
) -> Option<String> {
    // Istio does not see the labels that Tartan assumes, and its own ones change.
    let mut labels = labels.clone();
    labels.retain(|key, _| !key.contains("tartan.dev/") && !key.contains("istio.io/"));
    if labels.is_empty() {
        return None;
    }
    let mut text = header(namespace, &format!("{}-ports", workload.to_ascii_lowercase().replace('_', "-")));
    text += &format!("  selector: {{matchLabels: {}}}\n  action: DENY\n  rules:\n", json!(labels));
    for (ports, principals) in rules {
        let others = Vec::from_iter(known.difference(principals));
        let source = match others.len() {
            0 => r#"principals: ["*"]"#.to_owned(),
            count if count < principals.len() => {
                format!(r#"principals: ["*"], notPrincipals: {}"#, json!(others))
            }
            _ => format!("principals: {}", json!(principals)),
        };
        text += &format!("  - from: [{{source: {{{source}}}}}]\n");
        let (key, ports) = match ports {
            DeniedPorts::All => continue,
            DeniedPorts::Only(ports) => ("ports", ports),
            DeniedPorts::AllBut(ports) => ("notPorts", ports),
        };
        let ports = Value::from_iter(ports.iter().map(u16::to_string));
        text += &format!("    to: [{{operation: {{{key}: {ports}}}}}]\n");
    }
    Some(text)
}

/// Returns the policy that makes a waypoint ask the agent.
pub fn asking(ObjectName { namespace, name }: &ObjectName) -> Option<String> {
    let header = header(namespace.as_ref()?.as_str(), &format!("{PROVIDER}-{name}"));
    let target = format!("{{group: gateway.networking.k8s.io, kind: Gateway, name: {}}}", json!(name));
    Some(format!(
        "{header}  targetRefs: [{target}]\n  action: CUSTOM\n  provider: {{name: {PROVIDER}}}\n  rules: [{{}}]\n"
    ))
}

fn header(namespace: &str, name: &str) -> String {
    let metadata = format!("{{name: {}, namespace: {}}}", json!(name), json!(namespace));
    format!("apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {metadata}\nspec:\n")
}
