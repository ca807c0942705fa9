//! Runs sweeps (passes over the conntrack table that delete stale entries) in a thread, one at a time. Work that
//! arrives meanwhile is collected for the next sweep.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use anyhow::Context;
use tartan_dataplane::SysctlKey;
use tartan_kernel::Sweep;
use tartan_model::NodeId;
use tartan_threads::Job;

use crate::kernel::NodeKernel;
use crate::poll::PollSet;
use crate::reply::error_chain;

/// Conntrack scans that no pod waits for use at most 1/`TIME_SHARE` of a CPU core, but wait at most [`MAX_PAUSE`].
const TIME_SHARE: u32 = 20;
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// A pass over the conntrack table that deletes stale entries (a sweep), and the facts to record once it succeeds.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) sweep: Sweep,
    /// The addresses that have no conntrack entries after the sweep.
    pub(super) emptied: BTreeSet<IpAddr>,
    /// For each other node, the creation time of its newest pod that the sweep covers.
    pub(super) arrivals: BTreeMap<NodeId, u64>,
}

impl Batch {
    /// Adds the work of an earlier job that has failed.
    pub(super) fn repeat(&mut self, earlier: Batch) {
        let later = std::mem::replace(self, earlier);
        self.sweep.stale.extend(later.sweep.stale);
        self.sweep.surveyed.extend(later.sweep.surveyed);
        self.emptied.extend(later.emptied);
        self.arrivals.extend(later.arrivals);
    }
}

/// The addresses in the scanned address blocks that still have conntrack entries, or the reason why the sweep failed.
pub(super) type Outcome = Result<BTreeSet<IpAddr>, String>;

pub(super) struct SweepQueue {
    pub(super) next: Batch,
    next_start: Instant,
    /// The work of the running job, and the time of its start.
    running: Option<(Batch, Instant)>,
    job: Job<Outcome>,
}

impl SweepQueue {
    pub(super) fn new(now: Instant) -> anyhow::Result<SweepQueue> {
        let job = Job::new().context("cannot create an eventfd")?;
        Ok(SweepQueue { next: Batch::default(), next_start: now, running: None, job })
    }

    pub(super) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        polls.tick_on(self.job.as_fd());
        polls.tick_at(self.is_ready().then_some(self.next_start));
    }

    /// Makes the next job wait until `time`, unless it already has work or becomes urgent.
    pub(super) fn postpone_new_job(&mut self, time: Instant) {
        if self.next.sweep == Sweep::default() {
            self.next_start = self.next_start.max(time);
        }
    }

    pub(super) fn jobs(&self) -> impl Iterator<Item = &Batch> {
        self.running.iter().map(|(job, ..)| job).chain([&self.next])
    }

    /// Records that an address may get new entries, so that no pending job reports it as empty.
    pub(super) fn note_in_use(&mut self, address: IpAddr) {
        for job in self.running.iter_mut().map(|(job, ..)| job).chain([&mut self.next]) {
            job.emptied.remove(&address);
        }
    }

    fn is_ready(&self) -> bool {
        self.running.is_none() && self.next.sweep != Sweep::default()
    }

    /// Returns a job that has finished, or starts the next one if it is due or urgent.
    pub(super) fn poll(
        &mut self,
        kernel: &impl NodeKernel,
        is_urgent: bool,
        now: Instant,
    ) -> Option<(Batch, Outcome)> {
        if let Some((_, started)) = &self.running {
            let outcome = self.job.take()?;
            let pause = now.saturating_duration_since(*started) * TIME_SHARE;
            self.next_start = now + if outcome.is_ok() { pause.min(MAX_PAUSE) } else { MAX_PAUSE };
            return self.running.take().map(|(job, ..)| (job, outcome));
        }
        if !self.is_ready() || !is_urgent && now < self.next_start {
            return None;
        }
        let job = std::mem::take(&mut self.next);
        // Skip the sweep if the table is empty. The sysctl is missing while `nf_conntrack` is not loaded.
        if kernel.sysctl_value(&SysctlKey::ConntrackCount).is_none_or(|count| count == 0) {
            return Some((job, Ok(BTreeSet::new())));
        }
        let sweep = job.sweep.clone();
        if let Err(error) =
            self.job.start("conntrack", move || sweep.run().map_err(|error| error_chain(&error)))
        {
            self.next_start = now + MAX_PAUSE;
            return Some((job, Err(error.to_string())));
        }
        self.running = Some((job, now));
        None
    }
}
