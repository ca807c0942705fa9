//! Activates the fast path (the BPF flow cache) if a network enables it and nothing on the node prevents it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tartan_api::verb::FastPathStatus;
use tartan_dataplane::FastPathSetup;
use tartan_decide::{World, query};
use tartan_kernel::{CacheUsage, FastPathError};
use tartan_model::IfName;
use tracing::{info, warn};

use crate::kernel::NodeKernel;
use crate::monitor::{Context, Monitored, Samples};
use crate::reply::error_chain;

/// Maximum interval between checks of the conntrack settings, and maximum delay in reading other programs' changed
/// rules.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Reading other programs' rules takes at most 1/`RULES_SHARE` of the agent's time.
const RULES_SHARE: u32 = 100;
/// Delay before a failed activation is retried. It doubles with each failure, up to [`LAST_RETRY`].
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(600);
/// Delay before the flow cache is attached to a new pod's link, so that chained CNI plugins can add their qdiscs first.
/// Applies only if the anti-spoofing guards use nftables.
const PLUGIN_TIME: Duration = Duration::from_secs(2);
/// Interval at which the agent checks whether the cache has been loaded.
const LOAD_POLL: Duration = Duration::from_millis(5);

pub(super) struct FastPathSync {
    /// The reason why the cache is inactive, or `None` if it is active.
    reason: Option<String>,
    usage: CacheUsage,
    /// The links of the pods that should use the cache, each with true if the cache is attached.
    pod_links: BTreeMap<IfName, bool>,
    /// True if the desired state may have changed.
    is_stale: bool,
    is_loading: bool,
    may_encapsulate: bool,
    checked_at: Instant,
    /// The time of the next scheduled update, such as a retry.
    due: Option<Instant>,
    limits: LimitCheck,
    failure: Option<Failure>,
    /// The earliest time at which the cache may be attached to each pod's link. `None` until the first activation.
    start_times: Option<BTreeMap<IfName, Instant>>,
}

struct Failure {
    message: String,
    at: Instant,
    pause: Duration,
}

/// The result of the last search for other programs' rate limits and quotas, which the cache would bypass.
struct LimitCheck {
    /// A description of the limit that was found, or of the error that prevented the search.
    obstacle: Option<String>,
    next_read: Instant,
    /// True while a network enables the fast path.
    is_needed: bool,
}

