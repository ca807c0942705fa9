//! Measures the packet loss of a path with batches of small probes. A measurement starts only after a probe got no reply.

use std::time::Duration;

use crate::Moment;

/// The number of probes in a batch.
const BATCH: u8 = 20;
/// The interval between the probes of a batch.
const SPACING: Duration = Duration::from_millis(50);
/// Minimum number of lost probes that makes a batch lossy.
const MIN_LOST: u8 = 3;
/// The number of clean batches in a row after which a lossy path has recovered.
const CLEAN_BATCHES: u8 = 2;
/// The smallest change of the loss that is reported, in percentage points.
const STEP: u8 = 10;

/// Measures the packet loss of one path.
#[derive(Debug, Default)]
pub(crate) struct LossMeter {
    batch: Option<Batch>,
    /// The probes lost in the last lossy batch. A short outage spoils one batch, so it takes two to call a path lossy.
    last_lost: Option<u8>,
    clean_batches: u8,
    percent: Option<u8>,
}

#[derive(Debug)]
struct Batch {
    start: Moment,
    due: Moment,
    sent: u8,
    answered: u8,
}

impl LossMeter {
    /// Returns the percentage of failed round trips if the path is lossy.
    pub(crate) fn percent(&self) -> Option<u8> {
        self.percent
    }

    pub(crate) fn due(&self) -> Option<Moment> {
        self.batch.as_ref().map(|batch| batch.due)
    }

    /// Starts to measure, unless a measurement is in progress.
    pub(crate) fn start(&mut self, now: Moment) {
        self.batch.get_or_insert(Batch { start: now, due: now, sent: 0, answered: 0 });
    }

    /// Returns true if a probe is to be sent now. `timeout` is how long the last probe of a batch may take.
    pub(crate) fn tick(&mut self, timeout: Duration, now: Moment) -> bool {
        if let Some(batch) = self.batch.take_if(|batch| batch.sent == BATCH && batch.due <= now) {
            self.conclude(BATCH.saturating_sub(batch.answered), now);
        }
        let Some(batch) = self.batch.as_mut().filter(|batch| batch.due <= now) else { return false };
        batch.sent += 1;
        batch.due = now + if batch.sent == BATCH { timeout } else { SPACING };
        true
    }

    /// Records the answer to a probe that was sent at this time.
    pub(crate) fn on_answer(&mut self, sent: Moment) {
        // Probes carry their time in whole microseconds.
        if let Some(batch) = self.batch.as_mut().filter(|batch| sent.as_micros() >= batch.start.as_micros()) {
            batch.answered = batch.answered.saturating_add(1);
        }
    }

    fn conclude(&mut self, lost: u8, now: Moment) {
        let is_lossy = lost >= MIN_LOST;
        self.clean_batches = if is_lossy { 0 } else { self.clean_batches + 1 };
        let has_recovered = !is_lossy && (self.percent.is_none() || self.clean_batches >= CLEAN_BATCHES);
        // A path that loses every probe is down, not lossy. The regular probe rounds report that.
        if has_recovered || lost == BATCH {
            *self = LossMeter::default();
            return;
        }
        if is_lossy && let Some(before) = self.last_lost.replace(lost) {
            let percent = u8::try_from(u32::from(before + lost) * 50 / u32::from(BATCH)).unwrap_or(100);
            self.percent = self.percent.filter(|old| old.abs_diff(percent) < STEP).or(Some(percent));
        }
        self.start(now);
    }
}
