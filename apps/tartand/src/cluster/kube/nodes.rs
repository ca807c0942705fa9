//! Converts the NodeStates, AddressBlocks and NodeEndpoints that agents publish into updates for this agent.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use tartan_decide::{Claim, Update};
use tartan_model::{AttachmentKey, Cidr, Name, NetworkName, NodeId};
use tartan_objects::apiserver::{AddressBlock, AddressBlockSpec, EndpointEntry, NodeEndpoints, NodeState};
use tartan_objects::object::{Object, ObjectKey, ObjectKind};

use crate::cluster::kube::change_feed::{NodeChange, PodChange};
use crate::cluster::kube::may_use_pod_cidrs;
use crate::cluster::kube::migration::Peer;
use crate::node::Identity;

/// Number of agents that write Events and conditions for any one object. A single agent might be down, but thousands of
/// agents must not write at once.
const REPORTERS: usize = 3;

/// The parts of all nodes' published state that are needed to turn later changes into updates.
pub(super) struct Nodes {
    identity: Identity,
    /// The network that the Nodes' `podCIDRs` belong to.
    network: Option<NetworkName>,
    /// The NodeStates, by Node name.
    states: BTreeMap<String, Published>,
    /// The AddressBlocks, by object name.
    blocks: BTreeMap<String, AddressBlockSpec>,
    /// The peers that represent the Nodes without an agent, by Node name.
    unmigrated: BTreeMap<String, Vec<Peer>>,
    /// The ID of the node that published each NodeEndpoints object, by object name.
    endpoints: BTreeMap<String, NodeId>,
    /// True if removing one object's pods has also removed those of another object with the same ID, such as a renamed node's.
    needs_list: bool,
}

struct Published {
    id: NodeId,
    pod_cidrs: Vec<Cidr>,
    /// The NodeState's `creationTimestamp`.
    created: String,
    has_calico_node: bool,
}

/// How nodes get addresses for their pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct AddressSources {
    /// True if some node uses the `podCIDRs` of its Node.
    pub(super) pod_cidrs: bool,
    /// True if some node has claimed an AddressBlock.
    pub(super) blocks: bool,
}

/// The result of reading a NodeState.
#[derive(Debug, PartialEq)]
pub(super) enum StateOutcome {
    Updates(Vec<Update>),
    /// The NodeState has this node's name but a previous ID, so it is ignored.
    PreviousId,
    /// Another node registered this node's ID first, so this machine is a clone of that node.
    IdTaken,
}

impl Nodes {
    pub(super) fn new(identity: Identity) -> Nodes {
        Nodes {
            identity,
            network: "default".parse().ok(),
            states: BTreeMap::new(),
            blocks: BTreeMap::new(),
            unmigrated: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            needs_list: false,
        }
    }

    pub(super) fn own_id(&self) -> NodeId {
        self.identity.id
    }

    fn is_own(&self, name: &str) -> bool {
        name == self.identity.name.as_str()
    }

    /// Returns the Node name and the ID of every node, including those that have not migrated.
    pub(super) fn ids(&self) -> Vec<(String, NodeId)> {
        let unmigrated =
            self.unmigrated.values().flatten().map(|peer| (peer.node.name.to_string(), peer.node.id));
        self.states.iter().map(|(name, state)| (name.clone(), state.id)).chain(unmigrated).collect()
    }

    /// Returns the peers that represent a Node without an agent.
    pub(super) fn unmigrated_peers(&self, name: &str) -> Vec<NodeId> {
        self.unmigrated.get(name).into_iter().flatten().map(|peer| peer.node.id).collect()
    }

    pub(super) fn count(&self) -> usize {
        self.states.len()
    }

    /// Returns true if a Node is this one, or if its agent has registered.
    pub(super) fn has_agent(&self, name: &str) -> bool {
        self.is_own(name) || self.states.contains_key(name)
    }

    /// Returns true if this agent is one of the few that write Events and conditions for the object with this UID. The
    /// agents are chosen by rendezvous hashing.
    pub(super) fn is_reporter_for(&self, uid: &str) -> bool {
        let rank = |node: &NodeId| {
            let mut hasher = DefaultHasher::new();
            (uid, node.bytes()).hash(&mut hasher);
            hasher.finish()
        };
        let own = rank(&self.identity.id);
        self.states.values().filter(|state| rank(&state.id) < own).take(REPORTERS).count() < REPORTERS
    }

    pub(super) fn address_sources(&self) -> AddressSources {
        AddressSources {
            pod_cidrs: self.states.values().any(|state| !state.pod_cidrs.is_empty()),
            blocks: !self.blocks.is_empty(),
        }
    }

