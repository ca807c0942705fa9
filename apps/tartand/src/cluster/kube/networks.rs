//! ClusterNetworks as they were written. Agents create them again if they were deleted with the definition of their kind.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use tartan_objects::object::ObjectKind;
use tartan_store_kube::{KubeClient, KubeError};

use crate::cluster::kube::resources;

/// The networks that the API server has reported, and those of them to be created again.
#[derive(Default)]
pub(super) struct Networks {
    written: BTreeMap<String, Value>,
    lost: BTreeSet<String>,
}

impl Networks {
    /// Takes in a network, or that somebody has deleted it.
    pub(super) fn observe(&mut self, name: String, network: Option<Value>) {
        self.lost.remove(&name);
        match network {
            Some(network) => drop(self.written.insert(name, as_written(network))),
            None => drop(self.written.remove(&name)),
        }
    }

    /// Notes that a network went with the definition of its kind.
    pub(super) fn lose(&mut self, name: String) {
        self.lost.insert(name);
    }

    /// Whether there is something to create.
    pub(super) fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Creates lost networks. One that is there already stays as it is.
    pub(super) fn restore(&mut self, client: &KubeClient) -> Result<(), KubeError> {
        while let Some(name) = self.lost.first().cloned() {
            if let Some(network) = self.written.get(&name) {
                client.create(&resources::cluster_networks(), network)?;
            }
            self.lost.remove(&name);
        }
        Ok(())
    }
}

/// Removes from an object what the API server and agents have added, so that it can be created again.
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
        // Lists leave these two out.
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
