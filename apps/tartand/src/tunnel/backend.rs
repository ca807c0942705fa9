//! The interface between the event loop and the tunnel thread, which forwards packets and negotiates keys.

use std::path::PathBuf;
use std::sync::Arc;

use tartan_decide::{PathState, SleeveSetup};
use tartan_handshake::{Counters, Failure, Protection, TrialReport};
use tartan_model::{NodeId, SleeveEnd};
use tartan_tunnel::Drops;

use crate::reply::Reply;

/// An event that the tunnel thread reports to the event loop.
#[allow(clippy::large_enum_variant, reason = "almost all are about peers")]
#[derive(Debug)]
pub enum TunnelEvent {
    /// The tunnel's status has changed.
    Status(TunnelStatus),
    /// A peer's status has changed.
    Peer(NodeId, PeerStatus),
    /// A password was removed from the file, so the IPsec keys inherited from the previous agent must be retired.
    PasswordWithdrawn,
    /// The node at this peer's address now has another public key, so all IPsec keys for the address must be removed.
    KeyReplaced(NodeId),
}

/// The status of this node's userspace tunnel (the sleeve).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TunnelStatus {
    /// This node's tunnel port and public key. `None` while the tunnel is not running.
    pub end: Option<SleeveEnd>,
    /// The reason why the tunnel is not running although it is needed.
    pub failure: Option<String>,
    /// The error of the latest read of the password file, if it failed.
    pub password_failure: Option<String>,
    /// The reason why the node's static key is unavailable although encryption needs it.
    pub key_failure: Option<String>,
}

/// The state of the tunnel's path to a peer, and of the keys shared with that peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// Whether the peer answers through the tunnel, and the path MTU.
    pub path: PathState,
    /// The percentage of round trips that fail on the unrelayed path, if that path works but is lossy.
    pub loss: Option<u8>,
    /// The node that relays packets to the peer, if the peer is not directly reachable.
    pub relay: Option<NodeId>,
    /// The keys in use with the peer.
    pub protection: Protection,
    /// The reason why the last handshake with the peer failed.
    pub failure: Option<Failure>,
}

/// The tunnel's counters since the agent started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TunnelCounters {
    pub handshakes: Counters,
    /// The numbers of dropped packets and frames, by reason.
    pub drops: Drops,
}

/// The result of testing this node's passwords with its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PasswordTrial {
    pub file: PathBuf,
    /// The result for each peer that supports encryption.
    pub peers: Vec<TrialReport>,
}

/// The callback through which the tunnel thread reports events. It returns false if the agent has exited.
pub type TunnelSink = Arc<dyn Fn(TunnelEvent) -> bool + Send + Sync>;

/// The commands that the event loop sends to the tunnel thread.
pub trait TunnelBackend: Send + Sync {
    /// Sets the userspace tunnel's desired configuration. `None` stops it.
    fn set(&self, setup: Option<SleeveSetup>);

    /// Confirms that the kernel has applied this revision of the peer's keys.
    fn confirm(&self, peer: NodeId, revision: u64);

    /// Requests new keys with a peer, because the kernel has lost an IPsec key.
    fn renew(&self, peer: NodeId);

    /// Confirms that the inherited keys were retired after [`TunnelEvent::PasswordWithdrawn`].
    fn confirm_withdrawal(&self) {}

    fn counters(&self) -> TunnelCounters;

    /// Rereads the password file, and tests each password with every peer that can encrypt. Keys in use do not change.
    fn test_passwords(&self, reply: Reply<PasswordTrial>);
}
