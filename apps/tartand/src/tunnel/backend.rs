//! The boundary to the threads that carry packets to other nodes and agree on keys with them: orders in, events out.

use std::path::PathBuf;
use std::sync::Arc;

use tartan_decide::{PathState, SleeveSetup};
use tartan_handshake::{Counters, Failure, Protection, TrialReport};
use tartan_model::{NodeId, SleeveEnd};
use tartan_tunnel::Drops;

use crate::reply::Reply;

/// What the threads report.
#[allow(clippy::large_enum_variant, reason = "almost all are about peers")]
#[derive(Debug)]
pub enum TunnelEvent {
    /// How the sleeve is.
    Status(TunnelStatus),
    /// What is known of a peer.
    Peer(NodeId, PeerStatus),
    /// A password is no longer in the file: the keys that the kernel has from an earlier agent must end.
    PasswordWithdrawn,
}

/// How the sleeve is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TunnelStatus {
    /// This node's end; None while it carries no packets.
    pub end: Option<SleeveEnd>,
    /// Why it carries none, although it should.
    pub failure: Option<String>,
    /// Why the password file could not be used when it was last read.
    pub password_failure: Option<String>,
    /// Why this node has no key, although it should encrypt.
    pub key_failure: Option<String>,
}

/// What is known of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// Which packets get to it through the sleeve.
    pub path: PathState,
    /// The percentage of round trips that fail on the straight path, if it works but is lossy.
    pub loss: Option<u8>,
    /// The node that passes them on, because it does not answer itself.
    pub relay: Option<NodeId>,
    /// The keys in use with it.
    pub protection: Protection,
    /// Why the last handshake with it failed.
    pub failure: Option<Failure>,
}

/// What was counted since the agent has started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TunnelCounters {
    /// Handshakes.
    pub handshakes: Counters,
    /// Packets and frames that were dropped.
    pub drops: Drops,
}

/// What a test of this node's passwords found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PasswordTrial {
    /// The file that has them.
    pub file: PathBuf,
    /// What each peer said that can encrypt.
    pub peers: Vec<TrialReport>,
}

/// Where the threads report; returns false if nobody listens any more.
pub type TunnelSink = Arc<dyn Fn(TunnelEvent) -> bool + Send + Sync>;

/// The threads of the sleeve.
pub trait TunnelBackend: Send + Sync {
    /// Takes over what the cluster's state calls for; None ends the sleeve.
    fn set(&self, setup: Option<SleeveSetup>);

    /// The kernel has what a peer's [`Protection`] of this revision needs.
    fn confirm(&self, peer: NodeId, revision: u64);

    /// Has the threads agree on new keys with a peer: the kernel has lost some.
    fn renew(&self, peer: NodeId);

    /// Confirms that inherited keys were ended after [`TunnelEvent::PasswordWithdrawn`].
    fn confirm_withdrawal(&self) {}

    /// What was counted.
    fn counters(&self) -> TunnelCounters;

    /// Reads the password file again, and tests each of its passwords with every peer that can encrypt. The keys in use stay.
    fn test_passwords(&self, reply: Reply<PasswordTrial>);
}
