//! Reads the fields of Kubernetes objects that a migration depends on.

use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;
use tartan_objects::apiserver::migration::{PHASE_LABEL, Phase};
use tartan_objects::label::LabelSelector;

use crate::client::kubectl::{items, ready_condition, text};

pub(super) fn name(object: &Value) -> &str {
    text(object, "/metadata/name").unwrap_or_default()
}

/// Returns an object's namespace, which is empty for a cluster-scoped object.
pub(super) fn namespace(object: &Value) -> &str {
    text(object, "/metadata/namespace").unwrap_or_default()
}

/// Returns `NAMESPACE/NAME`, or only the name of a cluster-scoped object.
pub(super) fn full_name(object: &Value) -> String {
    format!("{}/{}", namespace(object), name(object)).trim_start_matches('/').into()
}

pub(super) fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object.pointer("/metadata/annotations")?.get(key)?.as_str()
}

pub(super) fn label<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object.pointer("/metadata/labels")?.get(key)?.as_str()
}

/// Returns true if a label selector matches an object. A missing or unreadable selector matches all objects.
pub(super) fn selects(selector: Option<&Value>, object: &Value) -> bool {
    let selector = selector.and_then(|selector| LabelSelector::deserialize(selector).ok());
    selector.is_none_or(|selector| selector.matches(|key| label(object, key)))
}

pub(super) fn phase(node: &Value) -> Phase {
    Phase::of_label(label(node, PHASE_LABEL))
}

/// Returns true if a Node or Pod has the condition `Ready`.
pub(super) fn is_ready(object: &Value) -> bool {
    ready_condition(object).is_some_and(|ready| text(ready, "/status") == Some("True"))
}

pub(super) fn is_linux(node: &Value) -> bool {
    label(node, "kubernetes.io/os").is_none_or(|system| system == "linux")
}

pub(super) fn is_true(object: &Value, pointer: &str) -> bool {
    object.pointer(pointer) == Some(&Value::Bool(true))
}

/// Returns true if a Pod has an address in the pod network.
pub(super) fn is_attached(pod: &Value) -> bool {
    !is_true(pod, "/spec/hostNetwork")
        && !matches!(text(pod, "/status/phase"), Some("Succeeded" | "Failed"))
        && text(pod, "/status/podIP").is_some()
}

/// Returns the UID of a Pod's controller.
pub(super) fn owner(pod: &Value) -> Option<&str> {
    text(pod, "/metadata/ownerReferences/0/uid")
}

pub(super) fn is_on(pod: &Value, node: &str) -> bool {
    text(pod, "/spec/nodeName") == Some(node)
}

pub(super) fn pod_addresses(pod: &Value) -> impl Iterator<Item = IpAddr> {
    items(pod, "/status/podIPs").filter_map(|address| text(address, "/ip")?.parse().ok())
}
