//! Formats a suggested policy as a person would write it, with a comment for each rule.

use std::collections::BTreeSet;

use tartan_api::explain::Side;
use tartan_model::ProtocolNumber;

use super::{Labels, Peer, Policy, Rule};

/// Plain words that YAML 1.1 does not read as text (yaml.org/type).
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

/// Returns a Kubernetes NetworkPolicy, or its staged form, with this API version and kind.
pub(super) fn document(policy: &Policy, object_type: [&str; 2]) -> String {
    let types: Vec<&str> = policy.rules.keys().map(|side| words(*side).0).collect();
    let mut lines = header(object_type, &policy.name, &policy.namespace);
    lines.extend([
        match policy.selector.is_empty() {
            true => "  podSelector: {}".into(),
            false => format!("  podSelector:\n    matchLabels: {}", mapping(&policy.selector)),
        },
        format!("  policyTypes: [{}]", types.join(", ")),
    ]);
    for (side, rules) in &policy.rules {
        let (_, list, peers) = words(*side);
        lines.push(format!("  {list}:{}", if rules.is_empty() { " []" } else { "" }));
        for (name, rule) in rules {
            lines.push(format!("    # {}", name.escape_debug()));
            let start = (!rule.peers.is_empty()).then(|| format!("{peers}:"));
            let all = start.into_iter().chain(rule_lines(rule, &policy.namespace)).enumerate();
            lines.extend(all.map(|(at, line)| format!("    {} {line}", if at == 0 { '-' } else { ' ' })));
        }
    }
    lines.join("\n") + "\n"
}

/// Returns the lines of a document up to its `spec`.
pub(super) fn header([api_version, kind]: [&str; 2], name: &str, namespace: &str) -> Vec<String> {
    vec![
        format!("apiVersion: {api_version}"),
        format!("kind: {kind}"),
        "metadata:".into(),
        format!("  name: {}", scalar(name)),
        format!("  namespace: {}", scalar(namespace)),
        "spec:".into(),
    ]
}

/// Returns a direction's policy type, the key of its rules, and the key of a rule's peers.
fn words(side: Side) -> (&'static str, &'static str, &'static str) {
    match side {
        Side::Ingress => ("Ingress", "ingress", "from"),
        Side::Egress => ("Egress", "egress", "to"),
    }
}

fn rule_lines(rule: &Rule, own_namespace: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for peer in &rule.peers {
        match peer {
            Peer::AllPods => lines.push("  - namespaceSelector: {}".into()),
            Peer::Pods { namespace, selector } if namespace == own_namespace => {
                lines
                    .extend(["  - podSelector:".into(), format!("      matchLabels: {}", mapping(selector))]);
            }
            Peer::Pods { namespace, selector } => lines.extend([
                "  - namespaceSelector:".into(),
                "      matchLabels:".into(),
                format!("        kubernetes.io/metadata.name: {}", scalar(namespace)),
                "    podSelector:".into(),
                format!("      matchLabels: {}", mapping(selector)),
            ]),
            Peer::Range { cidr, except } if except.is_empty() => {
                lines.push(format!("  - ipBlock: {{cidr: \"{cidr}\"}}"))
            }
            Peer::Range { cidr, except } => {
                let except: Vec<String> = except.iter().map(|range| format!("\"{range}\"")).collect();
                lines.push(format!("  - ipBlock: {{cidr: \"{cidr}\", except: [{}]}}", except.join(", ")));
            }
        }
    }
    lines.push("ports:".into());
    for (protocol, first, last) in port_ranges(&rule.ports) {
        let end = if last > first { format!(", endPort: {last}") } else { String::new() };
        lines.push(format!(
            "  - {{protocol: {}, port: {first}{end}}}",
            ProtocolNumber(protocol).word().to_uppercase()
        ));
    }
    lines
}

/// Joins consecutive ports of one protocol.
pub(super) fn port_ranges(ports: &BTreeSet<(u8, u16)>) -> Vec<(u8, u16, u16)> {
    let mut ranges: Vec<(u8, u16, u16)> = Vec::new();
    for &(protocol, port) in ports {
        match ranges.last_mut() {
            Some((previous, _, last)) if *previous == protocol && *last + 1 == port => *last = port,
            _ => ranges.push((protocol, port, port)),
        }
    }
    ranges
}

fn mapping(labels: &Labels) -> String {
    let pairs: Vec<String> =
        labels.iter().map(|(key, value)| format!("{}: {}", scalar(key), scalar(value))).collect();
    format!("{{{}}}", pairs.join(", "))
}

pub(super) fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
        && !KEYWORDS.contains(&text.to_ascii_lowercase().as_str());
    if is_plain {
        text.into()
    } else {
        format!("'{}'", text.replace('\'', "''").replace(char::is_control, " "))
    }
}
