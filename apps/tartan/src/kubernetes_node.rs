//! Reads Kubernetes' Nodes from files, for the commands that analyze policies without an agent.

use serde::Deserialize;
use serde_saphyr::Error;
use tartan_objects::calico::{CalicoNode, CalicoNodeKind, CalicoNodeSpec, CalicoVersion, NodeAddresses};
use tartan_objects::meta::ClusterMeta;
use tartan_objects::object;

#[derive(Deserialize)]
struct Node {
    metadata: ClusterMeta,
    #[serde(default)]
    status: Option<Status>,
}

#[derive(Deserialize)]
struct Status {
    #[serde(default)]
    addresses: NodeAddresses,
}

/// Returns a Node's name, labels and addresses as Calico's Node.
///
/// # Errors
/// If the Node's `metadata` is not valid.
pub(crate) fn read(text: &str) -> Result<CalicoNode, Error> {
    let Node { metadata, status } = object::from_yaml(text)?;
    let addresses = status.map(|status| status.addresses).unwrap_or_default();
    let spec = CalicoNodeSpec { addresses, ..CalicoNodeSpec::default() };
    Ok(CalicoNode { api_version: CalicoVersion::V3, kind: CalicoNodeKind::Node, metadata, spec })
}
