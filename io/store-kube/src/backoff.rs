//! Retry delays with backoff and jitter, so that thousands of agents do not retry at the same moment.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::time::{Duration, Instant};

/// Minimum and maximum retry delay, before jitter.
const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(30);
/// The delay is the time since the first failure divided by this number: 2 s after one minute, 30 s after 15 minutes.
const OUTAGE_DIVISOR: u32 = 30;

/// Backoff state for retrying one operation.
#[derive(Debug, Default)]
pub struct Pauses {
    since: Option<Instant>,
}

impl Pauses {
    /// Returns how long to wait after another failure.
    pub fn next_pause(&mut self) -> Duration {
        let since = *self.since.get_or_insert_with(Instant::now);
        jittered(pause_after(since.elapsed()))
    }

    /// Resets the backoff after a success.
    pub fn end(&mut self) {
        self.since = None;
    }
}

fn pause_after(outage: Duration) -> Duration {
    (outage / OUTAGE_DIVISOR).clamp(MIN_DELAY, MAX_DELAY)
}

/// Returns a random duration between half of `time` and `time`.
pub(crate) fn jittered(time: Duration) -> Duration {
    jittered_by(&RandomState::new(), time)
}

/// Works like [`jittered`] with a given seed. The same seed always gives the same result.
pub(crate) fn jittered_by(chance: &RandomState, time: Duration) -> Duration {
    // Each `RandomState` has random keys, so even the hash of empty input is random.
    let chance = chance.build_hasher().finish();
    let thousandths = u32::try_from(chance % 501).unwrap_or_default();
    time / 2 + time * thousandths / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_with_the_outage() {
        let pauses = [0, 60, 600, 3600].map(|outage| pause_after(Duration::from_secs(outage)).as_secs());
        assert_eq!(pauses, [1, 2, 20, 30]);
    }

    #[test]
    fn jitter_varies_within_its_bounds() {
        let second = Duration::from_secs(1);
        let pauses: Vec<Duration> = (0..100).map(|_| jittered(second)).collect();
        assert!(pauses.iter().all(|pause| (second / 2..=second).contains(pause)), "{pauses:?}");
        assert!(pauses.iter().any(|pause| *pause != pauses[0]));
    }
}
