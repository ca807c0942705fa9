//! Makes clients with session affinity forget the endpoints that no longer get connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tartan_dataplane::services::Balancer;
use tartan_kernel::Kernel;
use tartan_model::ObjectName;
use tracing::warn;

/// A connection that was translated just before an endpoint's removal records it just after, so a second pass follows.
const SECOND_PASS_DELAY: Duration = Duration::from_secs(1);
/// Passes over the clients use at most 1/`TIME_SHARE` of the event loop's time.
const TIME_SHARE: u32 = 10;

#[derive(Default)]
pub(super) struct Affinities {
    /// The affinity IDs of each Service, each with the endpoints that clients may return to.
    valid: BTreeMap<ObjectName, BTreeSet<(u32, SocketAddr)>>,
    is_stale: bool,
    second_pass_at: Option<Instant>,
    paused_until: Option<Instant>,
}

impl Affinities {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.paused_until.or(self.second_pass_at)
    }

    pub(super) fn note(&mut self, name: &ObjectName, balancers: &[Balancer], now: Instant) {
        let mut valid = BTreeSet::new();
        for (balancer, affinity) in balancers.iter().filter_map(|it| Some((it, it.affinity?))) {
            valid.extend(balancer.endpoints.iter().map(|endpoint| (affinity.id, *endpoint)));
            valid.extend(
                balancer.for_outside.iter().flatten().map(|endpoint| (affinity.outside_id, *endpoint)),
            );
        }
        let is_sticky = balancers.iter().any(|balancer| balancer.affinity.is_some());
        // A Service that is new to this agent may have clients from before it started.
        if self.valid.remove(name).map_or(is_sticky, |old| !old.is_subset(&valid)) {
            (self.is_stale, self.second_pass_at) = (true, Some(now + SECOND_PASS_DELAY));
        }
        self.valid.extend(is_sticky.then(|| (name.clone(), valid)));
    }

    pub(super) fn settle(&mut self, kernel: &mut Kernel, has_table: bool, now: Instant) {
        if now < self.paused_until.unwrap_or(now) {
            return;
        }
        self.paused_until = None;
        let is_due =
            self.second_pass_at.take_if(|at| now >= *at).is_some() | std::mem::take(&mut self.is_stale);
        if !is_due || !has_table {
            return;
        }
        let start = Instant::now();
        if let Err(error) = kernel.retain_affinities(&self.valid.values().flatten().copied().collect()) {
            warn!("cannot remove the session affinities of former endpoints: {error}");
            self.second_pass_at = Some(now + SECOND_PASS_DELAY);
        }
        self.paused_until = Some(now + start.elapsed() * TIME_SHARE);
    }
}