impl FastPathSync {
    pub(super) fn new(now: Instant) -> FastPathSync {
        FastPathSync {
            reason: Some(
                "the initial sync is not complete; a previous agent's cache may still be in use".into(),
            ),
            usage: CacheUsage::default(),
            pod_links: BTreeMap::new(),
            is_stale: true,
            is_loading: false,
            may_encapsulate: true,
            checked_at: now,
            due: None,
            limits: LimitCheck { obstacle: None, next_read: now, is_needed: false },
            failure: None,
            start_times: None,
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn is_active(&self) -> bool {
        self.reason.is_none()
    }

    pub(super) fn is_loading(&self) -> bool {
        self.is_loading
    }

    pub(super) fn is_attached_to(&self, link: &IfName) -> bool {
        self.pod_links.get(link) == Some(&true)
    }

    /// Records that a network, the uplink or a pod has changed.
    pub(super) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    pub(super) fn allow_encapsulation(&mut self, is_allowed: bool) {
        self.is_stale |= std::mem::replace(&mut self.may_encapsulate, is_allowed) != is_allowed;
    }

    /// Reads the cache's counters before a query. If `is_user`, also schedules all checks again, because the user may
    /// have just fixed what blocked the fast path.
    pub(super) fn refresh(&mut self, kernel: &impl NodeKernel, is_user: bool, now: Instant) {
        if is_user {
            (self.is_stale, self.limits.next_read) = (true, now);
            self.failure.iter_mut().for_each(|failure| failure.pause = FIRST_RETRY);
        }
        match kernel.fast_path_usage() {
            Ok(usage) => self.usage = usage,
            Err(error) => warn!("{}", error_chain(&error)),
        }
    }

    /// Activates, updates or removes the cache as needed. `world` is `None` once the node has left its cluster.
    pub(super) fn settle(&mut self, kernel: &mut impl NodeKernel, world: Option<&World>, now: Instant) {
        let is_due = self.due.is_some_and(|due| now >= due) || now >= self.checked_at + CHECK_INTERVAL;
        let has_new_rules = self.limits.is_needed && kernel.has_unread_limits();
        if !self.is_stale && !is_due && !has_new_rules && !kernel.is_fast_path_stale() {
            return;
        }
        (self.is_stale, self.is_loading, self.checked_at, self.due) = (false, false, now, None);
        let setup = world.ok_or_else(|| "the node has left the cluster".to_owned());
        let setup = setup.and_then(|world| query::fast_path(world).map_err(|reason| reason.to_string()));
        self.limits.is_needed = setup.is_ok();
        let reason = setup.and_then(|setup| self.activate(kernel, setup, now)).err();
        if self.is_loading {
            return self.wake_at(now + LOAD_POLL);
        }
        if reason.is_some() {
            // Removing the cache cannot fail.
            kernel.set_fast_path(None).ok();
            self.usage = CacheUsage::default();
            self.pod_links.clear();
        } else if self.reason.is_some() {
            self.refresh(kernel, false, now);
        }
        if reason != self.reason {
            match &reason {
                Some(reason) => info!("the fast path is inactive: {reason}"),
                None => info!("the fast path is active"),
            }
        }
        self.reason = reason;
    }

    fn activate(
        &mut self,
        kernel: &mut impl NodeKernel,
        mut setup: FastPathSetup,
        now: Instant,
    ) -> Result<(), String> {
        setup.encapsulates &= self.may_encapsulate;
        self.limits.update(kernel, now);
        if kernel.has_unread_limits() {
            self.wake_at(self.limits.next_read);
        }
        self.limits.obstacle.clone().map_or(Ok(()), Err)?;
        if self.failure.as_ref().is_none_or(|failure| now >= failure.at + failure.pause) {
            if !kernel.is_guarded_by_programs() {
                self.hold_back_new_pods(&mut setup, now);
            }
            let pause = self.failure.as_ref().map_or(FIRST_RETRY, |last| (last.pause * 2).min(LAST_RETRY));
            let attached = kernel.set_fast_path(Some(&setup));
            if matches!(attached, Err(FastPathError::Loading)) {
                self.is_loading = true;
                return Ok(());
            }
            let has_cache = |link: &IfName| attached.as_ref().is_ok_and(|links| links.contains(link));
            self.pod_links = setup.pods.keys().map(|link| (link.clone(), has_cache(link))).collect();
            self.failure =
                attached.err().map(|error| Failure { message: error_chain(&error), at: now, pause });
        }
        let Some(Failure { message, at, pause }) = &self.failure else { return Ok(()) };
        let (message, retry_at) = (message.clone(), *at + *pause);
        self.wake_at(retry_at);
        Err(message)
    }

    /// Removes the links from `setup` that were added less than [`PLUGIN_TIME`] ago.
    fn hold_back_new_pods(&mut self, setup: &mut FastPathSetup, now: Instant) {
        let start = |link| match &self.start_times {
            Some(known) => known.get(link).copied().unwrap_or(now + PLUGIN_TIME),
            None => now,
        };
        let pods: BTreeMap<IfName, Instant> =
            setup.pods.keys().map(|link| (link.clone(), start(link))).collect();
        for (link, start) in pods.iter().filter(|(_, start)| **start > now) {
            setup.pods.remove(link);
            self.wake_at(*start);
        }
        self.start_times = Some(pods);
    }

    fn wake_at(&mut self, time: Instant) {
        self.due = Some(self.due.map_or(time, |due| due.min(time)));
    }

    pub(super) fn uncounted_packets(&self) -> u64 {
        self.usage.uncounted
    }

    pub(super) fn status(&self) -> FastPathStatus {
        let CacheUsage { hits, misses, bytes, entries, capacity, .. } = self.usage;
        FastPathStatus {
            active: self.is_active(),
            reason: self.reason.clone(),
            hits,
            misses,
            bytes,
            entries,
            capacity,
            skipped_links: self.pod_links.keys().filter(|link| !self.is_attached_to(link)).cloned().collect(),
        }
    }
}

impl LimitCheck {
    /// Reads other programs' rules if they have changed. The longer a read takes, the longer the next one is delayed.
    fn update(&mut self, kernel: &mut impl NodeKernel, now: Instant) {
        if !kernel.has_unread_limits() || now < self.next_read {
            return;
        }
        let start = Instant::now();
        let found = kernel.foreign_limit();
        let mut pause = (start.elapsed() * RULES_SHARE).min(CHECK_INTERVAL);
        if found.is_err() {
            pause = pause.max(FIRST_RETRY);
        }
        self.next_read = now + pause;
        self.obstacle = match found {
            Ok(limit) => limit.map(|limit| limit.to_string()),
            Err(error) => Some(format!("cannot check other programs' rules: {}", error_chain(&error))),
        };
    }
}

impl Monitored for FastPathSync {
    fn metrics(&self, _: &Context<'_>, out: &mut Samples) {
        let FastPathStatus { active, hits, misses, bytes, entries, capacity, .. } = self.status();
        out.gauge("fast_path_active", "1 if the flow cache forwards packets", &[], active);
        out.counter("fast_path_hits", "Packets that the flow cache forwarded", &[], hits);
        out.counter(
            "fast_path_misses",
            "TCP and UDP packets of pods that the kernel forwarded instead",
            &[],
            misses,
        );
        out.counter("fast_path_bytes", "IP bytes that the flow cache forwarded", &[], bytes);
        out.gauge("fast_path_entries", "Entries of the flow cache that are in use", &[], entries);
        out.gauge("fast_path_capacity", "Maximum number of entries of the flow cache", &[], capacity);
    }
}
