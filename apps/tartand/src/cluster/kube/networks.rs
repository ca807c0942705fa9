//! Keeps a copy of each ClusterNetwork, so that the agent can recreate networks that were deleted with their CRD.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use tartan_objects::object::ObjectKind;
use tartan_store_kube::{KubeClient, KubeError};
use tracing::warn;

use crate::cluster::kube::resources;
use crate::reply::error_chain;

/// The networks that the API server has reported, and the names of those that must be recreated.
#[derive(Default)]
pub(super) struct Networks {
    written: BTreeMap<String, Value>,
    lost: BTreeSet<String>,
}

impl Networks {
    /// Records a network, or its deletion by a user.
    pub(super) fn observe(&mut self, name: String, network: Option<Value>) {
        self.lost.remove(&name);
        match network {
            Some(network) => drop(self.written.insert(name, as_written(network))),
            None => drop(self.written.remove(&name)),
        }
    }

    /// Marks a network for recreation, because it was deleted together with its CRD.
    pub(super) fn mark_lost(&mut self, name: String) {
        self.lost.insert(name);
    }

    /// Returns true if any network must be recreated.
    pub(super) fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Recreates the lost networks. A network that exists again already is left unchanged.
    pub(super) fn restore(&mut self, client: &KubeClient) -> Result<(), KubeError> {
        while let Some(name) = self.lost.first().cloned() {
            if let Some(network) = self.written.get(&name) {
                match client.create(&resources::cluster_networks(), network) {
                    // The admission policy lets agents create only the network `default`.
                    Err(error)
                        if name != "default"
                            && error.refusal().is_some_and(|it| matches!(it.code, 403 | 422)) =>
                    {
                        warn!(
                            "cannot restore the ClusterNetwork {name}; apply it again: {}",
                            error_chain(&error)
                        );
                    }
                    outcome => drop(outcome?),
                }
            }
            self.lost.remove(&name);
        }
        Ok(())
    }
}

/// Removes the status and the server-generated metadata from an object, so that it can be created again.
fn as_written(mut object: Value) -> Value {
    let kind = ObjectKind::ClusterNetwork;
    let mut metadata = Map::new();
    for key in ["name", "labels", "annotations"] {
        if let Some(value) = object.get("metadata").and_then(|metadata| metadata.get(key)) {
            metadata.insert(key.into(), value.clone());
        }
    }
    if let Some(object) = object.as_object_mut() {
        object.remove("status");
        // The items of a list response lack `apiVersion` and `kind`.
        object.insert("apiVersion".into(), kind.api_version().into());
        object.insert("kind".into(), kind.name().into());
        object.insert("metadata".into(), metadata.into());
    }
    object
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_network_is_created_again_as_it_was_written() {
        let metadata = json!({"name": "default", "uid": "u", "resourceVersion": "7", "labels": {"a": "b"}});
        let served = json!({"metadata": metadata, "spec": {"mtu": 1400}, "status": {"conditions": []}});
        let expected = json!({
            "apiVersion": "tartan.dev/v1alpha1",
            "kind": "ClusterNetwork",
            "metadata": {"name": "default", "labels": {"a": "b"}},
            "spec": {"mtu": 1400},
        });
        assert_eq!(as_written(served), expected);
    }
}
