//! Formats fields that several kinds of objects share as table cells.

use tartan_objects::label::{LabelSelector, Labels, Operator, Requirement};
use tartan_objects::meta::Annotations;

use super::some;

/// Formats the number of a policy's rules in one direction. `is_about` is false if the policy does not apply to that direction.
pub(super) fn rules(is_about: bool, count: usize) -> String {
    match (is_about, count) {
        (false, _) => "-".into(),
        (true, 0) => "nothing".into(),
        (true, 1) => "1 rule".into(),
        (true, count) => format!("{count} rules"),
    }
}

pub(super) fn source(annotations: &Annotations) -> String {
    some(annotations.applied_from.as_ref())
}

pub(super) fn labels(labels: &Labels) -> String {
    or_none(labels.iter().map(|(key, value)| format!("{}={}", key.as_str(), value.as_str())).collect())
}

/// Formats a label selector as kubectl does: `app=web,tier in (a,b),!old`.
pub(super) fn selector(selector: &LabelSelector) -> String {
    let equal =
        selector.match_labels.iter().map(|(key, value)| format!("{}={}", key.as_str(), value.as_str()));
    let parts: Vec<String> = equal.chain(selector.match_expressions.iter().map(requirement)).collect();
    if parts.is_empty() { "all".into() } else { parts.join(",") }
}

fn requirement(requirement: &Requirement) -> String {
    let key = requirement.key.as_str();
    let values = || requirement.values.iter().map(|value| value.as_str()).collect::<Vec<_>>().join(",");
    match requirement.operator {
        Operator::In => format!("{key} in ({})", values()),
        Operator::NotIn => format!("{key} notin ({})", values()),
        Operator::Exists => key.into(),
        Operator::DoesNotExist => format!("!{key}"),
    }
}

pub(super) fn or_none(parts: Vec<String>) -> String {
    if parts.is_empty() { "-".into() } else { parts.join(",") }
}
