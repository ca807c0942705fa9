//! Scopes: the units in which the desired state is decided.

use std::fmt;
use std::net::IpAddr;

use tartan_model::{AttachmentKey, Name, NetworkName, NodeId, ObjectName};
use tartan_policy::{IdentityId, PeerSetId};

/// A part of the desired state that is decided as a unit. Every row (kernel object) belongs to a scope.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// The local node: its kernel settings and its entry in the store.
    Node,
    /// A network on this node: its devices, blocks and bridge.
    Network(NetworkName),
    /// The routes to another node.
    Peer(NodeId),
    /// A pod's interface on this node.
    Endpoint(AttachmentKey),
    /// The parts of policy enforcement that all endpoints share.
    Policy,
    /// A Calico HostEndpoint of this node.
    HostEndpoint(Name),
    /// A set of addresses that several policy rules share.
    AddressSet(u64),
    /// A peer set: a set of addresses that policy rules match as the other end of a connection.
    PeerSet(PeerSetId),
    /// One address in a peer set.
    PeerSetEntry(PeerSetId, IpAddr),
    /// An identity: a group of pods that all policies treat alike.
    Identity(IdentityId),
    /// A pod on another node, identified by its address.
    RemotePod(IpAddr),
    /// The addresses and routes that all Services share.
    Services,
    Service(ObjectName),
    /// The ways of this node's pods to their egress gateways, and this node's egress addresses.
    Gateways,
    /// Another node's addresses, and its pods for which this node may be the egress gateway.
    GatewayClients(NodeId),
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
            Scope::Services => write!(f, "services"),
            Scope::Service(name) => write!(f, "service {name}"),
            Scope::Gateways => write!(f, "egress gateways"),
            Scope::GatewayClients(id) => write!(f, "egress clients on {id}"),
        }
    }
}
