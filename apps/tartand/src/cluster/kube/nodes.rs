//! Turns what agents publish of their nodes, blocks and pods into updates for this agent.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use tartan_decide::{Claim, Update};
use tartan_model::{Cidr, Name, NetworkName, Node, NodeId};
use tartan_objects::apiserver::{AddressBlock, AddressBlockSpec, NodeEndpoints, NodeState};
use tartan_objects::object::{Object, ObjectKey, ObjectKind};

use crate::cluster::kube::is_of_cluster;
use crate::node::Identity;

/// How many agents tell people about an object. One may be dead, and thousands must not do it at once.
const SPEAKERS: usize = 3;

/// The published state of all nodes, as far as later changes are compared with it.
pub(super) struct Nodes {
    identity: Identity,
    /// The network that the ranges of Nodes (`podCIDRs`) belong to.
    network: Option<NetworkName>,
    /// By the name of their Node.
    states: BTreeMap<String, Published>,
    /// By the name of their object.
    blocks: BTreeMap<String, AddressBlockSpec>,
    /// Nodes that run flannel, by the name of their Node: for each family an id that stands for them, and their range.
    flannel: BTreeMap<String, Vec<(NodeId, Cidr)>>,
    /// The node that a NodeEndpoints is about, by the name of that object.
    endpoints: BTreeMap<String, NodeId>,
}

struct Published {
    id: NodeId,
    pod_cidrs: Vec<Cidr>,
    /// When it was published first, by the API server's clock.
    created: String,
    has_calico_node: bool,
}

/// How nodes get addresses for their pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct AddressSources {
    /// Some nodes use the ranges of their Nodes.
    pub(super) pod_cidrs: bool,
    /// Some nodes have claimed AddressBlocks.
    pub(super) blocks: bool,
}

/// The result of reading a NodeState.
#[derive(Debug, PartialEq)]
pub(super) enum StateOutcome {
    Updates(Vec<Update>),
    /// It is this node's own, with an earlier id.
    Former,
    /// Another node had this node's id first: this machine was cloned from it.
    IdTaken,
}

impl Nodes {
    pub(super) fn new(identity: Identity) -> Nodes {
        Nodes {
            identity,
            network: "default".parse().ok(),
            states: BTreeMap::new(),
            blocks: BTreeMap::new(),
            flannel: BTreeMap::new(),
            endpoints: BTreeMap::new(),
        }
    }

    /// This node's id.
    pub(super) fn this(&self) -> NodeId {
        self.identity.id
    }

    fn is_own(&self, name: &str) -> bool {
        name == self.identity.name.as_str()
    }

    /// The ids of all nodes, each with the name of its Node.
    pub(super) fn ids(&self) -> Vec<(String, NodeId)> {
        let of_flannel =
            self.flannel.iter().flat_map(|(name, peers)| peers.iter().map(|(id, _)| (name.clone(), *id)));
        self.states.iter().map(|(name, state)| (name.clone(), state.id)).chain(of_flannel).collect()
    }

