//! Counts the events that a node has lost, for any period that ends now.

use std::collections::VecDeque;

/// The kernel logs at most 100 denied packets a second. If fewer than this many arrive in every second, none were dropped.
const NEAR_RATE_LIMIT: u64 = 50;
/// Maximum number of stored changes of the totals. A period that starts before the oldest change includes all losses.
const MAX_CHANGES: usize = 1024;

/// Numbers of lost events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lost {
    /// Lost conntrack events, plus packets that the flow cache could not count.
    pub events: u64,
    /// Denied packets that the kernel did not log.
    pub denials: u64,
}

/// Tracks the events that a flow log has lost. The kernel only has counters, so a loss gets the time of the first query that
/// detects it.
#[derive(Debug, Default)]
pub struct Losses {
    total: Lost,
    /// The history of the totals, each with the time at which it was detected.
    changes: VecDeque<(u64, Lost)>,
    /// The kernel's count of denied packets at the last query.
    counted_denials: u64,
    /// The kernel's count at the last query, plus the packets logged since then.
    known_denials: u64,
    /// The current second, and the number of packets logged in that second.
    rate: (u64, u64),
    /// True if the rate limit may have applied since the last query.
    was_limited: bool,
}

impl Losses {
    /// Creates a tracker that starts from the kernel's current count of denied packets.
    pub fn new(counted_denials: u64) -> Losses {
        Losses { counted_denials, known_denials: counted_denials, ..Losses::default() }
    }

    /// Records that the kernel has logged a denied packet.
    pub fn add_logged_denial(&mut self, now_ms: u64) {
        let second = now_ms / 1000;
        self.rate = (second, if self.rate.0 == second { self.rate.1 + 1 } else { 1 });
        self.known_denials += 1;
        self.was_limited |= self.rate.1 >= NEAR_RATE_LIMIT;
    }

    /// Records the kernel's counters.
    pub fn update(&mut self, lost_events: u64, counted_denials: u64, now_ms: u64) {
        // The counter restarts from zero when its nftables table is rewritten.
        if counted_denials < self.counted_denials {
            self.known_denials = counted_denials;
        }
        // Denied broadcasts on a bridge are counted but never logged, and belong to no connection.
        let unlogged = if self.was_limited { counted_denials.saturating_sub(self.known_denials) } else { 0 };
        self.was_limited = self.rate.1 >= NEAR_RATE_LIMIT && now_ms / 1000 <= self.rate.0 + 1;
        (self.counted_denials, self.known_denials) =
            (counted_denials, self.known_denials.max(counted_denials));
        let total = Lost { events: lost_events, denials: self.total.denials + unlogged };
        if total != self.total {
            if self.changes.len() >= MAX_CHANGES {
                self.changes.pop_front();
            }
            self.changes.push_back((now_ms, total));
            self.total = total;
        }
    }

    /// Returns the losses that may have occurred since `time_ms`.
    pub fn since(&self, time_ms: u64) -> Lost {
        let known = self.changes.iter().rfind(|(found_ms, _)| *found_ms < time_ms);
        let before = known.map(|(_, total)| *total).unwrap_or_default();
        Lost {
            events: self.total.events.saturating_sub(before.events),
            denials: self.total.denials - before.denials,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_after_a_burst_has_no_losses() {
        let mut losses = Losses::new(7);
        (0..100).for_each(|_| losses.add_logged_denial(1000));
        losses.update(5, 1007, 5000);
        losses.update(5, 1007, 9000);
        assert_eq!(
            [0, 6000].map(|time| losses.since(time)),
            [Lost { events: 5, denials: 900 }, Lost::default()]
        );
    }

    #[test]
    fn unlogged_packets_below_the_rate_limit_are_not_lost() {
        let mut losses = Losses::new(0);
        (0..1000).for_each(|second| losses.add_logged_denial(second * 1000));
        losses.update(0, 3000, 1_000_000);
        assert_eq!(losses.since(0), Lost::default());
    }
}