    /// Records the NodeState of the Node `name`, or its deletion.
    pub(super) fn take_state(&mut self, name: &str, state: Option<NodeState>) -> StateOutcome {
        if let Some(state) = &state {
            let is_this = state.spec.node.id == self.identity.id;
            match (self.is_own(name), is_this) {
                (true, false) => return StateOutcome::PreviousId,
                (false, true) if self.is_before_own(name, state) => return StateOutcome::IdTaken,
                // The other node is the clone, and must choose a new ID.
                (false, true) => return StateOutcome::Updates(Vec::new()),
                _ => {}
            }
        }
        let calico = state.as_ref().and_then(NodeState::calico_node);
        let node = state.as_ref().map(NodeState::node);
        let new = state.map(|state| Published {
            id: state.spec.node.id,
            pod_cidrs: state.spec.pod_cidrs,
            created: state.metadata.creation_timestamp,
            has_calico_node: calico.is_some(),
        });
        let (new_id, mut ranges) = (new.as_ref().map(|new| new.id), Vec::new());
        ranges.extend(new.iter().flat_map(|new| new.pod_cidrs.iter().copied()));
        let old = match new {
            Some(new) => self.states.insert(name.into(), new),
            None => self.states.remove(name),
        };
        ranges.extend(old.iter().flat_map(|old| old.pod_cidrs.iter().copied()));
        let mut updates: Vec<Update> =
            node.map(|node| Update::Node(node.id, Some(node))).into_iter().collect();
        if let Some(old) = old.as_ref().filter(|old| Some(old.id) != new_id && !self.has(old.id)) {
            updates.push(Update::Node(old.id, None));
        }
        if calico.is_some() || old.is_some_and(|old| old.has_calico_node) {
            let name: Option<Name> = name.parse().ok();
            let key = name.map(|name| ObjectKey::global(ObjectKind::Node, name));
            updates.extend(key.map(|key| Update::Object(key, calico.map(Object::Node).map(Arc::new))));
        }
        updates.extend(ranges.into_iter().filter_map(|range| self.owner_of_pod_cidr(range, Some(name))));
        StateOutcome::Updates(updates)
    }

    fn has(&self, id: NodeId) -> bool {
        self.states.values().any(|state| state.id == id)
    }

    /// Returns true if `other`, which has this node's ID, is older than this node's NodeState and so keeps the ID.
    fn is_before_own(&self, name: &str, other: &NodeState) -> bool {
        let own_name = self.identity.name.as_str();
        let own = self.states.get(own_name).map(|own| (own.created.as_str(), own_name));
        own.is_none_or(|own| (other.metadata.creation_timestamp.as_str(), name) < own)
    }

    /// Returns an update with the owner of a pod range. The owner is, in order of preference: a node that published the
    /// range as a `podCIDR`, a node that has not migrated, or the node with its AddressBlock. `last` names the Node whose
    /// NodeState was published last, which wins if several have the range.
    fn owner_of_pod_cidr(&self, range: Cidr, last: Option<&str>) -> Option<Update> {
        let has_it = |state: &&Published| state.pod_cidrs.contains(&range);
        // Try `last` first, as it is almost always the owner. With thousands of nodes, a linear search for each range
        // would noticeably slow the agent's start.
        let last = last.and_then(|name| self.states.get(name)).filter(has_it);
        let owner = last.or_else(|| self.states.values().find(has_it)).map(|state| state.id);
        let network = self.network.clone()?;
        let mut unmigrated = self.unmigrated.values().flatten().filter(|peer| peer.blocks.contains(&range));
        let owner = owner.or_else(|| unmigrated.next().map(|peer| peer.node.id));
        let owner = owner.or_else(|| self.claimant(&network, range));
        Some(Update::Block(network, range, owner))
    }

    /// Records the peers that represent a Node. There are none if it has an agent, or was deleted.
    pub(super) fn take_unmigrated(&mut self, name: &str, new: &[Peer]) -> Vec<Update> {
        let old = self.unmigrated.remove(name).unwrap_or_default();
        if !new.is_empty() {
            self.unmigrated.insert(name.into(), new.to_vec());
        }
        if old == new {
            return Vec::new();
        }
        let known = new.iter().map(|peer| Update::Node(peer.node.id, Some(peer.node.clone())));
        let gone =
            old.iter().map(|peer| peer.node.id).filter(|id| new.iter().all(|peer| peer.node.id != *id));
        let ranges = new.iter().chain(&old).flat_map(|peer| &peer.blocks);
        let owners = ranges.filter_map(|range| self.owner_of_pod_cidr(*range, None));
        known.chain(gone.map(|id| Update::Node(id, None))).chain(owners).collect()
    }

