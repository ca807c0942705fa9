//! Retransmission with exponential backoff.

use std::time::Duration;

use crate::Moment;

const FIRST_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(15);

/// A retransmission timer. It fires immediately, again after 0.25 s, and then doubles its interval up to 15 s.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Resend {
    wait: Duration,
    pub(crate) at: Moment,
}

impl Resend {
    /// Creates the timer for a message that has not been sent yet.
    pub(crate) fn new(now: Moment) -> Resend {
        Resend { wait: FIRST_INTERVAL, at: now }
    }

    /// Resets the backoff if the interval has grown beyond half a second. Shorter intervals are left alone, because
    /// unauthenticated senders can trigger this call.
    pub(crate) fn hurry(&mut self, now: Moment) {
        if self.wait > FIRST_INTERVAL * 2 {
            *self = Resend::new(now);
        }
    }

    /// Returns true if the message must be sent now, and then schedules the next retransmission.
    pub(crate) fn is_due(&mut self, now: Moment) -> bool {
        let is_due = now >= self.at;
        if is_due {
            self.at = now + self.wait;
            self.wait = (self.wait * 2).min(MAX_INTERVAL);
        }
        is_due
    }
}
