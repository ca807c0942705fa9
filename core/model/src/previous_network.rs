//! The peers that represent nodes of another network while a Kubernetes cluster migrates to Tartan.

use std::fmt;

use crate::{Family, Mac, NodeId};

/// The part of a node ID that marks such a peer. It follows the MAC address.
const MARK: [u8; 8] = *b"previous";

/// The program that a node runs instead of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreviousDaemon {
    /// flannel, alone or as a part of Canal.
    Flannel,
    /// Calico with the backend `vxlan`.
    Calico,
    CalicoWithBgp,
}

impl PreviousDaemon {
    /// Returns the ID of the peer whose tunnel device has this MAC address. These networks have one device and one BGP daemon for
    /// each address family, so each family is a peer of its own.
    ///
    /// Returns `None` unless `mac` is locally administered, because agents derive the MAC address from the ID.
    pub fn peer_id(self, mac: Mac, family: Family) -> Option<NodeId> {
        let bytes = [mac.bytes().as_slice(), &MARK, &[family.bits(), self as u8]].concat();
        let id = NodeId::from_bytes(bytes.try_into().ok()?);
        (Mac::of_node(&id) == mac).then_some(id)
    }
}

impl fmt::Display for PreviousDaemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == PreviousDaemon::Flannel { "flannel" } else { "Calico" })
    }
}

impl NodeId {
    /// Returns the program that the node runs, or `None` if it runs an agent.
    pub fn previous_daemon(&self) -> Option<PreviousDaemon> {
        let [_, _, _, _, _, _, mark @ .., _, number] = *self.bytes();
        if mark != MARK {
            return None;
        }
        let all = [PreviousDaemon::Flannel, PreviousDaemon::Calico, PreviousDaemon::CalicoWithBgp];
        all.into_iter().find(|daemon| *daemon as u8 == number)
    }

    /// Returns true if the node runs Calico instead of an agent.
    pub fn runs_calico(&self) -> bool {
        self.previous_daemon().is_some_and(|daemon| daemon != PreviousDaemon::Flannel)
    }
}
