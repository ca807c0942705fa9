//! Decides when a replica of the change feed's writer writes. The replica that wrote the last record continues. The others
//! wait longer, so they take over only if it has stopped.

use std::time::{Duration, Instant};

/// Minimum interval between two records.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between records while no pod changes. They tell agents that the feed works.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// How much longer a replica waits if another one wrote the last record.
const TAKEOVER_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Turns {
    /// When this replica last tried to write, or saw another replica's record.
    last_write: Instant,
    is_leader: bool,
    /// Since when the log has had changes that no record covers.
    waiting_since: Option<Instant>,
}

impl Turns {
    pub(super) fn new(now: Instant) -> Turns {
        Turns { last_write: now, is_leader: false, waiting_since: None }
    }

    /// Records that the ConfigMap has a new record.
    pub(super) fn note_record(&mut self, is_own: bool, now: Instant) {
        self.is_leader = is_own;
        self.waiting_since = None;
        if !is_own {
            self.last_write = now;
        }
    }

    pub(super) fn note_attempt(&mut self, now: Instant) {
        self.last_write = now;
    }

    /// Returns the time of the next write.
    pub(super) fn due(&mut self, has_changes: bool, now: Instant) -> Instant {
        let delay = if self.is_leader { Duration::ZERO } else { TAKEOVER_DELAY };
        if !has_changes {
            return self.last_write + IDLE_INTERVAL + delay;
        }
        let since = *self.waiting_since.get_or_insert(now);
        (self.last_write + INTERVAL).max(since + delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_writes_at_once_and_then_once_a_second() {
        let start = Instant::now();
        let (mut turns, change) = (Turns::new(start), start + 5 * INTERVAL);
        turns.note_record(true, start);
        assert_eq!(turns.due(false, start), start + IDLE_INTERVAL);
        assert_eq!(turns.due(true, change), change);
        turns.note_attempt(change);
        turns.note_record(true, change);
        assert_eq!(turns.due(true, change), change + INTERVAL);
    }

    #[test]
    fn another_replica_writes_only_if_the_leader_is_late() {
        let start = Instant::now();
        let (mut turns, change) = (Turns::new(start), start + 5 * INTERVAL);
        assert_eq!(turns.due(false, start), start + IDLE_INTERVAL + TAKEOVER_DELAY);
        assert_eq!(turns.due(true, change), change + TAKEOVER_DELAY);
        assert_eq!(turns.due(true, change + INTERVAL), change + TAKEOVER_DELAY);
        turns.note_record(false, change + INTERVAL);
        assert_eq!(turns.due(true, change + INTERVAL), change + INTERVAL + TAKEOVER_DELAY);
    }
}
