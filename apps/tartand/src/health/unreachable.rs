//! Publishes the peers that this node cannot reach by the userspace tunnel. Other nodes use the list to choose relays.

use std::time::{Duration, Instant};

use tartan_decide::Update;
use tartan_model::NodeId;

use crate::state::NodeState;

/// Minimum interval between updates of the published list.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(2);

/// The published list of unreachable peers, and the earliest time of its next update.
#[derive(Default)]
pub(super) struct Unreachable {
    published: Vec<NodeId>,
    next: Option<Instant>,
    /// True if the published list is outdated.
    is_outdated: bool,
}

impl Unreachable {
    /// Publishes the list if it has changed, at most once per [`PUBLISH_INTERVAL`].
    pub(super) fn publish(&mut self, state: &mut NodeState, now: Instant) {
        let world = state.world();
        // Every change is sent to all agents, and only the choice of a relay depends on the list.
        let peers = if world.networks.has_relays() { world.peers.unreachable() } else { Vec::new() };
        self.is_outdated = peers != self.published;
        if self.is_outdated && self.next.is_none_or(|at| now >= at) {
            state.apply(Update::Unreachable(peers.clone()));
            *self = Unreachable { published: peers, next: Some(now + PUBLISH_INTERVAL), is_outdated: false };
        }
    }

    /// Returns the time at which a pending change can be published.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next.filter(|_| self.is_outdated)
    }
}
