//! The state of encryption with each peer, and the routes that keep packets from leaving unencrypted.

use tartan_model::{Authentication, Cidr, Cipher, Encryption, NetworkName, Node, NodeId, Path};
use tartan_objects::network::Network;

use crate::World;

/// What a path needs to know to decide whether it may carry encrypted traffic to a peer.
pub(crate) struct KeyState<'a> {
    pub(super) peer: &'a Node,
    /// After encryption is disabled, this is `Preferred` until the peer has learned of the change, too.
    pub(super) encryption: Encryption,
    pub(super) has_keys: bool,
    /// A message if this node or the peer publishes no usable key, for example because it has no password.
    pub(super) no_key: Option<String>,
    pub(super) tunnel: Option<&'a PeerEncryption>,
    /// The paths that the network's configuration lists.
    pub(super) paths: &'a [Path],
}

impl<'a> KeyState<'a> {
    pub(super) fn of(world: &'a World, peer: &'a Node, paths: &'a [Path]) -> KeyState<'a> {
        let has_keys = has_keys(world, peer);
        let encryption = match world.networks.encryption() {
            Encryption::Off if has_keys => Encryption::Preferred,
            wanted => wanted,
        };
        let ends = [(world.local.name(), world.local.sleeve()), (&peer.name, peer.sleeve)];
        let without = ends.into_iter().find(|(_, end)| end.is_none_or(|end| end.key.is_none()));
        let no_key = without.map(|(node, _)| match world.networks.authentication() {
            Authentication::Password => {
                format!("{node} has no password; `tartan status` on that node shows the password file")
            }
            Authentication::NodeKeys => {
                format!("{node} has published no key; `tartan status` on that node shows why")
            }
        });
        KeyState {
            peer,
            encryption,
            has_keys,
            no_key: no_key.or_else(|| shared_key(world, peer)),
            tunnel: world.peers.encryption_state(&peer.id),
            paths,
        }
    }

    /// Returns true if packets to the peer are sent unencrypted, whichever path they take.
    pub(super) fn is_plain(&self) -> bool {
        self.encryption == Encryption::Off
            || self.encryption == Encryption::Preferred && self.no_key.is_some()
    }

    /// Returns true if the sleeve is allowed only because it can always encrypt.
    pub(super) fn is_sleeve_only_for_encryption(&self) -> bool {
        !self.paths.iter().any(|path| path.properties().is_userspace)
    }
}

/// The state of encryption with one peer, as the tunnel reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerEncryption {
    /// The cipher in the sleeve, or `None` until the two nodes have agreed on keys.
    pub sleeve: Option<Cipher>,
    /// The reason why the nodes have no keys.
    pub no_keys: Option<String>,
    /// The cipher with which IPsec encrypts VXLAN, or `None` if IPsec is not in use.
    pub vxlan: Option<Cipher>,
    /// The reason why IPsec is unavailable.
    pub no_ipsec: Option<String>,
}

/// Returns a message if nodes are identified by their keys, and another node publishes a key of this one. Both are then refused.
pub fn shared_key(world: &World, node: &Node) -> Option<String> {
    let other = world.peers.sharing_key(node).next()?;
    (world.networks.authentication() == Authentication::NodeKeys).then(|| {
        format!(
            "{} and {} publish the same key; remove the one that no longer exists, or delete sleeve.key and wireguard.key in \
             one node's state directory and restart its agent",
            node.name,
            world.peers.name_of(&other)
        )
    })
}

/// Returns true if this node and a peer share keys. They keep the keys until both know that encryption is disabled.
pub(crate) fn has_keys(world: &World, peer: &Node) -> bool {
    let mut ends = [world.local.sleeve(), peer.sleeve].into_iter();
    let can_encrypt = ends.all(|end| end.is_some_and(|end| end.key.is_some()));
    can_encrypt && world.peers.encryption_state(&peer.id).is_some_and(|state| state.sleeve.is_some())
}

/// Returns true if packets to a peer should be encrypted. This stays true while keys exist, because a peer drops
/// unencrypted packets until it learns that encryption is no longer required.
pub(crate) fn is_encrypted_to(world: &World, peer: &Node) -> bool {
    world.networks.is_encrypted() || has_keys(world, peer)
}

/// Returns the blocks of a peer that need a blackhole route, so that packets never leave unencrypted while there is no
/// path. A segment needs none, because its frames leave only through tunnels.
pub(crate) fn blackholed_blocks(world: &World, peer: &NodeId) -> Vec<Cidr> {
    let is_required = world.networks.encryption() == Encryption::Required;
    let blocks = world.ipam.owned_by(peer).iter().filter(|_| is_required);
    let is_segment = |name: &NetworkName| world.networks.get(name).is_some_and(Network::is_segment);
    let blocks = blocks.filter(|(name, block)| !is_segment(name) && !world.ipam.is_contested(name, block));
    blocks.map(|(_, block)| *block).collect()
}

/// Returns the pools of a network that need a blackhole route because encryption is required. They cover the blocks
/// whose owner this node does not know yet.
pub(crate) fn blackholed_ranges(world: &World, network: &Network) -> Vec<Cidr> {
    network.ranges().filter(|_| world.networks.encryption() == Encryption::Required).collect()
}