    fn claimant(&self, network: &NetworkName, range: Cidr) -> Option<NodeId> {
        self.blocks.get(&AddressBlock::name(network, &range)).map(|block| block.node)
    }

    /// Returns the claim that would recreate an AddressBlock, or `None` if this node does not own the block.
    pub(super) fn own_claim(&self, name: &str) -> Option<Claim> {
        let AddressBlockSpec { network, cidr, node, .. } = self.blocks.get(name)?;
        (*node == self.identity.id).then(|| Claim { network: network.clone(), block: *cidr })
    }

    /// Records an AddressBlock, or its deletion. Returns the update of its owner, or else the block itself if this node
    /// claimed it under a previous ID and must adopt it.
    pub(super) fn take_block(
        &mut self,
        name: &str,
        block: Option<AddressBlock>,
    ) -> (Option<Update>, Option<AddressBlock>) {
        let old = match &block {
            Some(block) => self.blocks.insert(name.into(), block.spec.clone()),
            None => self.blocks.remove(name),
        };
        let Some(AddressBlockSpec { network, cidr, .. }) =
            block.as_ref().map(|block| &block.spec).or(old.as_ref())
        else {
            return (None, None);
        };
        let by_cluster = may_use_pod_cidrs(network).then(|| self.owner_of_pod_cidr(*cidr, None)).flatten();
        let update = by_cluster.unwrap_or_else(|| {
            let owner = self.claimant(network, *cidr);
            Update::Block(network.clone(), *cidr, owner)
        });
        let id = self.identity.id;
        let is_former =
            |block: &AddressBlock| self.is_own(block.spec.node_name.as_str()) && block.spec.node != id;
        let former = block.filter(is_former);
        (former.is_none().then_some(update), former)
    }

    /// Records another node's NodeEndpoints object, which lists its pods' interfaces, or the object's deletion.
    pub(super) fn take_endpoints(&mut self, name: &str, endpoints: Option<NodeEndpoints>) -> Vec<Update> {
        let id = endpoints.as_ref().and_then(|endpoints| endpoints.metadata.node_id());
        let (id, mut updates) = self.set_publisher(name, id);
        updates.extend(id.zip(endpoints).map(|(id, endpoints)| Update::Endpoints(id, endpoints.published())));
        updates
    }

    /// Records the change feed's changes to another node's NodeEndpoints object.
    pub(super) fn take_change(&mut self, change: NodeChange<EndpointEntry>) -> Vec<Update> {
        let (id, mut updates) = self.set_publisher(&change.name, change.id);
        let Some(id) = id else { return updates };
        let mut added = Vec::new();
        for pod in change.pods {
            match pod {
                PodChange::Put(EndpointEntry { container, interface, endpoint }) => {
                    added.push(Update::Endpoint(id, AttachmentKey { container, interface }, Some(endpoint)));
                }
                PodChange::Removed { container, interface } => {
                    if let (Ok(container), Ok(interface)) = (container.parse(), interface.parse()) {
                        updates.push(Update::Endpoint(id, AttachmentKey { container, interface }, None));
                    }
                }
            }
        }
        // Removals come first, because a new pod may have the address of a removed one.
        updates.extend(added);
        updates
    }

    /// Records which node publishes a NodeEndpoints object. Returns that node if its pods count, and the update that removes the
    /// pods of the previous one.
    fn set_publisher(&mut self, name: &str, id: Option<NodeId>) -> (Option<NodeId>, Vec<Update>) {
        // Ignore an object with this node's ID: no other node may publish this node's pods.
        let id = id.filter(|id| *id != self.identity.id);
        let old = match id {
            Some(id) => self.endpoints.insert(name.into(), id),
            None => self.endpoints.remove(name),
        };
        let Some(gone) = old.filter(|old| Some(*old) != id) else { return (id, Vec::new()) };
        self.needs_list |= self.endpoints.values().any(|other| *other == gone);
        (id, vec![Update::Endpoints(gone, BTreeMap::new())])
    }

    /// Returns true once if all NodeEndpoints must be listed again.
    pub(super) fn take_needs_list(&mut self) -> bool {
        std::mem::take(&mut self.needs_list)
    }

    /// Returns the names of the NodeEndpoints objects whose pods are known.
    pub(super) fn publishers(&self) -> Vec<String> {
        self.endpoints.keys().cloned().collect()
    }

