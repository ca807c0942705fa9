//! The objects that the World keeps exactly as users wrote them, such as BGPPeers and IPPools.

use std::collections::BTreeMap;
use std::sync::Arc;

use tartan_model::{Node, NodeName, ObjectName};
use tartan_objects::calico::{BgpConfiguration, BgpConfigurationSpec, CalicoNode};
use tartan_objects::endpoint::built_in_node_labels;
use tartan_objects::object::{Object, ObjectKey, ObjectKind, ObjectType};

use crate::maps::put;

/// The objects from [`crate::Update::Object`], which are read by their Rust type.
#[derive(Debug, Clone, Default)]
pub struct Objects {
    by_kind: BTreeMap<ObjectKind, BTreeMap<ObjectName, Arc<Object>>>,
}

impl Objects {
    /// Stores or deletes an object. Returns true if anything changed.
    pub(crate) fn set(&mut self, key: ObjectKey, object: Option<Arc<Object>>) -> bool {
        put(self.by_kind.entry(key.kind).or_default(), key.name, object)
    }

    pub fn get(&self, key: &ObjectKey) -> Option<&Object> {
        self.by_kind.get(&key.kind)?.get(&key.name).map(Arc::as_ref)
    }

    /// Returns all objects of a type, ordered by name.
    pub(crate) fn all<'a, T: ObjectType + 'a>(&'a self) -> impl Iterator<Item = &'a T> {
        self.of_kind(T::KIND).filter_map(T::from_object)
    }

    pub(crate) fn of_kind(&self, kind: ObjectKind) -> impl Iterator<Item = &Object> {
        self.by_kind.get(&kind).into_iter().flat_map(BTreeMap::values).map(Arc::as_ref)
    }

    /// Returns the object of a type that has this name and no namespace.
    pub(crate) fn named<T: ObjectType>(&self, name: &str) -> Option<&T> {
        let objects = self.by_kind.get(&T::KIND)?;
        T::from_object(objects.get(&ObjectName { namespace: None, name: name.parse().ok()? })?)
    }

    pub(crate) fn count(&self, kind: ObjectKind) -> usize {
        self.by_kind.get(&kind).map_or(0, BTreeMap::len)
    }

    /// Returns true if an EgressGateway exists, so that a pod's labels must be known before it sends anything.
    pub(crate) fn has_gateways(&self) -> bool {
        self.count(ObjectKind::EgressGateway) > 0
    }

    pub(crate) fn bgp_configuration(&self, name: &str) -> Option<&BgpConfigurationSpec> {
        self.named::<BgpConfiguration>(name).map(|configuration| &configuration.spec)
    }

    /// Returns Calico's Node object for a node.
    pub(crate) fn node(&self, name: &NodeName) -> Option<&CalicoNode> {
        self.named(name.as_str())
    }

    /// Returns all labels of a node. See [`Objects::merge_node_labels`].
    pub(crate) fn node_labels(&self, node: &Node) -> BTreeMap<String, String> {
        self.merge_node_labels(&node.name, node.labels.to_map())
    }

    /// Merges the built-in labels, the labels from the agent's configuration and the labels of the Node object. Later ones win.
    pub(crate) fn merge_node_labels(
        &self,
        name: &NodeName,
        configured: BTreeMap<String, String>,
    ) -> BTreeMap<String, String> {
        let mut labels = built_in_node_labels(name.as_str());
        labels.extend(configured);
        let written = self.node(name).into_iter().flat_map(|node| &node.metadata.labels);
        labels.extend(written.map(|(key, value)| (key.as_str().to_owned(), value.as_str().to_owned())));
        labels
    }
}

#[cfg(test)]
mod tests {
    use tartan_model::{Mtu, NodeId};
    use tartan_objects::object::parse;

    use super::*;

    #[test]
    fn labels_of_the_node_object_override_configured_labels() {
        let own = ["rack", "zone"].map(|label| (label.to_owned(), "own".to_owned()));
        let node = Node {
            id: NodeId::from_bytes([1; 16]),
            name: "n1".parse().unwrap(),
            addresses: Vec::new(),
            interfaces: tartan_model::Interfaces::default(),
            public_addresses: Vec::new(),
            nat: Vec::new(),
            mtu: Mtu::ETHERNET,
            labels: BTreeMap::from(own).into(),
            sleeve: None,
            unreachable: None,
            knows: 0,
            health: None,
            loans: None,
            wireguard: None,
        };
        let mut objects = Objects::default();
        let text = "{apiVersion: projectcalico.org/v3, kind: Node, metadata: {name: n1, labels: {rack: r1}}}";
        let object = parse("test", text).unwrap().remove(0);
        assert!(objects.set(object.key(), Some(Arc::new(object))));
        let labels = objects.node_labels(&node);
        let labels: Vec<(&str, &str)> =
            labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        assert_eq!(
            labels,
            [
                ("kubernetes.io/hostname", "n1"),
                ("kubernetes.io/os", "linux"),
                ("rack", "r1"),
                ("zone", "own")
            ]
        );
    }
}
