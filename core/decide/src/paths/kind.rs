//! The interface that each path implements, in a file of its own.

use tartan_dataplane::Row;
use tartan_model::{Cipher, IfName, Mac, Mtu, Node};
use tartan_objects::network::Network;
use tartan_paths::{Carrier, Reason, SelectedPath};

use super::encryption::{KeyState, PeerEncryption};
use crate::{PeerRoutes, World};

/// The behavior of one path. `tartan_paths` has its endpoints and its overhead.
pub(crate) trait PathKind {
    /// Returns why encryption rules the path out. It is asked only if packets to the peer should be encrypted.
    fn why_unencrypted(&self, keys: KeyState<'_>) -> Option<Reason>;

    /// Returns any other reason why the path cannot reach a peer, apart from packet loss.
    fn why_blocked(&self, _: &World, _ends: (&Node, &Node), _: &SelectedPath) -> Option<Reason> {
        None
    }

    /// Returns the cipher that the path uses, given the state of encryption with a peer.
    fn cipher(&self, _: Option<&PeerEncryption>) -> Option<Cipher> {
        None
    }

    /// Returns what a firewall between the nodes must let pass, or `None` if the peer lacks the path.
    fn carrier(&self, world: &World, network: &Network, peer: &Node, is_encrypted: bool) -> Option<Carrier>;

    /// Returns the link through which routed packets leave.
    fn device(&self, routes: &PeerRoutes, path: &SelectedPath) -> IfName;

    /// Returns the MTU below which a route needs an MTU of its own, given that of the pods and that of the devices that
    /// all networks share.
    fn link_mtu(
        &self,
        network: &Network,
        own: &Node,
        pods: Mtu,
        shared: &dyn Fn() -> Option<Mtu>,
    ) -> Option<Mtu>;

    /// Returns the rows that route a peer's blocks. `mac` is the peer's MAC address inside tunnels.
    fn rows(&self, routes: &PeerRoutes, path: &SelectedPath, mac: Mac) -> Vec<Row>;

    /// Returns the metric of the routes by which probes test the path while it is faulty, or `None` if it needs none.
    fn retry_metric(&self) -> Option<u32> {
        None
    }
}
