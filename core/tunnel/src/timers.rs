//! The timer queue, which orders peers by their next deadline.

use std::collections::BTreeSet;

use crate::Moment;
use crate::peer::Peer;

/// Peer indexes, ordered by their next deadline.
#[derive(Debug, Default)]
pub(crate) struct Timers(BTreeSet<(Moment, usize)>);

impl Timers {
    pub(crate) fn first(&self) -> Option<(Moment, usize)> {
        self.0.first().copied()
    }

    /// Reschedules the peer at index `at`. Call it whenever the deadlines of the peer's paths may have changed.
    pub(crate) fn update(&mut self, at: usize, peer: &mut Peer) {
        let due = peer.next_round();
        if peer.due != Some(due) {
            if let Some(before) = peer.due.replace(due) {
                self.0.remove(&(before, at));
            }
            self.0.insert((due, at));
        }
    }
}
