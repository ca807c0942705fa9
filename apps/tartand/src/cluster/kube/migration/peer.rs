//! The peer that represents one address family of a node without an agent.

use tartan_model::{Cidr, InterfaceAddress, KNOWN_KINDS, Mac, Mtu, Node, PreviousDaemon};
use tartan_objects::apiserver::KubeNode;

/// The record that the node would publish if it ran an agent, and the ranges of its pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) node: Node,
    pub(crate) blocks: Vec<Cidr>,
}

impl Peer {
    /// Returns the peer with this underlay address, and with those `blocks` that have the address's family.
    pub(super) fn new(
        node: &KubeNode,
        daemon: PreviousDaemon,
        mac: Mac,
        address: InterfaceAddress,
        blocks: &[Cidr],
    ) -> Option<Peer> {
        let node = Node {
            id: daemon.peer_id(mac, address.family())?,
            name: node.metadata.name.parse().ok()?,
            addresses: vec![address],
            interfaces: tartan_model::Interfaces::default(),
            public_addresses: Vec::new(),
            nat: Vec::new(),
            mtu: Mtu::ETHERNET,
            labels: node.labels().clone().into(),
            sleeve: None,
            unreachable: None,
            // With a lower generation, `status` would ask for an upgrade of the node.
            knows: KNOWN_KINDS,
            health: None,
            loans: None,
            wireguard: None,
        };
        let blocks = blocks.iter().copied().filter(|block| block.family() == address.family());
        Some(Peer { node, blocks: blocks.collect() })
    }
}
