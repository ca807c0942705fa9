//! The objects that people write for BGP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Name, Node, NodeName};
use tartan_objects::calico::{BgpConfiguration, BgpConfigurationSpec, BgpFilter, BgpPeer, CalicoNode};

use crate::fact::dirty;
use crate::{Condition, Effects, Scope, World};

/// The label with which Kubernetes tells a node's name ("Well-Known Labels, Annotations and Taints").
const HOSTNAME: &str = "kubernetes.io/hostname";

/// The objects that people write for BGP, by name.
#[derive(Debug, Clone, Default)]
pub(crate) struct BgpObjects {
    pub(crate) configurations: BTreeMap<Name, Arc<BgpConfiguration>>,
    pub(crate) peers: BTreeMap<Name, Arc<BgpPeer>>,
    pub(crate) filters: BTreeMap<Name, Arc<BgpFilter>>,
    pub(crate) nodes: BTreeMap<Name, Arc<CalicoNode>>,
    /// The addresses of Services that this node announces one by one.
    pub(crate) local_services: BTreeSet<IpAddr>,
}

impl World {
    /// Changes these objects. The speaker looks at them again when the node is decided anew.
    pub(crate) fn learn_bgp(&mut self, change: impl FnOnce(&mut BgpObjects) -> bool) -> Effects {
        if !change(&mut self.bgp) {
            return Effects::default();
        }
        // Whether BGP is spoken decides about open ports.
        self.note_own_hosts();
        dirty([Scope::Node])
    }

    /// The BGPConfiguration of this name.
    pub fn bgp_configuration(&self, name: &Name) -> Option<&Arc<BgpConfiguration>> {
        self.bgp.configurations.get(name)
    }

    /// The BGPPeer of this name.
    pub fn bgp_peer(&self, name: &Name) -> Option<&Arc<BgpPeer>> {
        self.bgp.peers.get(name)
    }

    /// The BGPFilter of this name.
    pub fn bgp_filter(&self, name: &Name) -> Option<&Arc<BgpFilter>> {
        self.bgp.filters.get(name)
    }

    /// What people write about the node of this name.
    pub fn node_object(&self, name: &Name) -> Option<&Arc<CalicoNode>> {
        self.bgp.nodes.get(name)
    }

    /// Returns the labels of a node: its name, what its configuration says, and over these what people write.
    pub fn node_labels(&self, node: &Node) -> BTreeMap<String, String> {
        self.labels_over(&node.name, &node.labels)
    }

    /// Returns the labels of this node, also while it has no place among the others.
    pub(crate) fn this_nodes_labels(&self) -> BTreeMap<String, String> {
        self.labels_over(&self.name, &self.own_labels)
    }

    fn labels_over(&self, name: &NodeName, own: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let mut labels = BTreeMap::from([(HOSTNAME.to_owned(), name.to_string())]);
        labels.extend(own.clone());
        let written = self.written_about(name).into_iter().flat_map(|node| &node.metadata.labels);
        labels.extend(written.map(|(key, value)| (key.as_str().to_owned(), value.as_str().to_owned())));
        labels
    }

    /// What there is to say of objects that have no effect, or name what is not there.
    pub(crate) fn idle_bgp(&self) -> Vec<Condition> {
        let count = self.bgp.configurations.len() + self.bgp.peers.len() + self.pool_objects.count();
        if !self.in_sync || self.networks.is_empty() || count == 0 {
            return Vec::new();
        }
        if self.networks.values().all(|network| network.bgp.is_none()) {
            return vec![Condition::IdleBgp { count }];
        }
        let named = self.bgp.peers.iter().flat_map(|(name, peer)| {
            peer.spec.filters.iter().map(move |filter| (name.clone(), filter.clone()))
        });
        let missing = named.filter(|(_, filter)| !self.bgp.filters.contains_key(filter));
        missing.map(|(peer, filter)| Condition::NoFilter { peer, filter }).collect()
    }

    /// What a BGPConfiguration says.
    pub(super) fn configuration(&self, name: &str) -> Option<&BgpConfigurationSpec> {
        let name: Name = name.parse().ok()?;
        self.bgp_configuration(&name).map(|configuration| &configuration.spec)
    }

    /// What people write about a node.
    pub(super) fn written_about(&self, node: &NodeName) -> Option<&CalicoNode> {
        self.node_object(&node.as_str().parse().ok()?).map(Arc::as_ref)
    }
}

#[cfg(test)]
mod tests {
    use tartan_model::{Mtu, NodeId};
    use tartan_objects::object::{Object, parse};

    use super::*;
    use crate::Update;

    #[test]
    fn what_people_write_wins_over_a_nodes_own_labels() {
        let own = ["rack", "zone"].map(|label| (label.to_owned(), "own".to_owned()));
        let node = Node {
            id: NodeId::from_bytes([1; 16]),
            name: "n1".parse().unwrap(),
            addresses: Vec::new(),
            public_addresses: Vec::new(),
            mtu: Mtu::ETHERNET,
            labels: BTreeMap::from(own),
            sleeve: None,
            unreachable: None,
            knows: 0,
        };
        let mut world = World::new(node.id, node.name.clone());
        let text = "{apiVersion: projectcalico.org/v3, kind: Node, metadata: {name: n1, labels: {rack: r1}}}";
        let Object::Node(object) = parse("test", text).unwrap().remove(0) else { panic!() };
        world.apply(Update::NodeObject("n1".parse().unwrap(), Some(Arc::new(object)))).unwrap();
        let labels = world.node_labels(&node);
        let labels: Vec<(&str, &str)> =
            labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        assert_eq!(labels, [(HOSTNAME, "n1"), ("rack", "r1"), ("zone", "own")]);
    }
}
