//! Keeps this node's NodeState and NodeEndpoints objects on the API server equal to their desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::Serialize;
use tartan_decide::Update;
use tartan_model::{AttachmentKey, Cidr, Node, NodeId};
use tartan_objects::apiserver::{KubeMeta, KubeNode, NodeEndpoints, NodeState, NodeStateSpec};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_store_kube::{KubeClient, KubeError, Resource};

use crate::cluster::kube::resources;

/// Minimum interval between two writes of the NodeEndpoints. The API server sends each write to every node.
const ENDPOINTS_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between two writes of the NodeState, which rarely changes.
const STATE_INTERVAL: Duration = Duration::from_millis(200);

/// The desired and observed state of the objects that this node publishes.
pub(super) struct OwnObjects {
    id: NodeId,
    /// `None` until the agent has computed this node's entry.
    node: Option<Node>,
    /// The Node's `podCIDRs` that this node uses as address blocks.
    pod_cidrs: BTreeSet<Cidr>,
    endpoints: BTreeMap<AttachmentKey, PublishedEndpoint>,
    /// The interfaces whose last change has not been written yet.
    changed: BTreeSet<AttachmentKey>,
    state_object: OwnObject<NodeState>,
    endpoints_object: OwnObject<NodeEndpoints>,
}

/// An object that only this node writes.
struct OwnObject<T> {
    /// The object as it is on the API server.
    known: Option<T>,
    /// True if the object must be compared with its desired state.
    is_dirty: bool,
    /// The time of the last write.
    written: Option<Instant>,
    min_interval: Duration,
}

impl OwnObjects {
    pub(super) fn new(id: NodeId) -> OwnObjects {
        OwnObjects {
            id,
            node: None,
            pod_cidrs: BTreeSet::new(),
            endpoints: BTreeMap::new(),
            changed: BTreeSet::new(),
            state_object: OwnObject::new(STATE_INTERVAL),
            endpoints_object: OwnObject::new(ENDPOINTS_INTERVAL),
        }
    }

    /// Returns the NodeState as it is on the API server.
    pub(super) fn state(&self) -> Option<&NodeState> {
        self.state_object.known.as_ref()
    }

    pub(super) fn publish_node(&mut self, node: Node) {
        self.node = Some(node);
        self.state_object.is_dirty = true;
    }

    pub(super) fn set_pod_cidrs(&mut self, ranges: &BTreeSet<Cidr>) {
        if self.pod_cidrs != *ranges {
            self.pod_cidrs.clone_from(ranges);
            self.state_object.is_dirty = true;
        }
    }

    /// Queues a pod's interface for publishing, or for removal if `endpoint` is `None`.
    pub(super) fn publish_endpoint(&mut self, key: AttachmentKey, endpoint: Option<PublishedEndpoint>) {
        match endpoint {
            Some(endpoint) => drop(self.endpoints.insert(key.clone(), endpoint)),
            None => drop(self.endpoints.remove(&key)),
        }
        self.changed.insert(key);
        self.endpoints_object.is_dirty = true;
    }

    /// Marks the objects as dirty after the Node has changed, because their owner and contents depend on it.
    pub(super) fn note_node_change(&mut self) {
        self.state_object.is_dirty = true;
        self.endpoints_object.is_dirty = self.endpoints_object.known.is_some() || !self.endpoints.is_empty();
    }

    pub(super) fn observe_state(&mut self, state: Option<NodeState>) {
        self.state_object.observe(state);
    }

    /// Records the NodeEndpoints on the API server. If `is_first`, the previous agent wrote the object, and its
    /// contents become the initial desired state.
    pub(super) fn observe_endpoints(&mut self, endpoints: Option<NodeEndpoints>, is_first: bool) {
        if is_first {
            self.endpoints = endpoints.clone().map(NodeEndpoints::published).unwrap_or_default();
        }
        self.endpoints_object.observe(endpoints);
    }

    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        let state = self.state_object.due(now).filter(|_| self.node.is_some());
        state.into_iter().chain(self.endpoints_object.due(now)).min()
    }

    /// Writes the NodeState if it is due.
    pub(super) fn write_state(
        &mut self,
        client: &KubeClient,
        owner: &KubeNode,
        now: Instant,
    ) -> Result<(), KubeError> {
        let Some(mut node) = self.node.clone().filter(|_| self.state_object.is_due(now)) else {
            return Ok(());
        };
        // At startup the agent may not have processed its Node yet. Add the Node's labels here, or other nodes'
        // selectors would briefly stop matching this node.
        let mut labels = node.labels.to_map();
        labels.extend(owner.labels().clone());
        node.labels = labels.into();
        let pod_cidrs = self.pod_cidrs.iter().copied().collect();
        let spec = NodeStateSpec { node, pod_cidrs, bgp: owner.bgp() };
        let wanted = NodeState::new(&owner.metadata, spec);
        let is_same = |known: &NodeState| {
            known.spec == wanted.spec
                && known.node() == wanted.node()
                && has_id_and_owner(&known.metadata, &wanted.metadata)
        };
        let is_written = self.state_object.known.as_ref().is_some_and(is_same);
        self.state_object.write(
            client,
            &resources::node_states(),
            &owner.metadata.name,
            wanted,
            is_written,
            now,
        )
    }

    /// Writes the NodeEndpoints if it is due. Returns updates that confirm the written changes to the agent.
    pub(super) fn write_endpoints(
        &mut self,
        client: &KubeClient,
        owner: &KubeNode,
        now: Instant,
    ) -> Result<Vec<Update>, KubeError> {
        if !self.endpoints_object.is_due(now) {
            return Ok(Vec::new());
        }
        let wanted = NodeEndpoints::new(&owner.metadata, self.id, &self.endpoints);
        let is_same = |known: &NodeEndpoints| {
            known.endpoints == wanted.endpoints && has_id_and_owner(&known.metadata, &wanted.metadata)
        };
        let is_written = self.endpoints_object.known.as_ref().is_some_and(is_same);
        let resource = resources::node_endpoints();
        self.endpoints_object.write(client, &resource, &owner.metadata.name, wanted, is_written, now)?;
        let changed = std::mem::take(&mut self.changed).into_iter();
        let update = |key: AttachmentKey| {
            let endpoint = self.endpoints.get(&key).cloned();
            Update::Endpoint(self.id, key, endpoint)
        };
        Ok(changed.map(update).collect())
    }
}

