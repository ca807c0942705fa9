//! The nodes of the cluster, and the measured state of the paths to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Node, NodeId, Path, PathFault, PublicKey};
use tartan_paths::PathState;

use crate::maps::put;
use crate::{LocalNode, PeerEncryption, Record};

/// The nodes in the store. A peer is any node other than the local one.
#[derive(Debug, Clone)]
pub struct Peers {
    local: NodeId,
    /// Includes the local node, as the store has it.
    nodes: BTreeMap<NodeId, Box<Node>>,
    /// The nodes behind each public (NAT) address. Tunnel packets cannot distinguish nodes that share one.
    by_public_address: BTreeMap<IpAddr, BTreeSet<NodeId>>,
    /// The addresses of all nodes' interfaces, each with its node.
    interface_addresses: BTreeSet<(IpAddr, NodeId)>,
    /// The public keys that nodes publish, each with its node.
    keys: BTreeSet<(PublicKey, NodeId)>,
    /// Packet loss and MTU limits that probes or the sleeve have detected.
    path_states: BTreeMap<(NodeId, Path), PathState>,
    /// The state of encryption with each peer.
    encryption_states: BTreeMap<NodeId, PeerEncryption>,
}

impl Peers {
    pub(crate) fn new(local: NodeId) -> Peers {
        Peers {
            local,
            nodes: BTreeMap::new(),
            by_public_address: BTreeMap::new(),
            interface_addresses: BTreeSet::new(),
            keys: BTreeSet::new(),
            path_states: BTreeMap::new(),
            encryption_states: BTreeMap::new(),
        }
    }

    /// Returns the nodes other than the local one.
    pub fn iter(&self) -> impl Iterator<Item = &Node> {
        self.all().filter(|node| node.id != self.local)
    }

    /// Returns every node in the store, including the local one.
    pub fn all(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().map(Box::as_ref)
    }

    /// Returns the peers, followed by the current state of the local node, which the store may not have yet.
    pub(crate) fn with_local(&self, local: &LocalNode) -> impl Iterator<Item = Node> {
        self.iter().cloned().chain(local.node())
    }

    /// Returns a node in the store, which may be the local one.
    pub fn get(&self, id: &NodeId) -> Option<&Node> {
        self.nodes.get(id).map(Box::as_ref)
    }

    /// Returns a node's name, or its ID if the node is unknown.
    pub fn name_of(&self, id: &NodeId) -> String {
        self.get(id).map_or_else(|| id.to_string(), |node| node.name.to_string())
    }

    /// Returns the peers other than `except` that have this public address.
    pub(crate) fn sharing_address(&self, address: IpAddr, except: NodeId) -> impl Iterator<Item = NodeId> {
        let nodes = self.by_public_address.get(&address).into_iter().flatten().copied();
        nodes.filter(move |id| *id != except && *id != self.local)
    }

    /// Returns a peer that has an address on any interface, or else one that has just released it.
    pub(crate) fn with_interface_address(&self, address: IpAddr) -> Option<NodeId> {
        let [first, last] = [0, u8::MAX].map(|byte| NodeId::from_bytes([byte; 16]));
        let ids = self.interface_addresses.range((address, first)..=(address, last)).map(|(_, id)| id);
        let nodes = ids.filter(|id| **id != self.local).filter_map(|id| self.get(id));
        nodes.min_by_key(|node| !node.holds(address)).map(|node| node.id)
    }

    /// Returns the other nodes that publish one of this node's keys.
    pub(crate) fn sharing_key(&self, node: &Node) -> impl Iterator<Item = NodeId> {
        let [first, last] = [0, u8::MAX].map(|byte| NodeId::from_bytes([byte; 16]));
        let all = node.keys().flat_map(move |key| self.keys.range((key, first)..=(key, last)));
        all.map(|(_, id)| *id).filter(|id| *id != node.id)
    }

    pub fn path_state(&self, peer: &Node, path: Path) -> PathState {
        self.path_states.get(&(peer.id, path)).copied().unwrap_or_default()
    }

