//! The objects by which agents share their state in Kubernetes, and what they read of others there.
//!
//! Those of Tartan are of `tartan.dev/v1alpha1` and live in no namespace. A [`NodeState`] and a [`NodeEndpoints`] are named as
//! their Node, and only the agent of that node writes them. An [`AddressBlock`] is claimed by creating it. Each is owned by its
//! Node, and goes with it.

mod block;
mod closed;
mod endpoints;
mod node;
mod served;
mod state;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tartan_model::NodeId;

use crate::meta::nullable;

pub use block::{AddressBlock, AddressBlockKind, AddressBlockSpec};
pub use closed::closed_object;
pub use endpoints::{EndpointEntry, MAX_LABEL_BYTES, NodeEndpoints, NodeEndpointsKind};
pub use node::{KubeNode, KubeNodeSpec};
pub use served::{closed_policy, read, read_pod};
pub use state::{NodeState, NodeStateKind, NodeStateSpec};

/// The label with the id of the node that an object is about. Copies of a machine find each other by it.
pub const ID_LABEL: &str = "tartan.dev/node-id";

/// The metadata of an object in Kubernetes. What only the API server writes is never sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct KubeMeta {
    /// Its name.
    pub name: String,
    /// Its namespace; empty if it lives in none.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// Distinguishes it from earlier and later objects of this name.
    #[serde(skip_serializing)]
    pub uid: String,
    /// Changes with every write. A write that names it fails if the object has changed since.
    #[serde(rename = "resourceVersion", deserialize_with = "nullable", skip_serializing)]
    pub resource_version: String,
    /// Counts the changes of what people want of it.
    #[serde(skip_serializing)]
    pub generation: i64,
    /// When it was created, as RFC 3339.
    #[serde(deserialize_with = "nullable", skip_serializing)]
    pub creation_timestamp: String,
    /// Its labels.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// What programs have noted about it.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The objects that it goes with.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub owner_references: Vec<OwnerReference>,
}

impl KubeMeta {
    /// The metadata of an object that goes with a Node.
    pub fn owned_by(node: &KubeMeta, name: String) -> KubeMeta {
        let owner = OwnerReference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: node.name.clone(),
            uid: node.uid.clone(),
        };
        KubeMeta { name, owner_references: vec![owner], ..KubeMeta::default() }
    }

    /// The same, about the node with this id.
    #[must_use]
    pub fn about(mut self, id: NodeId) -> KubeMeta {
        self.labels.insert(ID_LABEL.into(), id.to_string());
        self
    }

    /// The id of the node that it is about, if it says one.
    pub fn node_id(&self) -> Option<NodeId> {
        self.labels.get(ID_LABEL)?.parse().ok()
    }
}

/// An object that another one goes with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OwnerReference {
    /// Its API version.
    pub api_version: String,
    /// Its kind.
    pub kind: String,
    /// Its name.
    pub name: String,
    /// What distinguishes it from others of this name.
    pub uid: String,
}

/// What programs note in an object's status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KubeStatus {
    /// What holds now.
    #[serde(deserialize_with = "nullable")]
    pub conditions: Vec<StatusCondition>,
}

impl KubeStatus {
    /// The condition of this type.
    pub fn condition(&self, kind: &str) -> Option<&StatusCondition> {
        self.conditions.iter().find(|condition| condition.kind == kind)
    }
}

/// One condition (Kubernetes API conventions, "Typical status properties").
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusCondition {
    /// What it is about.
    #[serde(rename = "type")]
    pub kind: String,
    /// Whether that holds.
    pub status: Truth,
    /// Why, as a word for programs.
    pub reason: String,
    /// Why, in words for people.
    pub message: String,
    /// When the status changed last, as RFC 3339.
    #[serde(deserialize_with = "nullable")]
    pub last_transition_time: String,
    /// The generation of the object that it is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
}

/// Whether something holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Truth {
    /// It does.
    True,
    /// It does not.
    False,
    /// Nobody knows.
    #[default]
    Unknown,
}

impl From<bool> for Truth {
    fn from(holds: bool) -> Truth {
        if holds { Truth::True } else { Truth::False }
    }
}
