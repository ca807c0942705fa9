//! Keeps conntrack's sysctls for timestamps, byte counters and events enabled while they are needed.

use std::time::{Duration, Instant};

use tartan_dataplane::SysctlKey;
use tartan_decide::{World, query};
use tartan_kernel::ConnectionEvents;
use tracing::{debug, warn};

use crate::kernel::NodeKernel;
use crate::state::unix_micros;

/// Interval between checks of the sysctls. The kernel does not report a write through another mount of `/proc`.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of periods that [`ConntrackSysctls::gaps`] returns. Beyond that, the oldest ones are merged.
const MAX_GAPS: usize = 8;

#[derive(Default)]
pub(crate) struct ConntrackSysctls {
    /// The sysctls that must be enabled. `None` until the initial sync.
    wanted: Option<&'static [SysctlKey]>,
    /// The sysctls that were enabled after the last check. `checked_us` is the time of that check.
    enabled: Vec<SysctlKey>,
    checked_us: u64,
    /// The time of the next check of the sysctls, or `None` if one is due at once.
    next_check: Option<Instant>,
    timed_since_us: Option<u64>,
    gaps: Vec<[u64; 2]>,
}

impl ConntrackSysctls {
    pub(super) fn check_soon(&mut self) {
        self.next_check = None;
    }

    /// Returns the time from which all new conntrack entries have timestamps.
    pub(super) fn timed_since_us(&self) -> Option<u64> {
        self.timed_since_us
    }

    /// Returns the periods in which another program may have disabled one of the sysctls, in microseconds since 1970.
    pub(crate) fn gaps(&self) -> &[[u64; 2]] {
        &self.gaps
    }

    pub(super) fn settle(&mut self, kernel: &mut impl NodeKernel, world: &World, now: Instant) {
        let wanted = wanted(world);
        let has_changed = self.wanted.replace(wanted) != Some(wanted);
        if has_changed {
            let unwanted = ConnectionEvents::SWITCHES.iter().filter(|key| !wanted.contains(key));
            unwanted.for_each(|key| kernel.release_sysctl(key));
        }
        if kernel.take_sysctl_written() || has_changed || self.next_check.is_none_or(|due| now >= due) {
            self.check(kernel, wanted);
            self.next_check = Some(now + CHECK_INTERVAL);
        }
    }

    fn check(&mut self, kernel: &mut impl NodeKernel, wanted: &[SysctlKey]) {
        let before = std::mem::take(&mut self.enabled);
        let mut was_reset = false;
        for key in wanted {
            let was_on = before.contains(key);
            if was_on && kernel.sysctl_value(key) == Some(1) {
                self.enabled.push(key.clone());
                continue;
            }
            if was_on {
                warn!("another program has changed the sysctl {}; setting it to 1 again", key.path());
                was_reset = true;
            }
            match kernel.enable_sysctl(key) {
                Ok(()) => self.enabled.push(key.clone()),
                Err(error) => debug!("cannot set the sysctl {}: {error}", key.path()),
            }
        }
        let now_us = unix_micros();
        if was_reset {
            self.add_gap([self.checked_us, now_us]);
        }
        let is_timed = self.enabled.contains(&SysctlKey::ConntrackTimestamps);
        self.timed_since_us = is_timed.then(|| self.timed_since_us.filter(|_| !was_reset).unwrap_or(now_us));
        self.checked_us = now_us;
    }

    fn add_gap(&mut self, [start, end]: [u64; 2]) {
        match self.gaps.as_mut_slice() {
            [.., [_, last_end]] if *last_end >= start => *last_end = end,
            _ => self.gaps.push([start, end]),
        }
        if self.gaps.len() > MAX_GAPS {
            let [oldest, _] = self.gaps.remove(0);
            self.gaps.iter_mut().take(1).for_each(|[start, _]| *start = oldest);
        }
    }
}

/// Returns the sysctls that must be enabled. The flow log needs all of them. Timestamps are also needed to distinguish
/// a pod's entries from those of the address's previous owner.
fn wanted(world: &World) -> &'static [SysctlKey] {
    static ALL: [SysctlKey; 3] = ConnectionEvents::SWITCHES;
    match (query::logged_ranges(world), query::tracks_connections(world)) {
        (Ok(_), _) => &ALL,
        (Err(_), true) => &[SysctlKey::ConntrackTimestamps],
        (Err(_), false) => &[],
    }
}
