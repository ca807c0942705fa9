//! Estimates the packet loss of a path from its recent small probes.

/// The number of probes that the estimate covers.
const WINDOW: u32 = 50;
/// After this many answered probes in a row, earlier losses are forgotten.
pub(crate) const CLEAN: u32 = 25;
/// A path counts as lossy if it has at least this many separate runs of lost probes. A single run, however long, is an outage
/// and not loss.
const GAPS: u32 = 4;
/// Minimum number of probes that a loss rate is computed from.
const MIN_SAMPLES: u32 = 10;

/// The outcomes of the most recent probes, in the order in which they were sent.
#[derive(Debug, Clone, Default)]
pub(crate) struct LossWindow {
    /// The sequence number of the next probe.
    next: u32,
    /// Bit 0 is set if the newest probe was lost, bit 1 for the one before, and so on.
    lost: u64,
    is_lossy: bool,
}

impl LossWindow {
    /// Registers a probe, and returns its number.
    pub(crate) fn send(&mut self) -> u32 {
        self.lost = (self.lost << 1) & ((1 << WINDOW) - 1);
        if self.lost.trailing_zeros() > CLEAN {
            self.clear();
        }
        self.next = self.next.wrapping_add(1);
        self.next.wrapping_sub(1)
    }

    /// Records whether a probe is lost. A late answer corrects an earlier call.
    pub(crate) fn set(&mut self, number: u32, is_lost: bool) {
        let age = self.next.wrapping_sub(1).wrapping_sub(number);
        if age < WINDOW {
            self.lost = (self.lost & !(1 << age)) | (u64::from(is_lost) << age);
        }
        self.is_lossy |= self.gaps() >= GAPS;
    }

    pub(crate) fn clear(&mut self) {
        (self.lost, self.is_lossy) = (0, false);
    }

    /// Returns the number of separate runs of lost probes.
    pub(crate) fn gaps(&self) -> u32 {
        (self.lost & !(self.lost << 1)).count_ones()
    }

    pub(crate) fn is_lossy(&self) -> bool {
        self.is_lossy
    }

    /// Returns the percentage of lost probes. On a lossy path, only the probes since the oldest loss count, so that the time
    /// before the fault does not lower the result.
    pub(crate) fn percent(&self) -> u8 {
        let samples =
            if self.is_lossy { (u64::BITS - self.lost.leading_zeros()).max(MIN_SAMPLES) } else { WINDOW };
        u8::try_from(100 * self.lost.count_ones() / samples).unwrap_or(100)
    }
}
