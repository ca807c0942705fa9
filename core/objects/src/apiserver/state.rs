//! NodeState: the information and status that a node publishes about itself.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, HealthSummary, Node};

use super::node::calico_node;
use super::{KubeMeta, KubeStatus};
use crate::calico::{CalicoNode, NodeBgp};
use crate::network::ApiVersion;

/// The annotation with the node's health. It is not a field, because the API server would reject a new field until the
/// CRD is upgraded, and Helm does not upgrade CRDs. After a downgrade, a stale annotation from the later release
/// remains.
const HEALTH: &str = "tartan.dev/health";
/// The annotation with the node's address loans. Like [`HEALTH`], it is an annotation because Helm does not upgrade
/// CRDs.
const LOANS: &str = "tartan.dev/address-loans";
/// The annotation with the node's WireGuard device, as JSON.
const WIREGUARD: &str = "tartan.dev/wireguard";
/// The annotation with the node's interfaces, as JSON.
const INTERFACES: &str = "tartan.dev/interfaces";

/// The object in which a node publishes information about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeState {
    pub api_version: ApiVersion,
    pub kind: NodeStateKind,
    /// The object has the Node's name, and is owned by the Node.
    pub metadata: KubeMeta,
    pub spec: NodeStateSpec,
    /// Status conditions, which only inform users.
    #[serde(default, skip_serializing)]
    pub status: KubeStatus,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeStateKind {
    NodeState,
}

/// The information about a node that other nodes act on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStateSpec {
    pub node: Node,
    /// The Node's pod CIDRs from which its pods in the network `default` get addresses.
    #[serde(rename = "podCIDRs", default, skip_serializing_if = "Vec::is_empty")]
    pub pod_cidrs: Vec<Cidr>,
    /// The node's BGP settings, from the annotations of its Node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bgp: Option<NodeBgp>,
}

impl NodeState {
    /// Returns the NodeState for a Node. The fields that the CRD lacks move from `spec` into annotations.
    pub fn new(node: &KubeMeta, mut spec: NodeStateSpec) -> NodeState {
        let mut metadata = KubeMeta::owned_by(node, node.name.clone()).with_node_id(spec.node.id);
        let health = spec.node.health.take().and_then(|health| serde_json::to_string(&health).ok());
        metadata.annotations.extend(health.map(|health| (HEALTH.to_owned(), health)));
        let loans = spec.node.loans.take().and_then(|loans| serde_json::to_string(&loans).ok());
        metadata.annotations.extend(loans.map(|loans| (LOANS.to_owned(), loans)));
        let wireguard = spec.node.wireguard.take().and_then(|end| serde_json::to_string(&end).ok());
        metadata.annotations.extend(wireguard.map(|end| (WIREGUARD.to_owned(), end)));
        let interfaces = Some(std::mem::take(&mut spec.node.interfaces)).filter(|it| !it.is_empty());
        let interfaces = interfaces.and_then(|it| serde_json::to_string(&it).ok());
        metadata.annotations.extend(interfaces.map(|it| (INTERFACES.to_owned(), it)));
        NodeState {
            api_version: ApiVersion::V1alpha1,
            kind: NodeStateKind::NodeState,
            metadata,
            spec,
            status: KubeStatus::default(),
        }
    }

    /// Returns the node, with the fields that it has published in annotations.
    pub fn node(&self) -> Node {
        let annotation = |key| self.metadata.annotations.get(key);
        let health = annotation(HEALTH).and_then(|text| serde_json::from_str(text).ok());
        let loans = annotation(LOANS).and_then(|text| serde_json::from_str(text).ok());
        let wireguard = annotation(WIREGUARD).and_then(|text| serde_json::from_str(text).ok());
        Node {
            health: health.map(HealthSummary::truncated).map(Box::new),
            interfaces: annotation(INTERFACES)
                .and_then(|text| serde_json::from_str(text).ok())
                .unwrap_or_default(),
            loans,
            wireguard,
            ..self.spec.node.clone()
        }
    }

    /// Returns the equivalent Calico Node object, or `None` if the node has no BGP settings.
    pub fn calico_node(&self) -> Option<CalicoNode> {
        calico_node(self.spec.node.name.as_str(), self.spec.bgp.as_ref()?)
    }
}
