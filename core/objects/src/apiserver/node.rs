//! The parts of a Kubernetes Node that agents read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tartan_model::Cidr;

use super::{ConditionStatus, KubeMeta, KubeStatus};
use crate::calico::{CalicoNode, NodeBgp};
use crate::erased;
use crate::meta::nullable;

/// Calico's Node annotations for BGP settings, each with the matching key in Calico's own Node object.
const BGP: [(&str, &str); 2] = [
    ("projectcalico.org/ASNumber", "asNumber"),
    ("projectcalico.org/RouteReflectorClusterID", "routeReflectorClusterID"),
];

/// A Kubernetes Node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KubeNode {
    pub metadata: KubeMeta,
    pub spec: KubeNodeSpec,
    pub status: KubeStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KubeNodeSpec {
    /// The node's pod CIDRs, at most one per address family. Empty if the cluster has not assigned any.
    #[serde(rename = "podCIDRs", deserialize_with = "nullable")]
    pod_cidrs: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing)]
    taints: Vec<Taint>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
}

impl KubeNode {
    /// Returns true if the Node is being deleted, or if the cluster autoscaler is about to delete it.
    pub fn is_draining(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
            || self.spec.taints.iter().any(|taint| taint.key == "ToBeDeletedByClusterAutoscaler")
    }

    /// Returns the pod CIDRs that the cluster has assigned to the node.
    pub fn pod_cidrs(&self) -> Vec<Cidr> {
        self.spec.pod_cidrs.iter().filter_map(|range| range.parse().ok()).collect()
    }

    /// Returns the kubelet's message if the node is not ready because its container runtime has no network.
    pub fn network_error(&self) -> Option<&str> {
        let ready = self.status.condition("Ready").filter(|ready| ready.status == ConditionStatus::False)?;
        let (_, error) = ready.message.split_once("NetworkPluginNotReady")?;
        Some(error.trim_start_matches(" message:").trim_end_matches(']'))
    }

    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.metadata.labels
    }

    /// Returns the node's BGP settings from its annotations, or `None` if they are absent or invalid.
    pub fn bgp(&self) -> Option<NodeBgp> {
        let written = BGP.iter().filter_map(|(annotation, key)| {
            let value = self.metadata.annotations.get(*annotation).filter(|value| !value.is_empty())?;
            Some(((*key).to_owned(), Value::String(value.clone())))
        });
        let written: Map<String, Value> = written.collect();
        if written.is_empty() {
            return None;
        }
        erased::read(Value::Object(written)).ok()
    }

    /// Returns the equivalent Calico Node object, or `None` if the node has no BGP settings.
    pub fn calico_node(&self) -> Option<CalicoNode> {
        calico_node(&self.metadata.name, &self.bgp()?)
    }

    /// Returns the value of an annotation, unless it is empty.
    pub fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.get(name).map(String::as_str).filter(|text| !text.is_empty())
    }
}

pub(super) fn calico_node(name: &str, bgp: &NodeBgp) -> Option<CalicoNode> {
    let object = json!({"apiVersion": "projectcalico.org/v3", "kind": "Node", "metadata": {"name": name}, "spec": {"bgp": bgp}});
    erased::read(object).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tartan_model::{Mtu, Node, NodeId};

    use super::*;
    use crate::apiserver::{NodeState, NodeStateSpec};

    fn node(annotations: Value) -> KubeNode {
        let metadata =
            json!({"name": "n1", "uid": "u", "annotations": annotations, "labels": {"rack": "r1"}});
        let spec = json!({"podCIDR": "10.244.3.0/24", "podCIDRs": ["10.244.3.0/24", "fd00:3::/64"]});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn pod_cidrs_and_bgp_annotations_reach_the_node_state() {
        let written = node(json!({
            "projectcalico.org/ASNumber": "64600",
            "projectcalico.org/RouteReflectorClusterID": "244.0.0.1",
        }));
        assert_eq!(written.pod_cidrs().len(), 2);
        let state = NodeStateSpec {
            node: Node {
                id: NodeId::from_bytes([1; 16]),
                name: "n1".parse().unwrap(),
                addresses: Vec::new(),
                interfaces: tartan_model::Interfaces::default(),
                public_addresses: Vec::new(),
                nat: Vec::new(),
                mtu: Mtu::ETHERNET,
                labels: written.labels().clone().into(),
                sleeve: None,
                unreachable: None,
                knows: tartan_model::KNOWN_KINDS,
                health: Some(Box::default()),
                loans: None,
                wireguard: None,
            },
            pod_cidrs: written.pod_cidrs(),
            bgp: written.bgp(),
        };
        let state = NodeState::new(&written.metadata, state);
        let calico = state.calico_node().unwrap();
        assert_eq!(calico.spec.bgp.as_number.map(u32::from), Some(64600));
        assert!(calico.spec.bgp.route_reflector_cluster_id.is_some());
        let read: NodeState = serde_json::from_value(serde_json::to_value(&state).unwrap()).unwrap();
        assert_eq!(read.spec, state.spec);
        // The CRD would reject the health in `spec`.
        assert!(read.spec.node.health.is_none() && read.node().health.is_some());
        assert_eq!(node(json!({})).bgp(), None);
        assert_eq!(node(json!({"projectcalico.org/ASNumber": "many"})).bgp(), None);
    }
}
