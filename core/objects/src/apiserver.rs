//! The Kubernetes objects through which agents share their state, and parsers for the other objects that agents read
//! from the API server.
//!
//! Tartan's objects are cluster-scoped and belong to `tartan.dev/v1alpha1`. A [`NodeState`] and a [`NodeEndpoints`]
//! have the name of their Node, and only that node's agent writes them. A node claims an [`AddressBlock`] by creating
//! it. Each object is owned by its Node, so Kubernetes deletes it together with the Node.

mod block;
mod endpoints;
mod fail_closed;
mod ipam_block;
pub mod migration;
mod node;
mod served;
mod state;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tartan_model::NodeId;

use crate::meta::nullable;

pub use block::{AddressBlock, AddressBlockKind, AddressBlockSpec};
pub use endpoints::{EndpointEntry, MAX_LABEL_BYTES, NodeEndpoints, NodeEndpointsKind};
pub use fail_closed::fail_closed_object;
pub use ipam_block::IpamBlock;
pub use node::{KubeNode, KubeNodeSpec};
pub use served::{fail_closed_policy, read, read_pod};
pub use state::{NodeState, NodeStateKind, NodeStateSpec};

/// The label with the ID of the node that an object describes. Cloned machines, which share an ID, detect each other by
/// this label.
pub const ID_LABEL: &str = "tartan.dev/node-id";

/// The metadata of a Kubernetes object. Fields that only the API server sets are not serialized.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct KubeMeta {
    pub name: String,
    /// Empty for a cluster-scoped object.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// Distinguishes the object from earlier and later objects with the same name.
    #[serde(skip_serializing)]
    pub uid: String,
    /// Changes with every write. A write that includes this version fails if the object has changed since.
    #[serde(rename = "resourceVersion", deserialize_with = "nullable", skip_serializing)]
    pub resource_version: String,
    /// Increases with each change of the object's desired state (`spec`).
    #[serde(skip_serializing)]
    pub generation: i64,
    /// The creation time, in RFC 3339 format.
    #[serde(deserialize_with = "nullable", skip_serializing)]
    pub creation_timestamp: String,
    #[serde(skip_serializing)]
    pub deletion_timestamp: Option<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The object's owners. Kubernetes deletes the object when they are gone.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub owner_references: Vec<OwnerReference>,
}

impl KubeMeta {
    /// Returns the metadata for an object that is owned by a Node.
    pub fn owned_by(node: &KubeMeta, name: String) -> KubeMeta {
        let owner = OwnerReference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: node.name.clone(),
            uid: node.uid.clone(),
        };
        KubeMeta { name, owner_references: vec![owner], ..KubeMeta::default() }
    }

    /// Adds the label [`ID_LABEL`] with this node ID.
    #[must_use]
    pub fn with_node_id(mut self, id: NodeId) -> KubeMeta {
        self.labels.insert(ID_LABEL.into(), id.to_string());
        self
    }

    /// Returns the node ID from the label [`ID_LABEL`], if it is present and valid.
    pub fn node_id(&self) -> Option<NodeId> {
        self.labels.get(ID_LABEL)?.parse().ok()
    }
}

/// A reference to an object's owner, for Kubernetes' garbage collection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OwnerReference {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
}

/// The `status` of a Kubernetes object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KubeStatus {
    #[serde(deserialize_with = "nullable")]
    pub conditions: Vec<StatusCondition>,
}

impl KubeStatus {
    /// Returns the status condition of this type.
    pub fn condition(&self, kind: &str) -> Option<&StatusCondition> {
        self.conditions.iter().find(|condition| condition.kind == kind)
    }
}

/// A status condition (Kubernetes API conventions, "Typical status properties").
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusCondition {
    /// The condition's type, such as `Ready`.
    #[serde(rename = "type")]
    pub kind: String,
    pub status: ConditionStatus,
    /// A machine-readable reason for the status.
    pub reason: String,
    /// A human-readable explanation of the status.
    pub message: String,
    /// The time of the last status change, in RFC 3339 format.
    #[serde(deserialize_with = "nullable")]
    pub last_transition_time: String,
    /// The object's `metadata.generation` that the condition is based on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
}

/// The `status` of a condition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConditionStatus {
    True,
    False,
    #[default]
    Unknown,
}

impl From<bool> for ConditionStatus {
    fn from(holds: bool) -> ConditionStatus {
        if holds { ConditionStatus::True } else { ConditionStatus::False }
    }
}