    /// Returns the peers that stand for a Node that runs flannel, each with its range.
    pub(super) fn flannel_peers(&self, name: &str) -> &[(NodeId, Cidr)] {
        self.flannel.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    pub(super) fn count(&self) -> usize {
        self.states.len()
    }

    /// Whether some nodes run flannel.
    pub(super) fn has_flannel(&self) -> bool {
        !self.flannel.is_empty()
    }

    /// Returns whether this node is one of the few whose agents tell people about the object with this uid.
    pub(super) fn speaks_about(&self, uid: &str) -> bool {
        let rank = |node: &NodeId| {
            let mut hasher = DefaultHasher::new();
            (uid, node.bytes()).hash(&mut hasher);
            hasher.finish()
        };
        let own = rank(&self.identity.id);
        self.states.values().filter(|state| rank(&state.id) < own).take(SPEAKERS).count() < SPEAKERS
    }

    /// Returns how the known nodes get addresses for their pods.
    pub(super) fn address_sources(&self) -> AddressSources {
        AddressSources {
            pod_cidrs: self.states.values().any(|state| !state.pod_cidrs.is_empty()),
            blocks: !self.blocks.is_empty(),
        }
    }

    /// Takes in what the agent of a Node publishes, or that it is gone.
    pub(super) fn take_state(&mut self, name: &str, state: Option<NodeState>) -> StateOutcome {
        if let Some(state) = &state {
            let is_this = state.spec.node.id == self.identity.id;
            match (self.is_own(name), is_this) {
                (true, false) => return StateOutcome::Former,
                (false, true) if self.is_before_own(name, state) => return StateOutcome::IdTaken,
                // The other node is the clone, and has to choose a new id.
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

    /// Whether another node with this node's id is older. The older one keeps the id.
    fn is_before_own(&self, name: &str, other: &NodeState) -> bool {
        let own_name = self.identity.name.as_str();
        let own = self.states.get(own_name).map(|own| (own.created.as_str(), own_name));
        own.is_none_or(|own| (other.metadata.creation_timestamp.as_str(), name) < own)
    }

    /// Returns the owner of a Node's range: the node that published it last, a node of flannel, or the one that claimed it.
    /// `last` names the Node whose NodeState was published last.
    fn owner_of_pod_cidr(&self, range: Cidr, last: Option<&str>) -> Option<Update> {
        let has_it = |state: &&Published| state.pod_cidrs.contains(&range);
        // Almost always it is that one: with thousands of nodes a search for each would take a good part of the agent's start.
        let last = last.and_then(|name| self.states.get(name)).filter(has_it);
        let owner = last.or_else(|| self.states.values().find(has_it)).map(|state| state.id);
        let network = self.network.clone()?;
        let mut of_flannel = self.flannel.values().flatten().filter(|(_, of_node)| *of_node == range);
        let owner = owner.or_else(|| of_flannel.next().map(|(id, _)| *id));
        let owner = owner.or_else(|| self.claimant(&network, range));
        Some(Update::Block(network, range, owner))
    }

    /// Takes in a node that runs flannel, as a peer with its range for each family; none if it does not any more.
    pub(super) fn take_flannel(&mut self, name: &str, peers: Vec<(Node, Cidr)>) -> Vec<Update> {
        let peers = if self.is_own(name) { Vec::new() } else { peers };
        let new: Vec<(NodeId, Cidr)> = peers.iter().map(|(peer, range)| (peer.id, *range)).collect();
        let old = match new.is_empty() {
            true => self.flannel.remove(name),
            false => self.flannel.insert(name.into(), new.clone()),
        };
        let old = old.unwrap_or_default();
        let gone = old.iter().filter(|(id, _)| !new.iter().any(|(other, _)| other == id));
        let gone = gone.map(|(id, _)| Update::Node(*id, None));
        let known = peers.into_iter().map(|(peer, _)| Update::Node(peer.id, Some(peer)));
        let owners = new.iter().chain(&old).filter_map(|(_, range)| self.owner_of_pod_cidr(*range, None));
        known.chain(gone).chain(owners).collect()
    }

    fn claimant(&self, network: &NetworkName, range: Cidr) -> Option<NodeId> {
        self.blocks.get(&AddressBlock::name(network, &range)).map(|block| block.node)
    }

    /// Returns the claim by which this node has got an AddressBlock; None if it is another node's.
    pub(super) fn own_claim(&self, name: &str) -> Option<Claim> {
        let AddressBlockSpec { network, cidr, node, .. } = self.blocks.get(name)?;
        (*node == self.identity.id).then(|| Claim { network: network.clone(), block: *cidr })
    }

    /// Takes in an AddressBlock, or its deletion. Returns the block if this node claimed it by an earlier id.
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
        let by_cluster = is_of_cluster(network).then(|| self.owner_of_pod_cidr(*cidr, None)).flatten();
        let update = by_cluster.unwrap_or_else(|| {
            let owner = self.claimant(network, *cidr);
            Update::Block(network.clone(), *cidr, owner)
        });
        let id = self.identity.id;
        let is_former =
            |block: &AddressBlock| self.is_own(block.spec.node_name.as_str()) && block.spec.node != id;
        let former = block.filter(is_former);
        (Some(update).filter(|_| former.is_none()), former)
    }

    /// Takes in the pods' interfaces on another node, or that it publishes none any more.
    pub(super) fn take_endpoints(&mut self, name: &str, endpoints: Option<NodeEndpoints>) -> Vec<Update> {
        let id = endpoints.as_ref().and_then(|endpoints| endpoints.metadata.node_id());
        // Only this node publishes its own pods.
        let id = id.filter(|id| *id != self.identity.id);
        let old = match id {
            Some(id) => self.endpoints.insert(name.into(), id),
            None => self.endpoints.remove(name),
        };
        let gone = old.filter(|old| Some(*old) != id).map(|old| Update::Endpoints(old, BTreeMap::new()));
        let all = id.zip(endpoints).map(|(id, endpoints)| Update::Endpoints(id, endpoints.published()));
        gone.into_iter().chain(all).collect()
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

    /// What the agent of the node `n1` knows.
    fn nodes() -> Nodes {
        let (name, machine) = ("n1".parse().unwrap(), Fingerprint::default());
        Nodes::new(Identity { id: OWN, name, machine, is_original: true })
    }

    /// A node that was published first in this year.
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
        // The cluster gives it to another Node when the first one is deleted, which may be reported later.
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
        assert_eq!(nodes.take_state("n1", state("n1", OTHER, 2026)), StateOutcome::Former);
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
    fn few_agents_tell_people_about_an_object() {
        let mut nodes = nodes();
        assert!(nodes.speaks_about("u"));
        for number in 2..100 {
            let name = format!("n{number}");
            nodes.take_state(&name, state(&name, NodeId::from_bytes([number; 16]), 2026));
        }
        let about = (0..1000).filter(|uid| nodes.speaks_about(&uid.to_string())).count();
        assert!((1..200).contains(&about), "{about} of 1000");
    }
}
