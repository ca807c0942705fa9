//! Converts between the store's JSON entries and updates of the agent's model of the cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::Update;
use tartan_model::{NetworkName, Node};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_store::{BlockKey, EntryKey, Owner};
use thiserror::Error;

use crate::cluster::separate::NetworkEntries;
use crate::reply::failure;

#[derive(Debug, Error)]
#[error("store entry {key} is invalid or unsupported: {reason}")]
pub(super) struct InvalidEntry {
    key: EntryKey,
    reason: String,
}

impl InvalidEntry {
    /// Removes this entry's network from a batch of updates. Those were made without the entry, and may lack its encryption.
    pub(super) fn withdraw_network(&self, batch: &mut Vec<Update>) {
        let Some(network) = self.key.clone().into_object().and_then(|key| key.network_name()) else { return };
        batch.retain(|update| !matches!(update, Update::Network(name, Some(_)) if *name == network));
    }
}

/// Converts the changes of a store's entries into updates. It remembers the entries of networks, and passes on whole ones.
#[derive(Default)]
pub(super) struct EntryReader {
    networks: BTreeMap<NetworkName, NetworkEntries>,
}

impl EntryReader {
    /// Converts a store entry into an update. `value` is `None` if the entry was deleted. Returns `None` if the agent
    /// needs no update, as for a deletion marker.
    pub(super) fn update(
        &mut self,
        key: EntryKey,
        value: Option<&[u8]>,
    ) -> Result<Option<Update>, InvalidEntry> {
        self.convert(key.clone(), value).map_err(|reason| InvalidEntry { key, reason })
    }

    fn convert(&mut self, key: EntryKey, value: Option<&[u8]>) -> Result<Option<Update>, String> {
        let owned = || value.map(Vec::from);
        Ok(Some(match key {
            EntryKey::Object(key) => match key.network_name() {
                Some(name) => return self.network_update(&name, |entries| entries.network = owned()),
                None => {
                    let object = value.map(|value| Object::from_stored(key.kind, value)).transpose();
                    object_update(key, object.map_err(|error| error.to_string())?)?
                }
            },
            EntryKey::EgressToNode(name) => {
                return self.network_update(&name, |entries| entries.egress_to_node = owned());
            }
            EntryKey::Transport(name) => {
                return self.network_update(&name, |entries| entries.transport = owned());
            }
            EntryKey::Node(id) => {
                let node: Option<Node> = read(value)?;
                if node.as_ref().is_some_and(|node| node.id != id) {
                    return Err("the id in the stored entry does not match the entry's key".into());
                }
                Update::Node(id, node)
            }
            EntryKey::Block(BlockKey { network, block }) => {
                let owner: Option<Owner> = read(value)?;
                Update::Block(network, block, owner.map(|owner| owner.node))
            }
            EntryKey::Endpoint(node, key) => {
                let endpoint: Option<PublishedEndpoint> = read(value)?;
                Update::Endpoint(node, key, endpoint)
            }
            EntryKey::Deleted(_) => return Ok(None),
        }))
    }

    fn network_update(
        &mut self,
        name: &NetworkName,
        change: impl FnOnce(&mut NetworkEntries),
    ) -> Result<Option<Update>, String> {
        let entries = self.networks.entry(name.clone()).or_default();
        let has_existed = entries.network.is_some();
        change(entries);
        let whole = entries.whole()?;
        if *entries == NetworkEntries::default() {
            self.networks.remove(name);
        }
        if whole.is_none() && !has_existed {
            return Ok(None);
        }
        object_update(ObjectKey::network(name), whole).map(Some)
    }
}

fn object_update(key: ObjectKey, object: Option<Object>) -> Result<Update, String> {
    let Some(object) = object else { return Ok(Update::deleted(key)) };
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