    /// Returns the paths that are known to lose packets.
    pub fn path_faults(&self) -> impl Iterator<Item = (NodeId, Path, PathFault)> + '_ {
        self.path_states.iter().filter_map(|((peer, path), state)| Some((*peer, *path, state.fault?)))
    }

    /// Returns the peers that do not answer through the sleeve.
    pub(crate) fn silent(&self) -> impl Iterator<Item = NodeId> {
        let faults = self.path_faults().filter(|(_, path, _)| *path == Path::Sleeve);
        faults.map(|(peer, ..)| peer)
    }

    /// Returns the peers that do not answer through the sleeve, limited to the number that a node may publish.
    ///
    /// Every change of the list is sent to all nodes. In a large cluster, the list therefore omits the peers that no
    /// relay reaches either: all nodes would report the same failed peers.
    pub fn unreachable(&self) -> Vec<NodeId> {
        let is_relayed =
            |peer: NodeId| self.path_states.get(&(peer, Path::Relay)).is_none_or(|it| it.fault.is_none());
        let is_small = self.nodes.len() <= Node::MAX_UNREACHABLE;
        self.silent().filter(|peer| is_small || is_relayed(*peer)).take(Node::MAX_UNREACHABLE).collect()
    }

    pub(crate) fn encryption_state(&self, peer: &NodeId) -> Option<&PeerEncryption> {
        self.encryption_states.get(peer)
    }

    /// Returns the peers for which the tunnel has reported a state of encryption.
    pub(crate) fn with_encryption_state(&self) -> impl Iterator<Item = &Node> {
        self.encryption_states.keys().filter_map(|peer| self.get(peer))
    }

    /// Stores or removes a node. Returns its previous entry.
    pub(crate) fn set_node(&mut self, id: NodeId, node: Option<Node>) -> Option<Node> {
        let old = self.nodes.remove(&id).map(|old| *old);
        for address in old.iter().flat_map(|old| &old.public_addresses) {
            if let Some(nodes) = self.by_public_address.get_mut(address) {
                nodes.remove(&id);
                if nodes.is_empty() {
                    self.by_public_address.remove(address);
                }
            }
        }
        for address in old.iter().flat_map(|old| old.interfaces.addresses()) {
            self.interface_addresses.remove(&(address, id));
        }
        for key in old.iter().flat_map(Node::keys) {
            self.keys.remove(&(key, id));
        }
        if let Some(mut node) = node {
            if let Some(other) = self.nodes.values().next() {
                node.labels.share_with(&other.labels);
            }
            self.interface_addresses.extend(node.interfaces.addresses().map(|address| (address, id)));
            self.keys.extend(node.keys().map(|key| (key, id)));
            for address in &node.public_addresses {
                self.by_public_address.entry(*address).or_default().insert(id);
            }
            self.nodes.insert(id, Box::new(node));
        }
        old
    }

    /// Returns the previous state.
    pub(crate) fn set_path_state(&mut self, peer: NodeId, path: Path, state: PathState) -> PathState {
        let old = match state == PathState::default() {
            true => self.path_states.remove(&(peer, path)),
            false => self.path_states.insert((peer, path), state),
        };
        old.unwrap_or_default()
    }

    /// Returns true if the state changed.
    pub(crate) fn set_encryption_state(&mut self, peer: NodeId, state: Option<PeerEncryption>) -> bool {
        put(&mut self.encryption_states, peer, state)
    }

    /// Forgets the path and encryption state of a removed node. Returns the records that clear its faults from the journal.
    pub(crate) fn forget_paths(&mut self, peer: NodeId) -> Vec<Record> {
        self.encryption_states.remove(&peer);
        let paths = (peer, Path::Direct)..=(peer, Path::Relay);
        let removed = self.path_states.extract_if(paths, |_, _| true);
        removed.map(|((peer, path), _)| Record::PathFault(peer, path, None)).collect()
    }
}
