//! Describes selectors in the terms in which users write them, without the internal names of labels.

use crate::Selector;
use crate::labels::{ACCOUNT_PREFIX, BACKENDS, NAMESPACE, NAMESPACE_PREFIX, OWN_LABEL_PREFIX, indexed_name};

/// Returns the conditions of which all must hold.
pub(crate) fn conjuncts(selector: &Selector) -> Vec<&Selector> {
    match selector {
        Selector::And(parts) => parts.iter().flat_map(conjuncts).collect(),
        only => vec![only],
    }
}

/// Describes a selector, as in `app=web, tier in (a, b)`.
pub(crate) fn describe(selector: &Selector) -> String {
    let list =
        |values: &std::collections::BTreeSet<String>| Vec::from_iter(values.iter().cloned()).join(", ");
    match selector {
        Selector::All => "all()".into(),
        Selector::Is(label, value) => with_value(label, value),
        Selector::IsNot(label, value) => format!("{}!={value}", label_name(label)),
        Selector::In(label, values) => format!("{} in ({})", label_name(label), list(values)),
        Selector::NotIn(label, values) => format!("{} not in ({})", label_name(label), list(values)),
        Selector::Has(label) => format!("has({})", label_name(label)),
        Selector::Not(inner) => format!("not ({})", describe(inner)),
        Selector::And(parts) => parts.iter().map(describe).collect::<Vec<_>>().join(", "),
        Selector::Or(parts) => format!("({})", parts.iter().map(describe).collect::<Vec<_>>().join(" or ")),
        other => other.to_string(),
    }
}

/// Describes a selector for nodes or for a Service's backends. Returns `None` for any other selector.
pub(crate) fn describe_nodes_or_backends(selector: &Selector) -> Option<String> {
    let mut parts = conjuncts(selector);
    let (place, value) = parts.iter().copied().enumerate().find_map(|(place, part)| match part {
        Selector::Is(label, value) | Selector::StartsWith(label, value) if label == BACKENDS => {
            Some((place, value.as_str()))
        }
        _ => None,
    })?;
    parts.remove(place);
    parts.retain(|part| **part != Selector::All);
    // The value for a Service is its name, followed by a port.
    let kind = match value.split(' ').next().unwrap_or(value) {
        crate::labels::NODES => "a node".to_owned(),
        service => format!("a backend of Service {service}"),
    };
    let labels = parts.into_iter().map(describe).collect::<Vec<_>>().join(", ");
    Some(if labels.is_empty() { kind } else { format!("{kind} with {labels}") })
}

/// Says that a selector matches nothing, as in `app=wbe matches no pod in namespace shop`.
pub(crate) fn matches_nothing(selector: &Selector) -> String {
    if let Some(wanted) = describe_nodes_or_backends(selector) {
        return format!("the rule needs {wanted}, but there is none");
    }
    let mut parts = conjuncts(selector);
    let is_namespace = |part: &&Selector| matches!(part, Selector::Is(label, _) if label == NAMESPACE);
    let namespace = parts.iter().position(is_namespace).map(|place| describe(parts.remove(place)));
    let labels = parts.into_iter().map(describe).collect::<Vec<_>>().join(", ");
    match namespace {
        Some(namespace) if labels.is_empty() => format!("{namespace} has no pod"),
        Some(namespace) => format!("{labels} matches no pod in {namespace}"),
        None => format!("{labels} matches no pod or other endpoint"),
    }
}

/// Describes a label with a value.
pub(crate) fn with_value(label: &str, value: &str) -> String {
    match indexed_name(label) {
        Some(NAMESPACE) => format!("namespace {value}"),
        Some(crate::labels::ACCOUNT) => format!("service account {value}"),
        Some(BACKENDS) if value == crate::labels::NODES => "nodes".into(),
        Some(BACKENDS) => format!("the backends of Service {value}"),
        _ => format!("{}={value}", label_name(label)),
    }
}

/// Returns the name of a label, with its owner if that is not the endpoint itself.
pub(crate) fn label_name(label: &str) -> String {
    let label = indexed_name(label).unwrap_or(label);
    match (label.strip_prefix(NAMESPACE_PREFIX), label.strip_prefix(ACCOUNT_PREFIX)) {
        _ if label == NAMESPACE => "namespace".into(),
        _ if label == crate::labels::ACCOUNT => "service account".into(),
        (Some(name), _) => format!("namespace label {name}"),
        (_, Some(name)) => format!("service account label {name}"),
        _ => label.trim_start_matches(OWN_LABEL_PREFIX).into(),
    }
}
