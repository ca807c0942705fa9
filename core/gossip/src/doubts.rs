//! Finds the members about which the failure detector stays wrong, because SWIM repeats each update only a few times. Two members
//! may never learn of each other, and a member that has not received a suspicion never refutes it.

use std::collections::BTreeSet;

use crate::Moment;
use crate::life::Peer;

/// Interval between reviews. It is longer than an ordinary suspicion lasts, so that nodes do not all contact a slow member.
const REVIEW_INTERVAL: Moment = Moment::from_millis(3500);

/// The members that were suspect or unknown at the last review.
pub(crate) struct Doubts {
    members: BTreeSet<Peer>,
    next_review: Moment,
}

impl Doubts {
    pub(crate) fn new(now: Moment) -> Doubts {
        Doubts { members: BTreeSet::new(), next_review: now + REVIEW_INTERVAL }
    }

    pub(crate) fn next_review(&self) -> Moment {
        self.next_review
    }

    /// Records the members that are in doubt now. Returns those that were also in doubt at the last review.
    pub(crate) fn review(&mut self, members: BTreeSet<Peer>, now: Moment) -> Vec<Peer> {
        let lasting = members.intersection(&self.members).copied().collect();
        self.members = members;
        self.next_review = now + REVIEW_INTERVAL;
        lasting
    }
}
