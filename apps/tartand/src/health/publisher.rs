//! Decides when this node's health is assessed, and when a change of it is published.
//!
//! A write may reach every agent. So a problem is published only if it lasts, and writes are rate-limited.

use std::time::{Duration, Instant};

use tartan_model::{HealthSummary, NodeCondition};

/// The interval between assessments of a healthy node.
const INTERVAL: Duration = Duration::from_secs(2);
/// The interval between health assessments while something is wrong, or nothing is published yet.
const SHORT_INTERVAL: Duration = Duration::from_millis(500);
/// Time that is added to the interval between health assessments per peer, because each one checks every peer.
const PER_PEER: Duration = Duration::from_millis(4);
/// How long a new problem must last before it is published.
const MIN_PROBLEM_DURATION: Duration = Duration::from_secs(1);
/// The sustained rate limit: on average, a node publishes at most one change per interval.
const WRITE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of changes that may be published in quick succession.
const BURST: u32 = 20;

/// The schedule of assessments, and the summary that was published last.
#[derive(Debug)]
pub(crate) struct HealthPublisher {
    due: Instant,
    published: Option<HealthSummary>,
    /// The time at which a problem that is not published yet was first seen.
    worse_since: Option<Instant>,
    /// The rate limiter's state: the time at which its full burst is available again. Each write adds
    /// [`WRITE_INTERVAL`].
    refilled_at: Instant,
}

impl HealthPublisher {
    pub(crate) fn new(now: Instant) -> HealthPublisher {
        HealthPublisher { due: now, published: None, worse_since: None, refilled_at: now }
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.due
    }

    /// Accepts a new health summary, and returns it if it must be published now.
    pub(crate) fn offer(
        &mut self,
        summary: HealthSummary,
        peers: usize,
        now: Instant,
    ) -> Option<HealthSummary> {
        let known =
            self.published.as_ref().map(|published| published.conditions.as_slice()).unwrap_or_default();
        let is_worse = summary.conditions.iter().any(|new| !known.iter().any(|old| is_same(old, new)));
        let is_changed = is_worse
            || known.len() != summary.conditions.len()
            || self.published.as_ref().is_none_or(|it| {
                it.has_password != summary.has_password
                    || it.is_only_proxy != summary.is_only_proxy
                    || it.lacks_bridge_filter != summary.lacks_bridge_filter
            });
        let is_calm = !is_changed && summary.conditions.is_empty();
        let pause = if is_calm { INTERVAL } else { SHORT_INTERVAL };
        self.due = now + pause + PER_PEER * u32::try_from(peers).unwrap_or(u32::MAX);
        self.worse_since = is_worse.then(|| self.worse_since.unwrap_or(now));
        let has_settled = self.worse_since.is_none_or(|since| now >= since + MIN_PROBLEM_DURATION);
        if !is_changed || !has_settled || self.refilled_at > now + WRITE_INTERVAL * BURST {
            return None;
        }
        (self.refilled_at, self.worse_since) = (self.refilled_at.max(now) + WRITE_INTERVAL, None);
        self.published = Some(summary.clone());
        Some(summary)
    }
}

/// Returns true if two conditions differ at most in percentages, which change with every probe.
fn is_same(one: &NodeCondition, other: &NodeCondition) -> bool {
    let words = |condition: &NodeCondition| -> Vec<String> {
        condition.message.split(' ').filter(|word| !word.ends_with('%')).map(Into::into).collect()
    };
    (&one.code, one.is_unhealthy, &one.cuts) == (&other.code, other.is_unhealthy, &other.cuts)
        && words(one) == words(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(messages: &[&str]) -> HealthSummary {
        let condition =
            |message: &&str| NodeCondition { message: (*message).into(), ..NodeCondition::default() };
        HealthSummary { conditions: messages.iter().map(condition).collect(), ..HealthSummary::default() }
    }

    /// Simulates a publisher for `seconds`, with `at` giving the summary at each time. Returns the seconds at which it
    /// publishes.
    fn writes(seconds: u64, at: impl Fn(Duration) -> HealthSummary) -> Vec<u64> {
        let start = Instant::now();
        let mut publisher = HealthPublisher::new(start);
        let mut writes = Vec::new();
        while publisher.deadline() < start + Duration::from_secs(seconds) {
            let now = publisher.deadline();
            writes.extend(publisher.offer(at(now - start), 2, now).map(|_| (now - start).as_secs()));
        }
        writes
    }

    #[test]
    fn nothing_is_written_while_only_percentages_change() {
        assert_eq!(writes(3600, |_| summary(&[])), [0]);
        let lossy = |time: Duration| summary(&[&format!("peer n2: {}% are lost", time.as_secs() % 50)]);
        assert_eq!(writes(3600, lossy), [1]);
    }

    #[test]
    fn a_brief_problem_is_not_published_but_a_change_of_the_affected_peer_is() {
        assert_eq!(
            writes(60, |time| summary(if time.as_millis() % 10_000 < 900 { &["x"] } else { &[] })),
            [1]
        );
        assert_eq!(
            writes(60, |time| summary(&[if time.as_secs() < 30 { "peer n2" } else { "peer n3" }])).len(),
            2
        );
    }

    #[test]
    fn a_flapping_node_is_limited_to_one_write_in_ten_seconds() {
        let writes = writes(1000, |time| summary(if time.as_secs() % 8 < 5 { &["x"] } else { &[] }));
        assert!((100..=122).contains(&writes.len()), "{}", writes.len());
    }
}
