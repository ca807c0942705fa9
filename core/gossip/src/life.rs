//! Node identities in the mesh: the hash of a node's name, its incarnations, and the data that it publishes about itself.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use tartan_model::{NodeId, NodeName};

use crate::hash::{mix, of_text};

/// Exclusive upper bound for timestamps and counters. Larger values are rejected, because they would win against all later
/// updates.
pub(crate) const COUNTER_LIMIT: u64 = 1 << 48;
/// Maximum number of gossip addresses of a node.
pub(crate) const MAX_ADDRESSES: usize = 8;

/// Identifies a node by the hash of its name, which stays the same even if the node loses its disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Peer([u8; 8]);

impl Peer {
    pub(crate) fn of(name: &NodeName) -> Peer {
        Peer(of_text(name.as_str()).to_be_bytes())
    }

    pub(crate) fn number(self) -> u64 {
        u64::from_be_bytes(self.0)
    }

    pub(crate) fn bucket(self) -> u8 {
        let [first, ..] = self.0;
        first
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.number())
    }
}

/// One incarnation of a node. It ends when the machine reboots or the node's state is lost. Later incarnations compare greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Run {
    /// The start time in milliseconds, raised if necessary to one more than that of the latest known incarnation.
    pub(crate) ms: u64,
    pub(crate) random: u32,
    /// False while the node is still registering with the mesh.
    pub(crate) is_member: bool,
}

impl Run {
    pub(crate) fn as_member(self) -> Run {
        Run { is_member: true, ..self }
    }

    pub(crate) fn hash(self, peer: Peer) -> u64 {
        mix(&[peer.number(), self.ms, u64::from(self.random), u64::from(self.is_member)])
    }
}

/// The data that a node publishes about itself. Later versions compare greater.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Life {
    pub(crate) run: Run,
    /// Number of times that the node has changed this data during the current run.
    pub(crate) revision: u32,
    #[serde(with = "node_id")]
    pub(crate) node: NodeId,
    /// The ID of the machine that the node runs on.
    pub(crate) machine: u64,
    pub(crate) name: NodeName,
    /// The node's gossip addresses. Port 0 marks the address of a NAT router that forwards no ports to the node.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Number of ring numbers that the node uses.
    pub(crate) in_use: u16,
}

impl Life {
    pub(crate) fn peer(&self) -> Peer {
        Peer::of(&self.name)
    }

    pub(crate) fn hash(&self) -> u64 {
        mix(&[self.run.hash(self.peer()), u64::from(self.revision)])
    }

    /// Returns the address of the NAT router that keeps other nodes from opening connections to this one.
    pub(crate) fn hidden_behind(&self) -> Option<IpAddr> {
        self.addresses.iter().find(|address| address.port() == 0).map(SocketAddr::ip)
    }

    /// Returns true if the node has published this address, as its own or as its router's.
    pub(crate) fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|address| address.ip() == ip)
    }

    /// Returns the node's own address in the family of `like`. It is listed after the address of a router that forwards ports.
    pub(crate) fn own_address(&self, like: &IpAddr) -> Option<IpAddr> {
        self.addresses
            .iter()
            .rfind(|own| own.port() != 0 && own.is_ipv4() == like.is_ipv4())
            .map(SocketAddr::ip)
    }

    /// Returns true if the node accepts connections at this address.
    pub(crate) fn listens_at(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|address| address.ip() == ip && address.port() != 0)
    }

    /// Returns true if the start time and the number of addresses are within their limits.
    pub(crate) fn is_sound(&self) -> bool {
        self.run.ms < COUNTER_LIMIT && self.addresses.len() <= MAX_ADDRESSES
    }

    /// Returns true if both values appear to come from the same host: they have the same machine ID, and share an address
    /// unless one has none.
    pub(crate) fn is_at(&self, other: &Life) -> bool {
        let is_unknown = self.addresses.is_empty() || other.addresses.is_empty();
        let shares_address =
            self.addresses.iter().any(|address| address.port() != 0 && other.addresses.contains(address));
        self.machine == other.machine && (is_unknown || shares_address)
    }
}

/// A node's id in 16 bytes, where its text would take 33.
pub(crate) mod node_id {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use tartan_model::NodeId;

    pub(crate) fn serialize<S: Serializer>(id: &NodeId, serializer: S) -> Result<S::Ok, S::Error> {
        id.bytes().serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<NodeId, D::Error> {
        <[u8; 16]>::deserialize(deserializer).map(NodeId::from_bytes)
    }
}
