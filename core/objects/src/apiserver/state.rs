//! NodeState: what a node publishes of itself, and how it is.

use serde::{Deserialize, Serialize};
use serde_json::json;
use tartan_model::{Cidr, Feature, HealthSummary, Node};

use super::{KubeMeta, KubeStatus};
use crate::calico::{CalicoNode, NodeBgp};
use crate::erased;
use crate::network::ApiVersion;

/// The annotation with the node's health. The API server would reject a new field until the CRD is upgraded, which Helm does not do.
/// After a downgrade, the annotation is left over from the later release.
const HEALTH: &str = "tartan.dev/health";
/// The annotation with the node's address loans. Like the health, it needs no change of the CRD, which Helm does not upgrade.
const LOANS: &str = "tartan.dev/address-loans";

/// What a node publishes of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeState {
    /// Always `tartan.dev/v1alpha1`.
    pub api_version: ApiVersion,
    /// Always `NodeState`.
    pub kind: NodeStateKind,
    /// Its name, which is that of the Node, and its owner.
    pub metadata: KubeMeta,
    /// What the other nodes go by.
    pub spec: NodeStateSpec,
    /// What people look at.
    #[serde(default, skip_serializing)]
    pub status: KubeStatus,
}

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeStateKind {
    /// What a node publishes of itself.
    NodeState,
}

/// What the other nodes go by.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStateSpec {
    /// The node.
    pub node: Node,
    /// Those of the ranges which the cluster gives its pods that its pods have addresses from, in the network `default`.
    #[serde(rename = "podCIDRs", default, skip_serializing_if = "Vec::is_empty")]
    pub pod_cidrs: Vec<Cidr>,
    /// Its part in BGP, as annotations of its Node say it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bgp: Option<NodeBgp>,
}

impl NodeState {
    /// The object of a node that publishes this.
    pub fn new(node: &KubeMeta, mut spec: NodeStateSpec) -> NodeState {
        let mut metadata = KubeMeta::owned_by(node, node.name.clone()).about(spec.node.id);
        let health = spec.node.health.take().and_then(|health| serde_json::to_string(&health).ok());
        metadata.annotations.extend(health.map(|health| (HEALTH.to_owned(), health)));
        let loans = spec.node.loans.take().and_then(|loans| serde_json::to_string(&loans).ok());
        metadata.annotations.extend(loans.map(|loans| (LOANS.to_owned(), loans)));
        NodeState {
            api_version: ApiVersion::V1alpha1,
            kind: NodeStateKind::NodeState,
            metadata,
            spec,
            status: KubeStatus::default(),
        }
    }

    /// Returns the node, with the health and the loans that it has published.
    pub fn node(&self) -> Node {
        let text = self
            .metadata
            .annotations
            .get(HEALTH)
            .filter(|_| self.spec.node.supports(Feature::PublishedHealth));
        let health = text.and_then(|text| serde_json::from_str(text).ok());
        let loans = self.metadata.annotations.get(LOANS).filter(|_| self.spec.node.supports(Feature::Loans));
        let loans = loans.and_then(|text| serde_json::from_str(text).ok());
        Node { health: health.map(HealthSummary::truncated).map(Box::new), loans, ..self.spec.node.clone() }
    }

    /// What Calico would have in an object of its own about the node; None if there is nothing to say.
    pub fn calico_node(&self) -> Option<CalicoNode> {
        let bgp = self.spec.bgp.as_ref()?;
        let metadata = json!({"name": self.spec.node.name});
        let version = "projectcalico.org/v3";
        let object =
            json!({"apiVersion": version, "kind": "Node", "metadata": metadata, "spec": {"bgp": bgp}});
        erased::read(object).ok()
    }
}
