//! `tartan node label`: changes the labels of a node in its Node object.

use std::fmt::Write;

use anyhow::Result;
use serde::Serialize;
use serde_json::json;
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::{Applied, NodeRow};
use tartan_model::NodeName;
use tartan_objects::calico::CalicoNode;
use tartan_objects::label::{LabelChange, Labels};
use tartan_objects::object::{Object, ObjectKind};

use crate::client::agent::Agent;
use crate::input::usage::Usage;

/// Result of `tartan node label`: the labels in the Node object after the change.
#[derive(Debug, Serialize)]
pub(crate) struct Labelled {
    name: NodeName,
    labels: Labels,
}

impl Labelled {
    /// Formats the result as human-readable text.
    pub(crate) fn text(&self) -> String {
        let mut text = format!("node {} has", self.name);
        for (key, value) in &self.labels {
            // Writing to a `String` cannot fail.
            let _ = write!(text, " {}={}", key.as_str(), value.as_str());
        }
        text + if self.labels.is_empty() { " no labels in the store\n" } else { "\n" }
    }
}

/// Changes the labels in a node's Node object. Creates the object if it does not exist.
///
/// # Errors
/// Fails if the node does not exist, or if a label to remove comes from the node's `tartand.toml` instead of the store.
pub(crate) fn label(agent: &Agent, name: NodeName, changes: &[LabelChange]) -> Result<Labelled> {
    let nodes: Vec<NodeRow> = agent.ask(&Request::Nodes)?;
    let Some(row) = nodes.into_iter().find(|row| row.name == name) else {
        let message = format!("there is no node {name}; `tartan nodes` lists the existing ones");
        return Err(Failure { code: FailureCode::NotFound, message }.into());
    };
    let mut node = object(agent, &name)?;
    for change in changes {
        let key = change.key.as_str();
        if change.value.is_none() && !node.metadata.labels.contains_key(key) && row.labels.contains_key(key) {
            let reason = format!(
                "label {key} of node {name} is not from the store: remove it from `labels` in the node's tartand.toml"
            );
            return Err(Usage(reason).into());
        }
        change.apply(&mut node.metadata.labels);
    }
    let labels = node.metadata.labels.clone();
    // Clear the source location, because the modified object no longer matches any file.
    let objects = vec![Object::Node(node).from_source(None)];
    agent.ask::<Vec<Applied>>(&Request::Apply { objects })?;
    Ok(Labelled { name, labels })
}

/// Returns the node's stored Node object, or a new empty one if there is none.
fn object(agent: &Agent, name: &NodeName) -> Result<CalicoNode> {
    let objects: Vec<Object> = agent.ask(&Request::Get { kind: ObjectKind::Node, name: None })?;
    let found = objects.into_iter().find_map(|object| match object {
        Object::Node(node) if node.metadata.name.as_str() == name.as_str() => Some(node),
        _ => None,
    });
    match found {
        Some(node) => Ok(node),
        None => {
            let version = "projectcalico.org/v3";
            let new = json!({"apiVersion": version, "kind": "Node", "metadata": {"name": name}});
            Ok(serde_json::from_value(new)?)
        }
    }
}
