//! Activates the fast path (the BPF flow cache) if a network enables it and nothing on the node prevents it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tartan_api::verb::FastPathStatus;
use tartan_dataplane::FastPathSetup;
use tartan_decide::{World, query};
use tartan_kernel::{CacheUsage, FastPathError, Obstacles};
use tartan_model::IfName;
use tracing::{info, warn};

use crate::kernel::NodeKernel;
use crate::monitor::{Context, Monitored, Samples};
use crate::reply::error_chain;

/// Maximum interval between checks of the conntrack settings.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks for other programs' filters whose changes the kernel does not report.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Reading other programs' changed rules takes at most 1/`RULES_SHARE` of the agent's time.
const RULES_SHARE: u32 = 20;
/// Delay before a failed activation is retried. It doubles with each failure, up to [`LAST_RETRY`].
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(600);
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
    inspection: Inspection,
    failure: Option<Failure>,
}

struct Failure {
    message: String,
    at: Instant,
    pause: Duration,
}

/// The result of the last search for other programs' rules and hooks that the cache would bypass.
struct Inspection {
    obstacles: Obstacles,
    /// The earliest time at which changed rules are read.
    next_read: Instant,
    next_poll: Instant,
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
            inspection: Inspection {
                obstacles: Obstacles::default(),
                next_read: now,
                next_poll: now,
                is_needed: false,
            },
            failure: None,
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due.into_iter().chain(self.inspection.is_needed.then_some(self.inspection.next_poll)).min()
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
            (self.is_stale, self.inspection.next_read, self.inspection.next_poll) = (true, now, now);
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
        let has_new_rules = self.inspection.is_needed && self.inspection.update(kernel, now);
        if !self.is_stale && !is_due && !has_new_rules && !kernel.is_fast_path_stale() {
            return;
        }
        (self.is_stale, self.is_loading, self.checked_at, self.due) = (false, false, now, None);
        let setup = world.ok_or_else(|| "the node has left the cluster".to_owned());
        let setup = setup.and_then(|world| query::fast_path(world).map_err(|reason| reason.to_string()));
        self.inspection.is_needed = setup.is_ok();
        kernel.expect_fast_path(setup.is_ok());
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
        self.inspection.update(kernel, now);
        if let Some(obstacle) = &self.inspection.obstacles.for_pods {
            return Err(format!("{obstacle}, which cached packets would bypass"));
        }
        if kernel.has_uninspected_rules() {
            // The cache is paused until they are read.
            return self.reason.clone().map_or(Ok(()), Err);
        }
        let has_tunnel_filter = self.inspection.obstacles.for_tunnels.is_some();
        setup.encapsulates &= self.may_encapsulate && !has_tunnel_filter;
        setup.decapsulates &= !has_tunnel_filter;
        if self.failure.as_ref().is_none_or(|failure| now >= failure.at + failure.pause) {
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

impl Inspection {
    /// Looks for obstacles if that is due. Returns true if the cache must then be updated or resumed.
    fn update(&mut self, kernel: &mut impl NodeKernel, now: Instant) -> bool {
        let is_outdated = kernel.has_uninspected_rules();
        if now < self.next_poll && (!is_outdated || now < self.next_read) {
            self.next_poll = if is_outdated { self.next_read } else { self.next_poll };
            return false;
        }
        let start = Instant::now();
        let found = kernel.cache_obstacles();
        let mut pause = start.elapsed() * RULES_SHARE;
        let obstacles = found.unwrap_or_else(|error| {
            pause = pause.max(FIRST_RETRY);
            let cause = format!("other programs may have unknown rules ({})", error_chain(&error));
            Obstacles { for_pods: Some(cause), for_tunnels: None }
        });
        self.next_read = now + pause.min(CHECK_INTERVAL);
        self.next_poll = self.next_read.max(now + POLL_INTERVAL);
        if let Some(obstacle) = obstacles.for_tunnels.as_ref().filter(|_| obstacles != self.obstacles) {
            info!("the fast path leaves VXLAN headers to the kernel: {obstacle}");
        }
        std::mem::replace(&mut self.obstacles, obstacles) != self.obstacles || is_outdated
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
