//! The layout of the keys that agents keep in the store.
//!
//! - An object that users write is stored under the prefix of its kind, as in `network/NAME` or `policy/NAMESPACE/NAME`
//!   ([`ObjectKey`]).
//! - `deleted/NAME` records that a ClusterNetwork was deleted, and `deleted/KEY` that another object was.
//! - `egress-to-node/NAME` and `transport/NAME` hold settings of a ClusterNetwork that releases up to 0.4.0 have written.
//! - `node/ID` describes a node. The node's name is reserved with a lease.
//! - `block/NETWORK/ADDRESS-LENGTH` records which node owns an address block.
//! - `endpoint/NODE-ID/CONTAINER/INTERFACE` is a pod's interface on a node.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tartan_model::{AttachmentKey, Cidr, NetworkName, NodeId};
use tartan_objects::object::{ObjectKey, ObjectKind};
use thiserror::Error;

/// The prefix of all ClusterNetworks.
pub const NETWORKS: &str = ObjectKind::ClusterNetwork.prefix();
/// The prefix of tombstones, which record that an object was deleted.
pub const DELETED: &str = "deleted/";
/// The prefix of each network's setting for traffic from pods to their own node.
pub const EGRESS_TO_NODE: &str = "egress-to-node/";
/// The prefix of the other network settings that releases up to 0.4.0 store separately.
pub const TRANSPORTS: &str = "transport/";
/// The prefix of all nodes.
pub const NODES: &str = "node/";
/// The prefix of all blocks.
pub const BLOCKS: &str = "block/";
/// The prefix of all pod interfaces that nodes publish.
pub const ENDPOINTS: &str = "endpoint/";

/// A key of the store.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryKey {
    /// An object that users write.
    Object(ObjectKey),
    /// A tombstone, which records that this object was deleted.
    Deleted(ObjectKey),
    /// A network's setting for traffic from pods to their own node.
    EgressToNode(NetworkName),
    /// The other settings of a network that releases up to 0.4.0 store separately.
    Transport(NetworkName),
    /// A node.
    Node(NodeId),
    /// The owner of a block.
    Block(BlockKey),
    /// A pod's interface on a node.
    Endpoint(NodeId, AttachmentKey),
}

/// A block of a network, written `NETWORK/ADDRESS-LENGTH`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockKey {
    pub network: NetworkName,
    pub block: Cidr,
}

/// The value of a block's entry: the node that owns the block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub node: NodeId,
}

/// The error for a string that is not a valid [`BlockKey`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0:?} is not a valid block: expected NETWORK/ADDRESS-LENGTH")]
pub struct NoBlock(String);

impl EntryKey {
    /// Parses a key. Returns None for keys that this release does not know.
    pub fn parse(text: &str) -> Option<EntryKey> {
        if let Some(id) = text.strip_prefix(NODES) {
            return id.parse().ok().map(EntryKey::Node);
        }
        if let Some(network) = text.strip_prefix(EGRESS_TO_NODE) {
            return network.parse().ok().map(EntryKey::EgressToNode);
        }
        if let Some(network) = text.strip_prefix(TRANSPORTS) {
            return network.parse().ok().map(EntryKey::Transport);
        }
        if let Some(block) = text.strip_prefix(BLOCKS) {
            return block.parse().ok().map(EntryKey::Block);
        }
        if let Some(endpoint) = text.strip_prefix(ENDPOINTS) {
            let (node, key) = endpoint.split_once('/')?;
            let (container, interface) = key.split_once('/')?;
            let key =
                AttachmentKey { container: container.parse().ok()?, interface: interface.parse().ok()? };
            return Some(EntryKey::Endpoint(node.parse().ok()?, key));
        }
        if let Some(deleted) = text.strip_prefix(DELETED) {
            // A network's name has no slash, and every other object's key has one.
            let network = || ObjectKey::new(ObjectKind::ClusterNetwork, deleted);
            let other = || ObjectKey::parse(deleted).filter(|key| key.kind != ObjectKind::ClusterNetwork);
            return network().or_else(other).map(EntryKey::Deleted);
        }
        ObjectKey::parse(text).map(EntryKey::Object)
    }

    /// Returns the object that this entry stores, as a whole or in part.
    pub fn into_object(self) -> Option<ObjectKey> {
        match self {
            EntryKey::Object(object) => Some(object),
            EntryKey::EgressToNode(network) | EntryKey::Transport(network) => {
                Some(ObjectKey::network(&network))
            }
            EntryKey::Deleted(_) | EntryKey::Node(_) | EntryKey::Block(_) | EntryKey::Endpoint(..) => None,
        }
    }

    /// Returns the key of a network.
    pub fn network(name: &NetworkName) -> EntryKey {
        EntryKey::Object(ObjectKey::network(name))
    }

    /// Returns the key of an address block.
    pub fn block(network: &NetworkName, block: Cidr) -> EntryKey {
        EntryKey::Block(BlockKey { network: network.clone(), block })
    }

    /// Returns the key prefix of all pod interfaces on a node.
    pub fn endpoints_of(node: NodeId) -> String {
        format!("{ENDPOINTS}{node}/")
    }
}

