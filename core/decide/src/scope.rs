//! Scopes: the units in which the desired state is decided.

use std::fmt;
use std::net::IpAddr;

use tartan_model::{AttachmentKey, Name, NetworkName, NodeId};
use tartan_policy::{IdentityId, PeerSetId};

/// What is decided at once, and what a row belongs to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// The node itself: its settings and what it publishes.
    Node,
    /// A network on this node: its devices, blocks and bridge.
    Network(NetworkName),
    /// Another node.
    Peer(NodeId),
    /// A pod's interface on this node.
    Endpoint(AttachmentKey),
    /// What policies are enforced by.
    Policy,
    /// A host endpoint of this node.
    HostEndpoint(Name),
    /// Addresses that several rules name together.
    AddressSet(u64),
    /// Other ends that policies tell apart by their address.
    PeerSet(PeerSetId),
    /// An address among these.
    PeerSetEntry(PeerSetId, IpAddr),
    /// Pods that policies do not tell apart.
    Identity(IdentityId),
    /// A pod of another node, by its address.
    RemotePod(IpAddr),
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scope::Node => write!(f, "node"),
            Scope::Network(name) => write!(f, "network {name}"),
            Scope::Peer(id) => write!(f, "peer {id}"),
            Scope::Endpoint(key) => write!(f, "endpoint {key}"),
            Scope::Policy => write!(f, "policy"),
            Scope::HostEndpoint(name) => write!(f, "host endpoint {name}"),
            Scope::AddressSet(id) => write!(f, "addresses {id:016x}"),
            Scope::PeerSet(id) => write!(f, "remotes {id:016x}"),
            Scope::PeerSetEntry(id, address) => write!(f, "remote {address} of {id:016x}"),
            Scope::Identity(id) => write!(f, "identity {id:016x}"),
            Scope::RemotePod(address) => write!(f, "pod elsewhere {address}"),
        }
    }
}
