//! AddressBlock: a part of a pool from which one node assigns addresses. It is used if Kubernetes assigns no pod CIDRs
//! to nodes.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, NetworkName, NodeId, NodeName};

use super::KubeMeta;
use crate::network::ApiVersion;

/// An address block that a node has claimed. If two nodes try to create the same block, the first one wins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddressBlock {
    pub api_version: ApiVersion,
    pub kind: AddressBlockKind,
    /// The name is derived from the network and the range. The owner is the Node.
    pub metadata: KubeMeta,
    pub spec: AddressBlockSpec,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressBlockKind {
    AddressBlock,
}

/// The range of a block, and the node that has claimed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddressBlockSpec {
    /// The network whose pods get addresses from the block.
    pub network: NetworkName,
    pub cidr: Cidr,
    pub node: NodeId,
    pub node_name: NodeName,
}

impl AddressBlock {
    /// Returns the object that a node creates to claim a block.
    pub fn new(node: &KubeMeta, spec: AddressBlockSpec) -> AddressBlock {
        let metadata = KubeMeta::owned_by(node, AddressBlock::name(&spec.network, &spec.cidr));
        AddressBlock {
            api_version: ApiVersion::V1alpha1,
            kind: AddressBlockKind::AddressBlock,
            metadata,
            spec,
        }
    }

    /// Returns the object name for a block, such as `default.10-244-3-0-24`.
    pub fn name(network: &NetworkName, cidr: &Cidr) -> String {
        // The name is valid for IPv6 too: `::` becomes `--`, and no pool starts with a colon.
        format!("{network}.{}", cidr.to_string().replace(['.', ':', '/'], "-"))
    }
}

#[cfg(test)]
mod tests {
    use tartan_model::Name;

    use super::*;

    #[test]
    fn block_names_are_valid_in_kubernetes() {
        let names = ["10.244.3.0/24", "fd00:10:244::/56", "fd00::/64"].map(|cidr| {
            let name = AddressBlock::name(&"default".parse().unwrap(), &cidr.parse().unwrap());
            assert!(name.parse::<Name>().is_ok(), "{name}");
            name
        });
        assert_eq!(names, ["default.10-244-3-0-24", "default.fd00-10-244---56", "default.fd00---64"]);
    }
}
