//! The names by which containers find each other in DNS.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use tartan_api::container::NAMESPACE;
use tartan_model::{Endpoint, Name, NodeId, PodName};
use tartan_objects::endpoint::PublishedEndpoint;

const LOWEST_NODE: NodeId = NodeId::from_bytes([0; 16]);

/// Counts the published interfaces of each container name on each node. A cluster has tens of thousands of interfaces, so a
/// DNS query searches only the few nodes that have the name.
#[derive(Debug, Clone, Default)]
pub(super) struct NameIndex(BTreeMap<(Name, NodeId), usize>);

impl NameIndex {
    pub(super) fn nodes<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = NodeId> {
        let entries = self.0.range((name.clone(), LOWEST_NODE)..).map(|(entry, _)| entry);
        entries.take_while(move |(other, _)| other == name).map(|(_, node)| *node)
    }

    /// Updates the counts for an interface that a node has added, changed or removed.
    pub(super) fn replace(
        &mut self,
        node: NodeId,
        old: Option<&PublishedEndpoint>,
        new: Option<&PublishedEndpoint>,
    ) {
        for name in new.into_iter().flat_map(|new| dns_names(&new.pod, &new.names)) {
            *self.0.entry((name.clone(), node)).or_default() += 1;
        }
        for name in old.into_iter().flat_map(|old| dns_names(&old.pod, &old.names)) {
            if let Entry::Occupied(mut count) = self.0.entry((name.clone(), node)) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
    }
}

/// Returns a container's DNS names other than its pod name.
pub(crate) fn other_names(endpoint: &Endpoint) -> &[Name] {
    endpoint.container.as_ref().map(|container| container.names.as_slice()).unwrap_or_default()
}

/// Returns all DNS names of a pod. Only pods in the namespace of Docker and podman containers have any.
pub(crate) fn dns_names<'a>(pod: &'a PodName, others: &'a [Name]) -> impl Iterator<Item = &'a Name> {
    let is_found = pod.namespace.as_str() == NAMESPACE;
    [&pod.name].into_iter().chain(others).filter(move |_| is_found)
}