impl From<ObjectKey> for EntryKey {
    fn from(key: ObjectKey) -> EntryKey {
        EntryKey::Object(key)
    }
}

impl fmt::Display for EntryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EntryKey::Object(key) => key.fmt(f),
            // Release 0.1.0 only had tombstones for networks, and wrote them without the kind's prefix.
            EntryKey::Deleted(ObjectKey { kind: ObjectKind::ClusterNetwork, name }) => {
                write!(f, "{DELETED}{name}")
            }
            EntryKey::Deleted(key) => write!(f, "{DELETED}{key}"),
            EntryKey::EgressToNode(network) => write!(f, "{EGRESS_TO_NODE}{network}"),
            EntryKey::Transport(network) => write!(f, "{TRANSPORTS}{network}"),
            EntryKey::Node(id) => write!(f, "{NODES}{id}"),
            EntryKey::Block(block) => write!(f, "{BLOCKS}{block}"),
            EntryKey::Endpoint(node, key) => write!(f, "{ENDPOINTS}{node}/{key}"),
        }
    }
}

impl FromStr for BlockKey {
    type Err = NoBlock;
    fn from_str(text: &str) -> Result<BlockKey, NoBlock> {
        let parts = || {
            let (network, block) = text.split_once('/')?;
            let (address, length) = block.rsplit_once('-')?;
            let block = format!("{address}/{length}").parse().ok()?;
            Some(BlockKey { network: network.parse().ok()?, block })
        };
        parts().ok_or_else(|| NoBlock(text.into()))
    }
}

impl fmt::Display for BlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}-{}", self.network, self.block.first(), self.block.length())
    }
}

impl Owner {
    /// Parses the value of a block's entry, and returns the owning node. Returns None if the value is invalid.
    pub fn read(value: &[u8]) -> Option<NodeId> {
        serde_json::from_slice(value).ok().map(|Owner { node }| node)
    }

    /// Serializes `node` as the JSON value of a block's entry.
    pub fn text(node: NodeId) -> Vec<u8> {
        // Serializing a struct with one string field cannot fail.
        serde_json::to_vec(&Owner { node }).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_as_it_was_written() {
        let keys = [
            "network/default",
            "policy/shop/web.v1",
            "namespace/shop",
            "pod/shop/web-0",
            "serviceaccount/shop/web",
            "deleted/blue",
            "deleted/policy/shop/web.v1",
            "deleted/namespace/shop",
            "bgpconfiguration/node.n1",
            "bgppeer/rack1",
            "bgpfilter/pods",
            "nodeobject/n1.example",
            "deleted/nodeobject/n1.example",
            "ippool/default-ipv4-ippool",
            "ipreservation/routers",
            "ipamconfiguration/default",
            "caliconetworkpolicy/shop/web",
            "globalnetworkpolicy/default.all",
            "deleted/globalnetworkpolicy/default.all",
            "networkset/shop/partners",
            "service/shop/web",
            "egressgateway/bank",
            "authorizationpolicy/shop/web",
            "egress-to-node/default",
            "transport/default",
            "node/01010101010101010101010101010101",
            "endpoint/01010101010101010101010101010101/A_b.c-1/eth0",
            "endpoint/01010101010101010101010101010101/c1/net.1~x",
            "block/default/10.244.1.0-24",
            "block/default/fd00:10:244:1::-64",
        ];
        for key in keys {
            assert_eq!(EntryKey::parse(key).unwrap().to_string(), key);
        }
    }

    #[test]
    fn every_key_fits_every_store() {
        let (long, label) = (vec!["a"; 127].join("."), "a".repeat(63));
        for prefix in ObjectKind::ALL.into_iter().filter(|kind| kind.is_namespaced()).map(ObjectKind::prefix)
        {
            let key = format!("{DELETED}{prefix}{label}/{long}");
            assert_eq!(EntryKey::parse(&key).unwrap().to_string(), key);
            crate::check_key(&key).unwrap();
        }
        let endpoint = format!(
            "{}{}/{}",
            EntryKey::endpoints_of(NodeId::from_bytes([1; 16])),
            "c".repeat(256),
            "i".repeat(15)
        );
        assert_eq!(EntryKey::parse(&endpoint).unwrap().to_string(), endpoint);
        crate::check_key(&endpoint).unwrap();
    }

    #[test]
    fn unknown_keys_parse_as_none() {
        let keys = [
            "",
            "wait/1",
            "node/x",
            "network/",
            "block/default",
            "block/default/10.244.1.7-24",
            "block//-",
            "policy/web",
            "policy/a/b/c",
            "namespace/a/b",
            "bgppeer/a/b",
            "globalnetworkpolicy/a/b",
            "caliconetworkpolicy/web",
            "service/",
            "deleted/network/blue",
            "deleted/node/x",
            "endpoint/01010101010101010101010101010101/c1",
            "endpoint/c1/eth0",
            "endpoint/01010101010101010101010101010101/c1/eth0/x",
        ];
        for key in keys {
            assert_eq!(EntryKey::parse(key), None, "{key}");
        }
    }
}
