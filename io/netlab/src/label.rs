//! Changes the labels of a lab's pods and namespaces. The labels are written as `v1` objects through an agent, as `tartan
//! apply` does.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::Applied;
use tartan_model::{Name, PodName};
use tartan_objects::endpoint::valid_labels;
use tartan_objects::label::{LabelChange, Labels};
use tartan_objects::object::{Object, ObjectKind};

use crate::agent;
use crate::error::Unreachable;
use crate::names::{LabName, LabNode};
use crate::state::{self, State};

/// Timeout for a request to an agent, including the agent's access to the store.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Changes a pod's labels and returns all its resulting labels. The labels that the pod was created with are kept.
///
/// # Errors
/// Fails if the pod does not exist, or no agent accepts the object.
pub fn pod(lab: &LabName, name: &PodName, changes: &[LabelChange]) -> Result<Labels> {
    let state = state::load(lab)?;
    let pod = state.pod(name)?;
    let new = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name.name, "namespace": name.namespace, "labels": valid_labels(&pod.labels)},
    });
    let asked = AgentClient { lab, node: node(&state, Some(&pod.node))? };
    let labels = asked.change(ObjectKind::Pod, &name.to_string(), new, changes)?;
    state::change(lab, |state| {
        state.pods.iter_mut().filter(|pod| pod.name == *name).for_each(|pod| pod.declared = true);
        Ok(())
    })?;
    Ok(labels)
}

/// Changes a namespace's labels and returns all its resulting labels.
///
/// # Errors
/// Fails if no agent accepts the object.
pub fn namespace(lab: &LabName, name: &Name, changes: &[LabelChange]) -> Result<Labels> {
    let state = state::load(lab)?;
    let new = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    let asked = AgentClient { lab, node: node(&state, None)? };
    asked.change(ObjectKind::Namespace, name.as_str(), new, changes)
}

/// Deletes the Pod object that holds a pod's labels from the store.
///
/// # Errors
/// Fails if no agent is reachable, or the agent rejects the request.
pub(crate) fn forget(state: &State, name: &PodName) -> Result<()> {
    let request = Request::Delete { kind: ObjectKind::Pod, name: name.to_string() };
    match agent::ask::<Applied>(&state.name, node(state, None)?, &request, REQUEST_TIMEOUT) {
        Err(error) if !is_not_there(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Returns a node whose agent has not been stopped by a fault, preferring `wanted`.
fn node<'a>(state: &'a State, wanted: Option<&LabNode>) -> Result<&'a LabNode> {
    let mut running: Vec<&LabNode> = state.running().map(|node| &node.name).collect();
    running.sort_by_key(|name| Some(*name) != wanted);
    let nobody = || Unreachable(format!("lab {}: no agent is running", state.name));
    running.into_iter().next().with_context(nobody)
}

fn is_not_there(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| failure.code == FailureCode::NotFound)
}

/// The agent through which objects are read and written.
struct AgentClient<'a> {
    lab: &'a LabName,
    node: &'a LabNode,
}

impl AgentClient<'_> {
    fn change(&self, kind: ObjectKind, name: &str, new: Value, changes: &[LabelChange]) -> Result<Labels> {
        let object = match self.get(kind, name)? {
            Some(object) => object,
            None => serde_json::from_value(new)?,
        };
        let object = changed(object, changes)?;
        let labels = labels_of(&object).cloned().unwrap_or_default();
        let request = Request::Apply { objects: vec![object] };
        agent::ask::<Vec<Applied>>(self.lab, self.node, &request, REQUEST_TIMEOUT)?;
        Ok(labels)
    }

    fn get(&self, kind: ObjectKind, name: &str) -> Result<Option<Object>> {
        let request = Request::Get { kind, name: Some(name.into()) };
        match agent::ask::<Vec<Object>>(self.lab, self.node, &request, REQUEST_TIMEOUT) {
            Ok(objects) => Ok(objects.into_iter().next()),
            Err(error) if is_not_there(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn changed(mut object: Object, changes: &[LabelChange]) -> Result<Object> {
    let labels = match &mut object {
        Object::Namespace(namespace) => &mut namespace.metadata.labels,
        Object::Pod(pod) => &mut pod.metadata.labels,
        other => bail!("cannot set labels on a {} in a lab", other.kind()),
    };
    changes.iter().for_each(|change| change.apply(labels));
    // Clear the source, because the modified object no longer comes from a file.
    Ok(object.from_source(None))
}

fn labels_of(object: &Object) -> Option<&Labels> {
    match object {
        Object::Namespace(namespace) => Some(&namespace.metadata.labels),
        Object::Pod(pod) => Some(&pod.metadata.labels),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_labels_stay() {
        let object = r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "x", "labels": {"a": "1", "b": "2"}}}"#;
        let object: Object = serde_json::from_str(object).unwrap();
        let changes = ["a-", "c=3", "gone-"].map(|text| text.parse().unwrap());
        let labels = labels_of(&changed(object, &changes).unwrap()).cloned().unwrap();
        let texts: Vec<_> = labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        assert_eq!(texts, [("b", "2"), ("c", "3")]);
    }
}
