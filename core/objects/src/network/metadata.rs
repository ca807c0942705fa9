//! The metadata of a ClusterNetwork.

use serde::{Deserialize, Serialize};
use tartan_model::{NetworkName, ObjectName};

use crate::meta::CommonMeta;
use crate::written::Ignored;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WrittenMetadata")]
pub struct Metadata {
    pub name: NetworkName,
}

/// The metadata with the keys that an API server and tools such as Helm add. They are not stored.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[allow(dead_code, reason = "the other keys are only accepted")]
struct WrittenMetadata {
    name: NetworkName,
    #[serde(default)]
    labels: Ignored,
    #[serde(default)]
    annotations: Ignored,
    #[serde(default)]
    uid: Ignored,
    #[serde(default)]
    resource_version: Ignored,
    #[serde(default)]
    generation: Ignored,
    #[serde(default)]
    creation_timestamp: Ignored,
    #[serde(default)]
    managed_fields: Ignored,
    #[serde(default)]
    owner_references: Ignored,
    #[serde(default)]
    finalizers: Ignored,
    #[serde(default)]
    self_link: Ignored,
}

impl From<WrittenMetadata> for Metadata {
    fn from(written: WrittenMetadata) -> Metadata {
        Metadata { name: written.name }
    }
}

impl CommonMeta for Metadata {
    fn object_name(&self) -> ObjectName {
        ObjectName { namespace: None, name: (&self.name).into() }
    }
}
