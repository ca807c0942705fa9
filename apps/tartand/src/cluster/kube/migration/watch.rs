//! Follows the nodes, blocks and pods of the previous network.

use std::sync::Arc;

use tartan_decide::Update;
use tartan_objects::apiserver::{IpamBlock, KubeNode};
use tartan_objects::network::Network;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};

use super::nodes::UnmigratedNodes;
use super::pods::{AttachedPod, UnmigratedPods};
use super::sharing::Sharing;
use crate::cluster::kube::nodes::Nodes;
use crate::cluster::kube::writer::Write;

/// Takes the events of the migration's watches, and returns updates for the agent and tasks for the writer.
pub(in crate::cluster::kube) struct Watch {
    /// The name of this node.
    node: String,
    unmigrated: UnmigratedNodes,
    pods: UnmigratedPods,
    /// The value that was last sent to the writer.
    sharing: Option<Sharing>,
    /// True if a version of the network `default` enforces policies.
    has_policy: bool,
}

impl Watch {
    pub(in crate::cluster::kube) fn new(node: String) -> Watch {
        Watch {
            node,
            unmigrated: UnmigratedNodes::default(),
            pods: UnmigratedPods::default(),
            sharing: None,
            has_policy: false,
        }
    }

    pub(in crate::cluster::kube) fn is_migrating(&self) -> bool {
        self.unmigrated.is_migrating()
    }

    /// Returns true if the agent must watch the Pods of the nodes that have not migrated.
    pub(in crate::cluster::kube) fn needs_pods(&self) -> bool {
        self.has_policy && self.is_migrating()
    }

    pub(in crate::cluster::kube) fn take_network(
        &mut self,
        network: Network,
        has_policy: bool,
        nodes: &mut Nodes,
    ) -> Vec<Update> {
        self.has_policy = has_policy;
        let changed = self.unmigrated.take_network(network);
        self.refresh_each(changed, nodes)
    }

    pub(in crate::cluster::kube) fn take_node(
        &mut self,
        name: &str,
        node: Option<KubeNode>,
        nodes: &mut Nodes,
    ) -> Vec<Update> {
        let labels = if name == self.node { None } else { node.as_ref().map(|node| node.labels().clone()) };
        let mut updates = Vec::from_iter(name.parse().map(|name| Update::UnmigratedNode(name, labels)));
        self.unmigrated.take_node(name, node);
        updates.extend(self.refresh(name, nodes));
        updates
    }

    /// Takes one of Calico's IPAMBlocks. Also returns a task if this node's mirror of that name may be wrong.
    pub(in crate::cluster::kube) fn take_block(
        &mut self,
        name: &str,
        block: Option<IpamBlock>,
        nodes: &mut Nodes,
    ) -> (Vec<Update>, Option<Write>) {
        let changed = self.unmigrated.take_block(name, block.as_ref());
        let mut updates = self.refresh_each(changed, nodes);
        let is_mirror =
            block.as_ref().is_some_and(|block| block.is_mirror() && block.node() == Some(&self.node));
        let must_check = !is_mirror || block.as_ref().is_some_and(|block| !block.is_full());
        let foreign = if is_mirror { None } else { block };
        let foreign = foreign.map(|block| (block.cidr(), block.node().and_then(|node| node.parse().ok())));
        updates.push(Update::CalicoBlock(name.into(), foreign));
        (updates, must_check.then(|| Write::CheckMirror(name.into())))
    }

    pub(in crate::cluster::kube) fn take_pod(
        &mut self,
        name: &str,
        pod: Option<AttachedPod>,
        nodes: &Nodes,
    ) -> Vec<Update> {
        self.pods.take(name, pod, |node| nodes.unmigrated_peers(node))
    }

    pub(in crate::cluster::kube) fn forget_pods(&mut self) {
        self.pods = UnmigratedPods::default();
    }

    /// Represents a Node as the previous network describes it, for as long as it has no NodeState.
    pub(in crate::cluster::kube) fn refresh(&mut self, name: &str, nodes: &mut Nodes) -> Vec<Update> {
        let has_agent = nodes.has_agent(name);
        let peers = if has_agent { Vec::new() } else { self.unmigrated.peers(name) };
        let old = nodes.unmigrated_peers(name);
        let mut updates = nodes.take_unmigrated(name, &peers);
        updates.extend(self.pods.move_node(name, &old, &nodes.unmigrated_peers(name)));
        if !has_agent && let Some(key) = ObjectKey::new(ObjectKind::Node, name) {
            let bgp = self.unmigrated.get(name).and_then(KubeNode::calico_node);
            updates.push(Update::Object(key, bgp.map(Object::Node).map(Arc::new)));
        }
        updates
    }

    /// Returns a task if the way in which the writer describes this node to the previous network has changed.
    pub(in crate::cluster::kube) fn changed_sharing(&mut self) -> Option<Write> {
        let sharing = self.unmigrated.sharing();
        if sharing == self.sharing {
            return None;
        }
        self.sharing = sharing;
        Some(Write::Sharing(sharing))
    }

    fn refresh_each(&mut self, names: impl IntoIterator<Item = String>, nodes: &mut Nodes) -> Vec<Update> {
        names.into_iter().flat_map(|name| self.refresh(&name, nodes)).collect()
    }
}
