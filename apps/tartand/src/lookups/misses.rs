//! Counts the DNS answers and addresses that the agent has missed.

use std::collections::BTreeMap;

use tartan_dataplane::lookups::MAX_PACKETS_PER_SECOND;
use tartan_lookups::MAX_PER_CLIENT;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MissReason {
    Rate,
    Buffer,
    Evicted,
    Refused,
    Reset,
}

impl MissReason {
    pub(super) const ALL: [MissReason; 5] =
        [MissReason::Rate, MissReason::Buffer, MissReason::Evicted, MissReason::Refused, MissReason::Reset];

    /// Returns the value of the metric's label `reason`.
    pub(super) fn label(self) -> &'static str {
        match self {
            MissReason::Rate => "rate",
            MissReason::Buffer => "buffer",
            MissReason::Evicted => "evicted",
            MissReason::Refused => "refused",
            MissReason::Reset => "reset",
        }
    }

    pub(super) fn description(self) -> String {
        match self {
            MissReason::Rate => format!(
                "a pod has made more than {MAX_PACKETS_PER_SECOND} lookups a second, or received too large answers"
            ),
            MissReason::Buffer => "DNS answers arrived faster than the agent could read them".into(),
            MissReason::Evicted => format!(
                "a pod has looked up more than {MAX_PER_CLIENT} addresses, or all pods too many, so the oldest were dropped"
            ),
            MissReason::Refused => "the kernel did not take an address".into(),
            MissReason::Reset => {
                "a pod's DNS connection over TCP was reset, because the agent had missed its beginning".into()
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Misses(BTreeMap<MissReason, Counter>);

struct Counter {
    count: u64,
    grown_at_ms: u64,
}

impl Misses {
    /// Records a total. A lower total than before is ignored, because the kernel's counters restart with their table.
    pub(super) fn record(&mut self, reason: MissReason, count: u64, now_ms: u64) {
        if count > self.count(reason) {
            self.0.insert(reason, Counter { count, grown_at_ms: now_ms });
        }
    }

    pub(super) fn count(&self, reason: MissReason) -> u64 {
        self.0.get(&reason).map_or(0, |counter| counter.count)
    }

    pub(super) fn grown_at_ms(&self, reason: MissReason) -> Option<u64> {
        Some(self.0.get(&reason)?.grown_at_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_higher_total_is_a_new_miss() {
        let mut misses = Misses::default();
        for (now_ms, count) in [(1, 0), (2, 5), (3, 5), (4, 1)] {
            misses.record(MissReason::Rate, count, now_ms);
            misses.record(MissReason::Buffer, 0, now_ms);
        }
        assert_eq!(misses.count(MissReason::Rate), 5);
        assert_eq!(misses.grown_at_ms(MissReason::Rate), Some(2));
        assert_eq!(misses.grown_at_ms(MissReason::Buffer), None);
    }
}
