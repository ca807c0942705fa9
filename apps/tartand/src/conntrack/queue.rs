//! Runs sweeps (passes over the conntrack table that delete stale entries) in a thread, one at a time. Work that
//! arrives meanwhile is collected for the next sweep.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::eventfd::{EfdFlags, EventFd};
use tartan_dataplane::SysctlKey;
use tartan_kernel::Sweep;
use tartan_model::NodeId;

use crate::kernel::NodeKernel;
use crate::poll::PollSet;
use crate::reply::error_chain;

/// Conntrack scans that no pod waits for use at most 1/`TIME_SHARE` of a CPU core, but wait at most [`MAX_PAUSE`].
const TIME_SHARE: u32 = 20;
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// A pass over the conntrack table that deletes stale entries (a sweep), and the facts to record once it succeeds.
#[derive(Debug, Default)]
pub(super) struct Job {
    pub(super) sweep: Sweep,
    /// The addresses that have no conntrack entries after the sweep.
    pub(super) emptied: BTreeSet<IpAddr>,
    /// For each other node, the creation time of its newest pod that the sweep covers.
    pub(super) arrivals: BTreeMap<NodeId, u64>,
}

impl Job {
    /// Adds the work of an earlier job that has failed.
    pub(super) fn repeat(&mut self, earlier: Job) {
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
    pub(super) next: Job,
    next_start: Instant,
    running: Option<(Job, Instant, Receiver<Outcome>)>,
    finished: Arc<EventFd>,
}

impl SweepQueue {
    pub(super) fn new(now: Instant) -> anyhow::Result<SweepQueue> {
        let finished = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK);
        let finished = Arc::new(finished.context("cannot create an eventfd")?);
        Ok(SweepQueue { next: Job::default(), next_start: now, running: None, finished })
    }

    pub(super) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        polls.tick_on(self.finished.as_fd());
        polls.tick_at(self.is_ready().then_some(self.next_start));
    }

    /// Makes the next job wait until `time`, unless it already has work or becomes urgent.
    pub(super) fn postpone_new_job(&mut self, time: Instant) {
        if self.next.sweep == Sweep::default() {
            self.next_start = self.next_start.max(time);
        }
    }

    pub(super) fn jobs(&self) -> impl Iterator<Item = &Job> {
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
    ) -> Option<(Job, Outcome)> {
        if let Some((_, started, receiver)) = &self.running {
            // The thread signals the eventfd after sending its result. Until then, this read fails.
            self.finished.read().ok()?;
            let outcome = receiver.try_recv().unwrap_or_else(|error| Err(error.to_string()));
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
        let (sweep, finished, (sender, receiver)) = (job.sweep.clone(), self.finished.clone(), channel());
        let run = move || {
            // The send and the write fail only if the agent is stopping.
            sender.send(sweep.run().map_err(|error| error_chain(&error))).ok();
            finished.write(1).ok();
        };
        if let Err(error) = thread::Builder::new().name("conntrack".into()).spawn(run) {
            self.next_start = now + MAX_PAUSE;
            return Some((job, Err(error.to_string())));
        }
        self.running = Some((job, now, receiver));
        None
    }
}
