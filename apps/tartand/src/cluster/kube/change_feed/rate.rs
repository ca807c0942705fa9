//! Measures how often NodeEndpoints change, to tell whether the cluster needs the change feed.

use std::time::{Duration, Instant};

/// The rate is an average over this time, so that a single rollout does not count as steady load.
const WINDOW: Duration = Duration::from_secs(300);
/// The feed sends up to one event a second, so it helps only above this rate.
const MIN_CHANGES_PER_SECOND: u64 = 2;
/// The number of events a second, to all agents together, that costs the API server about half a core.
const MIN_EVENTS_PER_SECOND: u64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct Rate {
    window_start: Option<Instant>,
    count: u64,
    /// The changes per second in the previous window.
    previous: u64,
}

impl Rate {
    pub(super) fn count(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(*self.window_start.get_or_insert(now));
        if elapsed >= WINDOW {
            *self = Rate { window_start: Some(now), count: 0, previous: self.count / elapsed.as_secs() };
        }
        self.count += 1;
    }

    /// Returns the changes per second, if they are costly in a cluster with this many nodes.
    pub(super) fn excess(&self, nodes: usize, now: Instant) -> Option<u64> {
        let is_recent = self.window_start.is_some_and(|start| now < start + WINDOW);
        let is_costly = self.previous.saturating_mul(nodes as u64) >= MIN_EVENTS_PER_SECOND;
        (is_recent && is_costly && self.previous > MIN_CHANGES_PER_SECOND).then_some(self.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_steady_changes_in_a_large_cluster_are_excessive() {
        let (mut rate, start) = (Rate::default(), Instant::now());
        (0..3000).for_each(|tenths| rate.count(start + Duration::from_millis(100 * tenths)));
        assert_eq!(rate.excess(5000, start + WINDOW / 2), None);
        rate.count(start + WINDOW);
        assert_eq!([499, 500].map(|nodes| rate.excess(nodes, start + WINDOW)), [None, Some(10)]);
        assert_eq!(rate.excess(500, start + 2 * WINDOW), None, "the changes have stopped");
    }
}
