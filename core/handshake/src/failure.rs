//! The reasons why a handshake with a peer can fail.

use thiserror::Error;

use crate::packet::Refusal;

/// Why a handshake with a peer failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Failure {
    /// The peer does not answer.
    #[error(
        "no answer: its agent may have no password file, or a firewall drops UDP to the sleeve tunnel's port"
    )]
    NoAnswer,
    /// The two nodes have no password in common.
    #[error("wrong password: neither node's password file contains the other node's current password")]
    WrongPassword,
    /// The peer is in another cluster.
    #[error("it belongs to another cluster, although it has the address of a node in this cluster")]
    OtherCluster,
    /// The peer does not know this node yet.
    #[error("it does not know this node yet: it has not received this node's entry from the store")]
    NotKnownThere,
    /// The peer's static key has changed, and the store does not confirm the new key.
    #[error("identity changed: its key is not the one in the store")]
    IdentityChanged,
    /// The peer rejects this node's static key, because it differs from the key that the peer expects.
    #[error("it refuses this node: this node's key is not the one that it has from the store")]
    IdentityRefused,
    /// The two sides have no cipher in common.
    #[error("no common cipher: set the same `cipher` on both nodes")]
    NoCommonCipher,
    /// The peer's address is answered by a different node, or by this node itself.
    #[error("another node answers at its address")]
    OtherNode,
}

impl Failure {
    /// Returns a stable, machine-readable name for the failure.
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

    /// Converts a peer's refusal to a failure. Returns `None` if the peer refused only because another handshake is in
    /// progress.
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
