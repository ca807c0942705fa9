//! Why there are no keys with a peer.

use thiserror::Error;

use crate::packet::Refusal;

/// Why a handshake with a peer failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Failure {
    /// Nothing comes back.
    #[error(
        "no answer: its agent may have no password file, or a firewall drops UDP to the sleeve tunnel's port"
    )]
    NoAnswer,
    /// The peer has no password of this node.
    #[error("wrong password: neither node's password file contains the other node's current password")]
    WrongPassword,
    /// The peer is in another cluster.
    #[error("it belongs to another cluster, although it has the address of a node in this cluster")]
    OtherCluster,
    /// The peer has not heard of this node.
    #[error("it does not know this node yet: it has not received this node's entry from the store")]
    NotKnownThere,
    /// The peer has another static key than before, and the store does not confirm it.
    #[error("identity changed: its key is not the one in the store")]
    IdentityChanged,
    /// The same, as the peer sees this node.
    #[error("it refuses this node: this node's key is not the one that it has from the store")]
    IdentityRefused,
    /// The two sides have no cipher in common.
    #[error("no common cipher: set the same `cipher` on both nodes")]
    NoCommonCipher,
    /// Another node has the peer's address, or this one.
    #[error("another node answers at its address")]
    OtherNode,
}

impl Failure {
    /// A stable word for it.
    pub fn code(self) -> &'static str {
        match self {
            Failure::NoAnswer => "NoAnswer",
            Failure::WrongPassword => "WrongPassword",
            Failure::OtherCluster => "OtherCluster",
            Failure::NotKnownThere => "NotKnownThere",
            Failure::IdentityChanged => "IdentityChanged",
            Failure::IdentityRefused => "IdentityRefused",
            Failure::NoCommonCipher => "NoCommonCipher",
            Failure::OtherNode => "OtherNode",
        }
    }

    /// What a refusal by the peer means. None if it is no failure: another handshake goes on.
    pub(crate) fn of(refusal: Refusal) -> Option<Failure> {
        match refusal {
            Refusal::Line | Refusal::Password => Some(Failure::WrongPassword),
            Refusal::Cluster => Some(Failure::OtherCluster),
            Refusal::Node => Some(Failure::NotKnownThere),
            Refusal::Identity => Some(Failure::IdentityRefused),
            Refusal::Cipher => Some(Failure::NoCommonCipher),
            Refusal::Crossed => None,
        }
    }
}
