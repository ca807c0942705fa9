//! Limits how often possibly stale kernel state is read again.

use std::error::Error;
use std::time::{Duration, Instant};

use tartan_kernel::KernelError;
use tracing::{debug, warn};

/// Minimum average interval between reads, however many notifications arrive.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a failed read is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Tracks whether one part of the observed state may be stale, and rate-limits reading it again. A read is allowed
/// immediately if there was no recent one.
#[derive(Debug)]
pub(crate) struct ResyncLimiter {
    is_stale: bool,
    /// The burst allowance: how long before `next` a read is already allowed.
    burst: Duration,
    /// The time at which the next read would be due if all reads had been [`READ_INTERVAL`] apart.
    next: Option<Instant>,
    /// The error message of the last read, if it failed.
    failure: Option<String>,
}

impl ResyncLimiter {
    /// Creates a limiter that allows a burst of `reads` immediate reads after an idle period.
    pub(crate) fn with_burst(reads: u32) -> ResyncLimiter {
        ResyncLimiter {
            is_stale: false,
            burst: READ_INTERVAL * reads.saturating_sub(1),
            next: None,
            failure: None,
        }
    }

    pub(crate) fn mark_stale_if(&mut self, is_stale: bool) {
        self.is_stale |= is_stale;
    }

    /// Returns true if the state is stale and may be read now. In that case, it records the read and clears the stale
    /// flag.
    pub(crate) fn take(&mut self, now: Instant) -> bool {
        let is_due = self.is_stale && self.earliest_read().is_none_or(|at| now >= at);
        if is_due {
            self.is_stale = false;
            self.next = Some(self.next.map_or(now, |next| next.max(now)) + READ_INTERVAL);
        }
        is_due
    }

    /// Returns the value of a successful read. After a failed read, schedules a retry and returns `None`. The same
    /// error is only logged as a warning once.
    pub(crate) fn record_read<T>(
        &mut self,
        what: &str,
        read: Result<T, KernelError>,
        now: Instant,
    ) -> Option<T> {
        match read {
            Ok(found) => {
                self.failure = None;
                Some(found)
            }
            Err(error) => {
                let reason = describe(&error);
                if self.is_new_failure(&reason) {
                    warn!("cannot read {what}, trying again: {reason}");
                } else {
                    debug!("cannot read {what} again: {reason}");
                }
                self.failed(now);
                None
            }
        }
    }

    /// Records a failure, and returns true unless the previous read failed for the same reason.
    fn is_new_failure(&mut self, reason: &str) -> bool {
        let is_new_failure = self.failure.as_deref() != Some(reason);
        self.failure = Some(reason.into());
        is_new_failure
    }

    /// Records a failed read, and schedules a retry after [`RETRY_DELAY`].
    pub(crate) fn failed(&mut self, now: Instant) {
        self.is_stale = true;
        self.next = Some(now + RETRY_DELAY + self.burst);
    }

    /// Marks the state as current, because a full read has included it.
    pub(crate) fn mark_current(&mut self) {
        self.is_stale = false;
        self.failure = None;
    }

    /// Allows the next read immediately, regardless of the rate limit.
    pub(crate) fn skip_delay(&mut self) {
        self.next = None;
    }

    /// Returns the time at which the next read is allowed, or `None` if the state is not stale.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.is_stale.then(|| self.earliest_read().unwrap_or_else(Instant::now))
    }

    fn earliest_read(&self) -> Option<Instant> {
        self.next.map(|next| next.checked_sub(self.burst).unwrap_or(next))
    }
}

/// Formats an error together with its source, which contains the kernel's error message.
fn describe(error: &KernelError) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn repeated_failure_is_not_reported_as_new() {
        let mut limiter = ResyncLimiter::with_burst(1);
        let mut are_new = |reasons: [&str; 3]| reasons.map(|reason| limiter.is_new_failure(reason));
        assert_eq!(are_new(["busy", "busy", "gone"]), [true, false, true]);
        assert_eq!(limiter.record_read("it", Ok(7), Instant::now()), Some(7));
        assert!(limiter.is_new_failure("gone"));
    }

    #[test]
    fn error_description_includes_the_source() {
        let error = KernelError::Io(ErrorKind::TimedOut.into());
        assert_eq!(describe(&error), "netlink communication with the kernel failed: timed out");
    }
}
