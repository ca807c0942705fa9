//! AddressBlock: a part of a pool that one node gives addresses from, where Kubernetes gives nodes no ranges.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, NetworkName, NodeId, NodeName};

use super::KubeMeta;
use crate::network::ApiVersion;

/// A block that a node has claimed. Of two nodes that create it the first has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddressBlock {
    /// Always `tartan.dev/v1alpha1`.
    pub api_version: ApiVersion,
    /// Always `AddressBlock`.
    pub kind: AddressBlockKind,
    /// Its name, which follows from network and range, and its owner.
    pub metadata: KubeMeta,
    /// Whose it is.
    pub spec: AddressBlockSpec,
}

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressBlockKind {
    /// A block that a node has claimed.
    AddressBlock,
}

/// Whose a block is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddressBlockSpec {
    /// The network whose pods get addresses from it.
    pub network: NetworkName,
    /// The range.
    pub cidr: Cidr,
    /// The node's id.
    pub node: NodeId,
    /// The node's name.
    pub node_name: NodeName,
}

impl AddressBlock {
    /// The block that a node claims with this.
    pub fn new(node: &KubeMeta, spec: AddressBlockSpec) -> AddressBlock {
        let metadata = KubeMeta::owned_by(node, AddressBlock::name(&spec.network, &spec.cidr));
        AddressBlock {
            api_version: ApiVersion::V1alpha1,
            kind: AddressBlockKind::AddressBlock,
            metadata,
            spec,
        }
    }

    /// The name of the object for a block: `default.10-244-3-0-24`.
    pub fn name(network: &NetworkName, cidr: &Cidr) -> String {
        // An IPv6 address may have colons side by side, and no pool begins with one.
        format!("{network}.{}", cidr.to_string().replace(['.', ':', '/'], "-"))
    }
}

#[cfg(test)]
mod tests {
    use tartan_model::Name;

    use super::*;

    #[test]
    fn each_block_has_a_name_that_kubernetes_takes() {
        let names = ["10.244.3.0/24", "fd00:10:244::/56", "fd00::/64"].map(|cidr| {
            let name = AddressBlock::name(&"default".parse().unwrap(), &cidr.parse().unwrap());
            assert!(name.parse::<Name>().is_ok(), "{name}");
            name
        });
        assert_eq!(names, ["default.10-244-3-0-24", "default.fd00-10-244---56", "default.fd00---64"]);
    }
}
