//! Finds the largest packet that passes a path, by probes of several sizes at once. It needs no ICMP errors (RFC 8899).

/// The number of sizes that are probed per round. Four rounds find the exact size on links with an MTU of up to 9000 bytes.
const SIZES: u32 = 10;
/// A size that passes wherever small probes do: the minimum MTU of IPv4 (RFC 791).
const SMALLEST: u16 = 68;

/// A search between a size that passes and one that does not.
#[derive(Debug, Clone)]
pub(crate) struct MtuSearch {
    full: u16,
    passes: u16,
    fails: u16,
    /// The number of probes of this round that have neither been answered nor timed out.
    pending: usize,
}

impl MtuSearch {
    /// Starts a search below a size that is known to be lost.
    pub(crate) fn new(full: u16) -> MtuSearch {
        MtuSearch { full, passes: SMALLEST, fails: full, pending: 0 }
    }

    /// Returns the largest size that passes, once the search is complete.
    pub(crate) fn result(&self) -> Option<u16> {
        (self.pending == 0 && self.fails.saturating_sub(self.passes) <= 1).then_some(self.passes)
    }

    /// Returns the sizes of the next round. The list is empty while a round is in progress, and after the last one.
    pub(crate) fn next_round(&mut self) -> Vec<u16> {
        if self.pending > 0 {
            return Vec::new();
        }
        let gap = u32::from(self.fails.saturating_sub(self.passes));
        let size = |step: u32| u16::try_from(u32::from(self.passes) + gap * step / (SIZES + 1)).ok();
        let mut sizes: Vec<u16> = (1..=SIZES).filter_map(size).filter(|size| *size > self.passes).collect();
        sizes.dedup();
        self.pending = sizes.len();
        sizes
    }

    /// Records the outcome of a probe.
    pub(crate) fn record(&mut self, size: u16, is_answered: bool) {
        self.pending = self.pending.saturating_sub(1);
        if is_answered {
            self.passes = self.passes.max(size);
            // A size that was thought too large has passed, so the earlier loss had another cause. Reset the upper bound.
            if self.passes >= self.fails {
                self.fails = self.full;
            }
        } else if size > self.passes {
            self.fails = self.fails.min(size);
        }
    }
}
