//! Tells the service manager when the agent can add containers. Runtimes start right after that, and Docker and podman do not
//! retry a container whose network setup timed out.

use std::time::{Duration, Instant};

use super::notify;

/// Maximum time between the event loop's first iteration and the notification. An unreachable store must not stop the boot.
const SYNC_WAIT: Duration = Duration::from_secs(10);
/// Maximum duration of the start. The first iteration writes all rules, so it can exceed systemd's default of 90 s.
const START_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    Starting,
    WaitingUntil(Instant),
    Reported,
}

impl Readiness {
    pub(crate) fn start() -> Readiness {
        notify(&format!("EXTEND_TIMEOUT_USEC={}", START_TIMEOUT.as_micros()));
        Readiness::Starting
    }

    /// Call this at the end of each event loop iteration. `is_settled` means that the kernel has the cluster's state.
    pub(crate) fn update(&mut self, is_settled: bool, now: Instant) {
        let until = match *self {
            Readiness::Starting => now + SYNC_WAIT,
            Readiness::WaitingUntil(until) => until,
            Readiness::Reported => return,
        };
        if is_settled || now >= until {
            notify("READY=1");
            *self = Readiness::Reported;
        } else {
            *self = Readiness::WaitingUntil(until);
        }
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        match self {
            Readiness::Starting => Some(Instant::now()),
            Readiness::WaitingUntil(until) => Some(*until),
            Readiness::Reported => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readiness_waits_for_the_sync_but_not_forever() {
        let (mut readiness, start) = (Readiness::Starting, Instant::now());
        readiness.update(false, start);
        readiness.update(false, start + SYNC_WAIT / 2);
        assert_eq!(readiness.due(), Some(start + SYNC_WAIT));
        for (is_settled, now) in [(true, start + SYNC_WAIT / 2), (false, start + SYNC_WAIT)] {
            let mut later = readiness;
            later.update(is_settled, now);
            assert_eq!(later, Readiness::Reported);
        }
    }
}
