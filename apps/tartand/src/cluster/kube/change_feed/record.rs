//! The content of the change feed's ConfigMap. Later releases may add fields, which earlier releases ignore.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tartan_model::NodeId;

/// The ConfigMap's key that holds the record as JSON.
pub(super) const KEY: &str = "changes";

/// All changes to NodeEndpoints with a resource version after `from`, up to `through`. It may also have later changes.
///
/// `E` is the type of an element of a NodeEndpoints' `endpoints`. The writer copies elements without parsing them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record<E> {
    /// A random name of the process that wrote the record.
    pub(super) writer: String,
    /// Differs from the previous record's number, because the API server reports no write that changes nothing.
    pub(super) number: u64,
    pub(super) from: u64,
    pub(super) through: u64,
    pub(super) nodes: Vec<NodeChange<E>>,
}

/// The changes to one NodeEndpoints object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeChange<E> {
    pub(crate) name: String,
    /// The resource version of the last change. For a deletion, it may be higher.
    pub(super) version: u64,
    /// The ID of the node that published the object, or `None` if the object was deleted.
    pub(crate) id: Option<NodeId>,
    pub(crate) pods: Vec<PodChange<E>>,
}

/// The latest state of a pod's interface that has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum PodChange<E> {
    Put(E),
    Removed { container: String, interface: String },
}

impl<E: DeserializeOwned> Record<E> {
    /// Parses the record in a ConfigMap. Returns `None` if no writer has written one yet.
    pub(crate) fn read(config_map: &Value) -> Option<Result<Record<E>, String>> {
        let text = config_map.get("data")?.get(KEY)?.as_str()?;
        Some(serde_json::from_str(text).map_err(|error| error.to_string()))
    }
}
