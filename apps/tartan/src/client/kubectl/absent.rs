//! Finds the nodes that should have an agent but have no running one.

use std::collections::BTreeMap;

use serde_json::Value;

use super::agents::is_running;
use super::{items, text};

/// Taints with this prefix describe a node's conditions. The DaemonSet controller tolerates them by itself.
const CONDITION_TAINTS: &str = "node.kubernetes.io/";
/// The reason that is reported for a node without an agent pod.
pub(super) const NO_POD: &str = "the DaemonSet has created no pod for this node";

/// Returns the nodes without a running agent, each with the reason. `template` is the pod template of the agents' DaemonSet.
pub(super) fn absent(pods: &[Value], nodes: &[Value], template: Option<&Value>) -> BTreeMap<String, String> {
    let selected = nodes.iter().filter(|node| template.is_some_and(|template| selects(template, node)));
    let mut absent: BTreeMap<String, String> =
        selected.filter_map(|node| Some((text(node, "/metadata/name")?.into(), NO_POD.into()))).collect();
    // Skip pods that are being deleted: they do not show that their node should have an agent.
    let wanted = pods.iter().filter(|pod| text(pod, "/metadata/deletionTimestamp").is_none());
    absent.extend(wanted.filter_map(|pod| Some((node_of(pod)?.into(), reason(pod)))));
    for node in pods.iter().filter(|pod| is_running(pod)).filter_map(node_of) {
        absent.remove(node);
    }
    absent
}

/// Returns the node of a DaemonSet's pod, which its affinity names until it is scheduled.
fn node_of(pod: &Value) -> Option<&str> {
    text(pod, "/spec/nodeName").or_else(|| text(node_terms(pod).next()?, "/matchFields/0/values/0"))
}

/// Describes why a pod's agent does not run.
fn reason(pod: &Value) -> String {
    let with_message = |part: &Value| {
        let reason = text(part, "/reason")?;
        Some(text(part, "/message").map_or_else(|| reason.into(), |message| format!("{reason}: {message}")))
    };
    let containers =
        items(pod, "/status/initContainerStatuses").chain(items(pod, "/status/containerStatuses"));
    let of_container = |container: &Value| {
        let state = container.pointer("/state/waiting").or(container.pointer("/state/terminated"))?;
        let reason = with_message(state)
            .filter(|reason| !["Completed", "PodInitializing"].contains(&reason.as_str()))?;
        Some(format!("container {}: {reason}", text(container, "/name")?))
    };
    let unscheduled = items(pod, "/status/conditions").find(|it| text(it, "/type") == Some("PodScheduled"));
    let reason = containers.filter_map(of_container).next();
    let reason = reason.or_else(|| with_message(pod.get("status")?)).or_else(|| with_message(unscheduled?));
    let name = text(pod, "/metadata/name").unwrap_or_default();
    format!("pod {name}: {}", reason.as_deref().unwrap_or("it has not started yet"))
}

/// Returns true if the DaemonSet wants a pod on this node.
fn selects(template: &Value, node: &Value) -> bool {
    let label = |key: &str| node.pointer("/metadata/labels").and_then(|labels| labels.get(key));
    let mut selector =
        template.pointer("/spec/nodeSelector").and_then(Value::as_object).into_iter().flatten();
    let matches = |expression: &Value| {
        let label = text(expression, "/key").and_then(label);
        let is_listed = items(expression, "/values").any(|value| Some(value) == label);
        match text(expression, "/operator") {
            Some("In") => is_listed,
            Some("NotIn") => !is_listed,
            Some("Exists") => label.is_some(),
            Some("DoesNotExist") => label.is_none(),
            _ => false,
        }
    };
    let has_affinity = node_terms(template).next().is_none()
        || node_terms(template).any(|term| items(term, "/matchExpressions").all(matches));
    let is_tolerated = |taint: &Value| {
        text(taint, "/effect") == Some("PreferNoSchedule")
            || text(taint, "/key").is_some_and(|key| key.starts_with(CONDITION_TAINTS))
            || items(template, "/spec/tolerations").any(|toleration| tolerates(toleration, taint))
    };
    has_affinity
        && selector.all(|(key, value)| label(key) == Some(value))
        && items(node, "/spec/taints").all(is_tolerated)
}

fn tolerates(toleration: &Value, taint: &Value) -> bool {
    let fits = |key: &str| text(toleration, key).is_none_or(|wanted| text(taint, key) == Some(wanted));
    let has_value =
        text(toleration, "/operator") == Some("Exists") || toleration.get("value") == taint.get("value");
    fits("/key") && fits("/effect") && has_value
}

fn node_terms(pod: &Value) -> impl Iterator<Item = &Value> {
    items(pod, "/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn template(tolerations: Value) -> Value {
        let expression = json!({"key": "tartan.dev/agent", "operator": "NotIn", "values": ["disabled"]});
        let required = json!({"nodeSelectorTerms": [{"matchExpressions": [expression]}]});
        let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}});
        json!({"spec": {"affinity": affinity, "tolerations": tolerations}})
    }

    #[test]
    fn nodes_without_a_pod_are_absent_if_the_daemonset_selects_them() {
        let nodes = [
            json!({"metadata": {"name": "plain"}}),
            json!({"metadata": {"name": "disabled", "labels": {"tartan.dev/agent": "disabled"}}}),
            json!({"metadata": {"name": "gpu"}, "spec": {"taints": [{"key": "gpu", "effect": "NoSchedule"}]}}),
        ];
        let names =
            |tolerations| absent(&[], &nodes, Some(&template(tolerations))).into_keys().collect::<Vec<_>>();
        assert_eq!(names(json!([{"operator": "Exists"}])), ["gpu", "plain"]);
        assert_eq!(names(json!([{"key": "other", "operator": "Exists"}])), ["plain"]);
    }

    #[test]
    fn the_reason_is_that_of_the_first_container_that_fails() {
        let container = |name: &str, state: &str, reason: &str| json!({"name": name, "state": {state: {"reason": reason}}});
        let pod = |node: &str, status: Value| json!({"metadata": {"name": "p"}, "spec": {"nodeName": node}, "status": status});
        let pods = [
            pod(
                "n1",
                json!({"phase": "Running", "containerStatuses": [{"name": "tartand", "state": {"running": {}}}]}),
            ),
            pod(
                "n2",
                json!({"phase": "Running", "containerStatuses": [container("tartand", "waiting", "CrashLoopBackOff")]}),
            ),
            pod(
                "n3",
                json!({
                    "phase": "Pending",
                    "initContainerStatuses": [container("a", "terminated", "Completed"), container("b", "waiting", "ErrImagePull")],
                    "containerStatuses": [container("tartand", "waiting", "PodInitializing")],
                }),
            ),
        ];
        let reasons = json!({"n2": "pod p: container tartand: CrashLoopBackOff", "n3": "pod p: container b: ErrImagePull"});
        assert_eq!(json!(absent(&pods, &[], None)), reasons);
    }
}