impl<T> OwnObject<T> {
    fn new(min_interval: Duration) -> OwnObject<T> {
        OwnObject { known: None, is_dirty: false, written: None, min_interval }
    }

    fn observe(&mut self, object: Option<T>) {
        (self.known, self.is_dirty) = (object, true);
    }

    /// Returns when a dirty object is next checked: now, or the minimum interval after the last write.
    fn due(&self, now: Instant) -> Option<Instant> {
        self.is_dirty.then(|| self.written.map_or(now, |written| written + self.min_interval))
    }

    fn is_due(&self, now: Instant) -> bool {
        self.due(now).is_some_and(|due| due <= now)
    }

    /// Writes the object unless the API server already has it (`is_written`), and clears the dirty flag.
    fn write(
        &mut self,
        client: &KubeClient,
        resource: &Resource,
        name: &str,
        wanted: T,
        is_written: bool,
        now: Instant,
    ) -> Result<(), KubeError>
    where
        T: Serialize,
    {
        if !is_written {
            client.apply(resource, name, &wanted)?;
            (self.known, self.written) = (Some(wanted), Some(now));
        }
        self.is_dirty = false;
        Ok(())
    }
}

/// Returns true if an object has the desired node ID and owner references. Other writers' metadata is ignored.
fn has_id_and_owner(known: &KubeMeta, wanted: &KubeMeta) -> bool {
    let has = |owner| known.owner_references.contains(owner);
    known.node_id() == wanted.node_id() && wanted.owner_references.iter().all(has)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: NodeId = NodeId::from_bytes([1; 16]);

    fn key(container: &str) -> AttachmentKey {
        AttachmentKey { container: container.parse().unwrap(), interface: "eth0".parse().unwrap() }
    }

    fn endpoint() -> PublishedEndpoint {
        serde_json::from_str(r#"{"pod":"shop/web","network":"default","addresses":["10.244.3.2"]}"#).unwrap()
    }

    #[test]
    fn the_first_change_is_written_at_once_and_the_next_a_second_later() {
        let (mut own, start) = (OwnObjects::new(ID), Instant::now());
        assert_eq!(own.due(start), None);
        own.publish_endpoint(key("a"), Some(endpoint()));
        assert_eq!(own.due(start), Some(start));
        (own.endpoints_object.is_dirty, own.endpoints_object.written) = (false, Some(start));
        assert_eq!(own.due(start), None);
        let soon = start + Duration::from_millis(10);
        own.publish_endpoint(key("b"), Some(endpoint()));
        assert_eq!(own.due(soon), Some(start + ENDPOINTS_INTERVAL));
    }

    #[test]
    fn an_agent_starts_with_the_previous_agents_endpoints() {
        let node = KubeMeta { name: "n1".into(), uid: "u".into(), ..KubeMeta::default() };
        let object = |key| NodeEndpoints::new(&node, ID, &BTreeMap::from([(key, endpoint())]));
        let mut own = OwnObjects::new(ID);
        own.observe_endpoints(Some(object(key("a"))), true);
        own.publish_endpoint(key("b"), Some(endpoint()));
        own.observe_endpoints(Some(object(key("c"))), false);
        assert_eq!(own.endpoints.keys().cloned().collect::<Vec<_>>(), [key("a"), key("b")]);
    }

    #[test]
    fn an_object_of_an_earlier_node_of_this_name_is_written_again() {
        let meta = |uid: &str, id| {
            let node = KubeMeta { name: "n1".into(), uid: uid.into(), ..KubeMeta::default() };
            KubeMeta::owned_by(&node, "n1".into()).with_node_id(id)
        };
        let wanted = meta("u", ID);
        assert!(has_id_and_owner(&KubeMeta { generation: 7, ..wanted.clone() }, &wanted));
        assert!(!has_id_and_owner(&meta("earlier", ID), &wanted));
        assert!(!has_id_and_owner(&meta("u", NodeId::from_bytes([2; 16])), &wanted));
    }
}