    /// Returns the updates that remove the pods of all other nodes.
    pub(super) fn forget_endpoints(&mut self) -> Vec<Update> {
        let nodes = std::mem::take(&mut self.endpoints).into_values();
        nodes.map(|node| Update::Endpoints(node, BTreeMap::new())).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::machine::Fingerprint;

    const OWN: NodeId = NodeId::from_bytes([1; 16]);
    const OTHER: NodeId = NodeId::from_bytes([2; 16]);
    const THIRD: NodeId = NodeId::from_bytes([3; 16]);
    const RANGE: &str = "10.244.3.0/24";

    /// Returns the empty state of the agent on node `n1`.
    fn nodes() -> Nodes {
        let (name, machine) = ("n1".parse().unwrap(), Fingerprint::default());
        Nodes::new(Identity { id: OWN, name, machine, is_original: true, is_renamed: false })
    }

    /// Returns a NodeState that was created in `year`.
    fn state(name: &str, id: NodeId, year: u16) -> Option<NodeState> {
        let state = json!({
            "apiVersion": "tartan.dev/v1alpha1",
            "kind": "NodeState",
            "metadata": {"name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")},
            "spec": {"node": {"id": id, "name": name, "addresses": [], "mtu": 1500}, "podCIDRs": [RANGE]},
        });
        Some(serde_json::from_value(state).unwrap())
    }

    #[track_caller]
    fn updates(outcome: StateOutcome) -> Vec<Update> {
        let StateOutcome::Updates(updates) = outcome else { panic!("{outcome:?}") };
        updates
    }

    fn owner(owner: Option<NodeId>) -> Update {
        Update::Block("default".parse().unwrap(), RANGE.parse().unwrap(), owner)
    }

    #[test]
    fn a_range_belongs_to_the_node_that_published_it_last() {
        let mut nodes = nodes();
        assert!(updates(nodes.take_state("n2", state("n2", OTHER, 2026))).contains(&owner(Some(OTHER))));
        assert!(nodes.address_sources().pod_cidrs);
        // Kubernetes reassigns the range when its Node is deleted, but the watch may report the deletion later.
        assert!(updates(nodes.take_state("n3", state("n3", THIRD, 2026))).contains(&owner(Some(THIRD))));
        let gone = updates(nodes.take_state("n2", None));
        assert_eq!(gone, [Update::Node(OTHER, None), owner(Some(THIRD))]);
        assert!(updates(nodes.take_state("n3", None)).contains(&owner(None)));
    }

    #[test]
    fn a_machine_that_was_installed_again_replaces_the_node_of_its_name() {
        let mut nodes = nodes();
        nodes.take_state("n2", state("n2", OTHER, 2026));
        let replaced = updates(nodes.take_state("n2", state("n2", THIRD, 2026)));
        assert!(replaced.contains(&Update::Node(OTHER, None)) && replaced.contains(&owner(Some(THIRD))));
        assert_eq!(nodes.take_state("n1", state("n1", OTHER, 2026)), StateOutcome::PreviousId);
    }

    #[test]
    fn of_two_nodes_with_one_id_the_older_one_keeps_it() {
        let mut nodes = nodes();
        assert_eq!(nodes.take_state("n2", state("n2", OWN, 2026)), StateOutcome::IdTaken);
        nodes.take_state("n1", state("n1", OWN, 2025));
        assert_eq!(nodes.take_state("n2", state("n2", OWN, 2026)), StateOutcome::Updates(Vec::new()));
        assert_eq!(nodes.take_state("n3", state("n3", OWN, 2024)), StateOutcome::IdTaken);
    }

    #[test]
    fn a_block_that_this_node_claimed_by_an_earlier_id_is_adopted() {
        let name = "default.10-244-3-0-24";
        let block = |node: &str| {
            let block = json!({
                "apiVersion": "tartan.dev/v1alpha1",
                "kind": "AddressBlock",
                "metadata": {"name": name},
                "spec": {"network": "default", "cidr": RANGE, "node": OTHER, "nodeName": node},
            });
            serde_json::from_value::<AddressBlock>(block).unwrap()
        };
        let mut nodes = nodes();
        assert_eq!(nodes.take_block(name, Some(block("n2"))), (Some(owner(Some(OTHER))), None));
        assert_eq!(nodes.take_block(name, Some(block("n1"))), (None, Some(block("n1"))));
        assert_eq!(nodes.take_block(name, None), (Some(owner(None)), None));
    }

    #[test]
    fn only_a_few_agents_report_on_each_object() {
        let mut nodes = nodes();
        assert!(nodes.is_reporter_for("u"));
        for number in 2..100 {
            let name = format!("n{number}");
            nodes.take_state(&name, state(&name, NodeId::from_bytes([number; 16]), 2026));
        }
        let about = (0..1000).filter(|uid| nodes.is_reporter_for(&uid.to_string())).count();
        assert!((1..200).contains(&about), "{about} of 1000");
    }
}
