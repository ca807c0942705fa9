//! Detects a host firewall that drops DNS queries, by comparing the number of queries before and after the firewall.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tartan_model::IfName;

/// How long a link counts as blocked after its last dropped query, unless a query passes.
const BLOCKED_TIME: Duration = Duration::from_secs(600);

/// The query counters of each link, as they were last read.
#[derive(Default)]
pub(super) struct FirewallDrops(BTreeMap<IfName, Counts>);

#[derive(Default, Clone, Copy)]
struct Counts {
    passed: u64,
    dropped: u64,
    /// The time of the last drop, if no query has passed since.
    blocked_at: Option<Instant>,
}

impl FirewallDrops {
    /// Updates the state from each link's total number of queries that arrived, and that passed the firewall.
    pub(super) fn update(
        &mut self,
        arrived: &BTreeMap<IfName, u64>,
        passed: &BTreeMap<IfName, u64>,
        now: Instant,
    ) {
        let counts = |(link, arrived): (&IfName, &u64)| {
            let before = self.0.get(link).copied().unwrap_or_default();
            let passed = passed.get(link).copied().unwrap_or(0);
            let dropped = arrived.saturating_sub(passed).max(before.dropped);
            let blocked_at = if dropped > before.dropped { Some(now) } else { before.blocked_at };
            let blocked_at = blocked_at.filter(|at| passed == before.passed && now < *at + BLOCKED_TIME);
            (link.clone(), Counts { passed, dropped, blocked_at })
        };
        self.0 = arrived.iter().map(counts).collect();
    }

    /// Returns the links whose latest queries were dropped.
    pub(super) fn links(&self) -> Vec<IfName> {
        self.0
            .iter()
            .filter(|(_, counts)| counts.blocked_at.is_some())
            .map(|(link, _)| link.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_blocked_from_a_drop_until_a_query_passes() {
        let (mut drops, start) = (FirewallDrops::default(), Instant::now());
        let count = |packets: u64| BTreeMap::from([("tartan0".parse().unwrap(), packets)]);
        let mut is_blocked = |arrived: u64, passed: u64, after: Duration| {
            drops.update(&count(arrived), &count(passed), start + after);
            !drops.links().is_empty()
        };
        assert!(!is_blocked(3, 4, Duration::ZERO), "a query came between the two reads");
        assert!(!is_blocked(4, 4, Duration::ZERO));
        assert!(is_blocked(6, 4, Duration::ZERO));
        assert!(is_blocked(6, 4, BLOCKED_TIME / 2));
        assert!(!is_blocked(7, 5, BLOCKED_TIME / 2));
        assert!(is_blocked(8, 5, BLOCKED_TIME));
        assert!(!is_blocked(8, 5, 2 * BLOCKED_TIME));
    }
}
