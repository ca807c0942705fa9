//! Barriers, with which a client such as `tartan apply --wait` waits until every node's kernel is up to date.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::cluster::{BarrierAck, BarrierId};

/// Maximum time to wait for the kernel to be up to date. After that, the node replies with the reasons why it is not.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of reasons in a reply, which must fit into one store entry.
const MAX_REASONS: usize = 10;

/// The unanswered requests to confirm that this node's kernel is up to date, each with its deadline.
#[derive(Default)]
pub(super) struct Barriers(BTreeMap<BarrierId, Instant>);

impl Barriers {
    pub(super) fn add(&mut self, barrier: BarrierId, now: Instant) {
        self.0.insert(barrier, now + BARRIER_TIMEOUT);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.values().min().copied()
    }

    /// Takes the `apply --wait` requests to answer now: all if `is_done`, and otherwise the overdue ones.
    pub(super) fn take_due(&mut self, is_done: bool, now: Instant) -> Vec<BarrierId> {
        let due: Vec<BarrierId> =
            self.0.iter().filter(|(_, until)| is_done || now >= **until).map(|(id, _)| id.clone()).collect();
        self.0.retain(|id, _| !due.contains(id));
        due
    }
}

/// Builds a reply with the first [`MAX_REASONS`] reasons, and a count of the rest.
pub(super) fn ack(mut reasons: Vec<String>) -> BarrierAck {
    if let Some(more @ 1..) = reasons.len().checked_sub(MAX_REASONS) {
        reasons.truncate(MAX_REASONS);
        reasons.push(format!("and {more} more: tartan status"));
    }
    BarrierAck { reasons }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_has_a_bounded_number_of_reasons() {
        let many = ack((0..10_000).map(|number| format!("reason {number}")).collect());
        assert_eq!(many.reasons.len(), MAX_REASONS + 1);
        assert_eq!(many.reasons.last().map(String::as_str), Some("and 9990 more: tartan status"));
        assert_eq!(ack(vec!["one".into()]).reasons, ["one"]);
    }
}
