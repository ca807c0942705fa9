//! Reads Nodes with their addresses from files, for the commands that analyze policies without an agent.

use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;
use serde_saphyr::Error;
use tartan_objects::calico::{CalicoNode, CalicoNodeKind, CalicoNodeSpec, CalicoVersion};
use tartan_objects::meta::ClusterMeta;
use tartan_objects::object;

#[derive(Deserialize)]
struct KubernetesNode {
    metadata: ClusterMeta,
}

/// Converts a Kubernetes Node to a Calico Node with the same name, labels and addresses.
///
/// # Errors
/// Fails if the Node's `metadata` is not valid.
pub(crate) fn from_kubernetes(text: &str) -> Result<CalicoNode, Error> {
    let KubernetesNode { metadata } = object::from_yaml(text)?;
    let spec = CalicoNodeSpec { addresses: addresses(text), ..CalicoNodeSpec::default() };
    Ok(CalicoNode { api_version: CalicoVersion::V3, kind: CalicoNodeKind::Node, metadata, spec })
}

/// Returns the IP addresses that Kubernetes lists in a Node's `status`, or Calico in its `spec`. External addresses are left out,
/// because agents do not read them.
pub(crate) fn addresses(text: &str) -> Vec<IpAddr> {
    let node: Value = object::from_yaml(text).unwrap_or_default();
    let lists =
        ["/status/addresses", "/spec/addresses"].map(|path| node.pointer(path).and_then(Value::as_array));
    let is_internal = |entry: &&Value| entry.get("type").is_none_or(|kind| kind != "ExternalIP");
    // Calico appends the prefix length to some addresses.
    let address = |entry: &Value| entry.get("address")?.as_str()?.split('/').next()?.parse().ok();
    lists.into_iter().flatten().flatten().filter(is_internal).filter_map(address).collect()
}
