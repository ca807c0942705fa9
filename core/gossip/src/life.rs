//! Nodes as the mesh knows them: by the hash of their names, and by their lives.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use tartan_model::{NodeId, NodeName};

use crate::hash::{mix, of_text};

/// Times and counters are below this: whatever says otherwise is malformed, and cannot stop all that comes after it.
pub(crate) const LATEST: u64 = 1 << 48;
/// The most addresses that a node has.
pub(crate) const MAX_ADDRESSES: usize = 8;

/// A node: the hash of its name, which is the same after it has lost its disk.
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

/// One life of a node: it ends when the machine starts again, or the node's state is lost. Later ones are greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Run {
    /// When it began, or one more than the latest that was known.
    pub(crate) ms: u64,
    pub(crate) random: u32,
    /// False while the node registers.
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

/// What a node tells of itself. Of two, the greater is the later one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Life {
    pub(crate) run: Run,
    /// How often it told something else in this run.
    pub(crate) revision: u32,
    #[serde(with = "node_id")]
    pub(crate) node: NodeId,
    /// The machine that it runs on.
    pub(crate) machine: u64,
    pub(crate) name: NodeName,
    /// The node's gossip addresses. Port 0 marks the address of a NAT router that forwards no ports to the node.
    pub(crate) addresses: Vec<SocketAddr>,
    /// How many numbers of the ring it uses.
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

    /// Whether it keeps the limits.
    pub(crate) fn is_sound(&self) -> bool {
        self.run.ms < LATEST && self.addresses.len() <= MAX_ADDRESSES
    }

    /// Whether both were told by one machine at one place, as far as that can be known.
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
