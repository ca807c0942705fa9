//! Converts between the store's JSON entries and updates of the agent's model of the cluster.

use serde::{Deserialize, Serialize};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::Update;
use tartan_model::Node;
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::{BlockKey, EntryKey, Owner};
use thiserror::Error;

use crate::reply::failure;

#[derive(Debug, Error)]
#[error("store entry {key} is invalid or unsupported: {reason}")]
pub(super) struct InvalidEntry {
    key: String,
    reason: String,
}

/// Converts a store entry into an update. `value` is `None` if the entry was deleted. Returns `None` for a deletion
/// marker, which needs no update.
pub(super) fn update(key: EntryKey, value: Option<&[u8]>) -> Result<Option<Update>, InvalidEntry> {
    let text = key.to_string();
    let wrong = |reason: String| InvalidEntry { key: text.clone(), reason };
    Ok(Some(match key {
        EntryKey::Object(key) => object_update(key, value).map_err(wrong)?,
        EntryKey::EgressToNode(network) => Update::EgressToNode(network, read(value).map_err(wrong)?),
        EntryKey::Transport(network) => Update::Transport(network, read(value).map_err(wrong)?),
        EntryKey::Node(id) => {
            let node: Option<Node> = read(value).map_err(wrong)?;
            if node.as_ref().is_some_and(|node| node.id != id) {
                return Err(wrong("the id in the stored entry does not match the entry's key".into()));
            }
            Update::Node(id, node)
        }
        EntryKey::Block(BlockKey { network, block }) => {
            let owner: Option<Owner> = read(value).map_err(wrong)?;
            Update::Block(network, block, owner.map(|owner| owner.node))
        }
        EntryKey::Endpoint(node, key) => {
            let endpoint: Option<PublishedEndpoint> = read(value).map_err(wrong)?;
            Update::Endpoint(node, key, endpoint)
        }
        EntryKey::Deleted(_) => return Ok(None),
    }))
}

fn object_update(key: ObjectKey, value: Option<&[u8]>) -> Result<Update, String> {
    let Some(value) = value else { return Ok(Update::deleted(key)) };
    let object = Object::from_stored(key.kind, value).map_err(|error| error.to_string())?;
    if object.key() != key {
        return Err("the name in the stored entry does not match the entry's key".into());
    }
    Update::from_object(object).map_err(|error| error.to_string())
}

fn read<T: for<'de> Deserialize<'de>>(value: Option<&[u8]>) -> Result<Option<T>, String> {
    value.map(|value| serde_json::from_slice(value).map_err(|error| error.to_string())).transpose()
}

/// Serializes a value as JSON. This cannot fail for Tartan's types, because all their map keys are strings.
pub(super) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

/// Returns the error for an object that does not exist.
pub(super) fn not_found(kind: ObjectKind, name: &str) -> Failure {
    let message = match kind {
        // `tartan get` also lists pods and nodes that have no object.
        ObjectKind::Pod | ObjectKind::Node => format!("there is no {kind} object {name:?}"),
        _ => format!("there is no {kind} {name:?}; list them: tartan get {kind}"),
    };
    failure(FailureCode::NotFound, message)
}
