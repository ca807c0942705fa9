//! The nodes that do not answer this one in the sleeve, as it tells the others: they choose by it who may pass packets on.

use std::time::{Duration, Instant};

use tartan_decide::Update;
use tartan_model::NodeId;

use crate::state::NodeState;

/// How long until the others are told again.
const PAUSE: Duration = Duration::from_secs(2);

/// What the others are told, and when they may be told again.
#[derive(Default)]
pub(super) struct Unreachable {
    told: Vec<NodeId>,
    next: Option<Instant>,
    /// It is not what is known now.
    is_old: bool,
}

impl Unreachable {
    /// Has the others know it, unless they have just been told something.
    pub(super) fn tell(&mut self, state: &mut NodeState, now: Instant) {
        let peers = state.world().peers.unreachable();
        self.is_old = peers != self.told;
        if self.is_old && self.next.is_none_or(|at| now >= at) {
            state.apply(Update::Unreachable(peers.clone()));
            *self = Unreachable { told: peers, next: Some(now + PAUSE), is_old: false };
        }
    }

    /// When there is something to tell.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next.filter(|_| self.is_old)
    }
}
