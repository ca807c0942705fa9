//! Formats the egress rules of a suggested policy as a Calico policy, which can also allow DNS names.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Cidr, Family, ProtocolNumber};

use super::yaml::{header, port_ranges, scalar};
use super::{Labels, Peer, Policy, Rule};

/// Matches all pods. Without this term, a peer's selector would also match network sets.
const IS_POD: &str = r#"projectcalico.org/orchestrator == "k8s""#;

/// Returns a policy of this API version and kind that allows the policy's DNS names and the `rules`.
pub(super) fn egress_document(
    policy: &Policy,
    rules: &BTreeMap<String, Rule>,
    object_type: [&str; 2],
) -> String {
    let mut lines = header(object_type, &policy.calico_name(), &policy.namespace);
    lines.extend([
        format!("  selector: {}", selector(&policy.selector, None)),
        "  types: [Egress]".into(),
        "  egress:".into(),
    ]);
    for (port, names) in &policy.names {
        let names = names.iter().map(|name| format!("  - {}", scalar(name.as_str())));
        lines.extend(rule_lines(
            &[*port].into(),
            &Vec::from_iter(["domains:".into()].into_iter().chain(names)),
        ));
    }
    for (name, rule) in rules {
        lines.push(format!("    # {}", name.escape_debug()));
        let destinations = destinations(&rule.peers, &policy.namespace);
        lines.extend(destinations.iter().flat_map(|destination| rule_lines(&rule.ports, destination)));
    }
    lines.join("\n") + "\n"
}

/// Returns one rule for each protocol among the ports. `destination` has the other lines of each rule's destination.
fn rule_lines(ports: &BTreeSet<(u8, u16)>, destination: &[String]) -> Vec<String> {
    let mut by_protocol: BTreeMap<u8, Vec<String>> = BTreeMap::new();
    for (protocol, first, last) in port_ranges(ports) {
        let range = if last > first { format!("\"{first}:{last}\"") } else { first.to_string() };
        by_protocol.entry(protocol).or_default().push(range);
    }
    let mut lines = Vec::new();
    for (protocol, ranges) in by_protocol {
        lines.extend([
            "    - action: Allow".into(),
            format!("      protocol: {}", ProtocolNumber(protocol).word().to_uppercase()),
            "      destination:".into(),
            format!("        ports: [{}]", ranges.join(", ")),
        ]);
        lines.extend(destination.iter().map(|line| format!("        {line}")));
    }
    lines
}

/// Returns the lines of each destination. Calico accepts only ranges of one address family in a rule.
fn destinations(peers: &BTreeSet<Peer>, own_namespace: &str) -> Vec<Vec<String>> {
    let pods = |labels: &Labels| format!("selector: {}", selector(labels, Some(IS_POD)));
    let mut all = Vec::new();
    let mut ranges: BTreeMap<(Family, &[Cidr]), Vec<Cidr>> = BTreeMap::new();
    for peer in peers {
        match peer {
            Peer::AllPods => all.push(vec!["namespaceSelector: all()".into(), pods(&Labels::new())]),
            Peer::Pods { namespace, selector } if namespace == own_namespace => {
                all.push(vec![pods(selector)])
            }
            Peer::Pods { namespace, selector: labels } => {
                let name = [("kubernetes.io/metadata.name".into(), namespace.clone())].into();
                all.push(vec![format!("namespaceSelector: {}", selector(&name, None)), pods(labels)]);
            }
            Peer::Range { cidr, except } => ranges.entry((cidr.family(), except)).or_default().push(*cidr),
        }
    }
    for ((_, except), nets) in ranges {
        let lists =
            [("nets", &nets[..]), ("notNets", except)].into_iter().filter(|(_, list)| !list.is_empty());
        let quoted =
            |list: &[Cidr]| Vec::from_iter(list.iter().map(|range| format!("\"{range}\""))).join(", ");
        all.push(lists.map(|(key, list)| format!("{key}: [{}]", quoted(list))).collect());
    }
    all
}

/// Returns the YAML value of a selector that requires these labels, and optionally another term.
fn selector(labels: &Labels, other: Option<&str>) -> String {
    let terms = labels.iter().map(|(key, value)| format!("{key} == \"{value}\""));
    scalar(&Vec::from_iter(terms.chain(other.map(String::from))).join(" && "))
}
