//! The flow log: records this node's connections while a network sets `flowLog: true`.

mod archive;
mod counters;
mod export;
mod history;
mod recorder;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_api::flows::FlowLogStatus;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_dataplane::Denial;
use tartan_decide::World;
use tartan_decide::query::{self, NoFlowLog};
use tracing::{info, warn};

pub(crate) use archive::Archive;
pub(crate) use history::SAVE_INTERVAL;
pub(crate) use recorder::Recorder;

use crate::kernel::NodeKernel;
use crate::monitor::{Conditions, Context, Monitored, Samples};
use crate::poll::{PollSet, Wakeup};
use crate::proxies::Proxies;
use crate::reply::{error_chain, failure};
use crate::state::unix_micros;

/// Delay before a failed start of the recorder is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Interval at which the requests of proxies are recorded.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);

enum State {
    /// The initial sync is not complete.
    Starting,
    Disabled(NoFlowLog),
    Failed {
        reason: String,
        retry_at: Instant,
    },
    Active(Box<Recorder>),
}

/// Starts and stops the [`Recorder`].
pub(crate) struct FlowLog {
    state: State,
    /// The time at which the requests of proxies are next recorded, if there are any proxies.
    requests_at: Option<Instant>,
    /// `None` in a simulated agent.
    pub(crate) archive: Option<Arc<Archive>>,
}

impl FlowLog {
    pub(crate) fn new() -> FlowLog {
        FlowLog { state: State::Starting, requests_at: None, archive: None }
    }

    /// Saves the history and exports the last records. Call this before the recorder stops.
    pub(crate) fn save(&mut self, world: &World) {
        let (State::Active(recorder), Some(archive)) = (&mut self.state, &self.archive) else { return };
        let mut report = |query| {
            let warn =
                |failure: &Failure| warn!("the flow log's latest connections are not saved: {failure}");
            recorder.last_report(world, query).inspect_err(warn).ok()
        };
        report(Archive::sums_query()).iter().for_each(|report| archive.save_sums(report, true));
        if let Some(report) = archive.records_query(unix_micros() / 1000).and_then(report) {
            // A connection is exported when it is seen for the second time.
            (0..2).for_each(|_| archive.export(&report, || None));
        }
    }

    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        match &self.state {
            State::Active(recorder) => {
                recorder.register(polls);
                polls.tick_at(self.requests_at);
            }
            State::Failed { retry_at, .. } => polls.tick_at([*retry_at]),
            State::Starting | State::Disabled(_) => {}
        }
    }

    pub(crate) fn has_work(&self, wakeup: &Wakeup) -> bool {
        matches!(&self.state, State::Active(recorder) if recorder.has_work(wakeup))
    }

    /// Reads the pending conntrack events. Call this before applying cluster updates, so that connections are described
    /// with the pods and policies that existed when they began.
    pub(crate) fn poll(&mut self, world: &World, now: Instant) {
        if let State::Active(recorder) = &mut self.state {
            recorder.poll(world, now);
        }
    }

    /// Makes new connections get new descriptions, because an address has another name.
    pub(crate) fn invalidate(&mut self) {
        if let State::Active(recorder) = &mut self.state {
            recorder.invalidate();
        }
    }

    pub(crate) fn record_denials(&mut self, world: &World, denials: &[Denial]) {
        if let State::Active(recorder) = &mut self.state {
            denials.iter().for_each(|denial| recorder.record_denial(world, denial));
        }
    }

    /// Records the requests that proxies have asked about, if that is due.
    pub(crate) fn record_requests(&mut self, world: &World, proxies: &Proxies, now: Instant) {
        let State::Active(recorder) = &mut self.state else { return };
        if self.requests_at.is_none_or(|due| now >= due) {
            recorder.record_requests(world, proxies.take_asked());
            self.requests_at = (proxies.answered() > 0).then(|| now + REQUEST_INTERVAL);
        }
    }

    /// Starts, updates or stops the recorder to match the networks' settings. Call this after every cluster update.
    pub(crate) fn settle(&mut self, kernel: &mut impl NodeKernel, world: &World, now: Instant) {
        if !world.local.in_sync() {
            return;
        }
        match (query::logged_ranges(world), &mut self.state) {
            (Ok(ranges), State::Active(recorder)) => recorder.follow(kernel, ranges),
            (Ok(_), State::Failed { retry_at, .. }) if now < *retry_at => {}
            (Ok(ranges), previous) => {
                let has_failed = matches!(previous, State::Failed { .. });
                self.state =
                    match Recorder::start(kernel, world, ranges, || self.archive.as_ref()?.load(), now) {
                        Ok(recorder) => {
                            info!("the flow log is active");
                            State::Active(Box::new(recorder))
                        }
                        Err(error) => {
                            let reason = error_chain(&error);
                            if !has_failed {
                                warn!("the flow log is inactive: {reason}");
                            }
                            State::Failed { reason, retry_at: now + RETRY_INTERVAL }
                        }
                    };
            }
            (Err(reason), _) => {
                self.save(world);
                self.state = State::Disabled(reason);
            }
        }
    }

    /// Returns the recorder, or an error that explains why the flow log is inactive.
    pub(crate) fn recorder(&self) -> Result<&Recorder, Failure> {
        let (code, reason) = match &self.state {
            State::Active(recorder) => return Ok(recorder),
            State::Starting => (FailureCode::TryAgain, "the initial sync is not complete".into()),
            State::Disabled(reason) => (FailureCode::NotFound, reason.to_string()),
            State::Failed { reason, .. } => (FailureCode::Kernel, reason.clone()),
        };
        Err(failure(code, format!("the flow log is inactive: {reason}")))
    }

    pub(crate) fn status(&self) -> FlowLogStatus {
        let inactive = |enabled, reason: String| FlowLogStatus {
            enabled,
            reason: Some(reason),
            ..FlowLogStatus::default()
        };
        match &self.state {
            State::Active(recorder) => FlowLogStatus {
                enabled: true,
                active: true,
                reason: None,
                lost_events: recorder.lost_events(),
            },
            State::Starting => inactive(false, "the initial sync is not complete".into()),
            State::Disabled(reason) => inactive(*reason != NoFlowLog::Off, reason.to_string()),
            State::Failed { reason, .. } => inactive(true, reason.clone()),
        }
    }
}

impl Monitored for FlowLog {
    fn conditions(&self, _: &Context<'_>, out: &mut Conditions) {
        self.archive.iter().filter(|_| self.recorder().is_ok()).for_each(|archive| archive.conditions(out));
    }

    fn metrics(&self, _: &Context<'_>, out: &mut Samples) {
        let FlowLogStatus { active, lost_events, .. } = self.status();
        out.gauge("flow_log_active", "1 if the node records connections", &[], active);
        out.counter("flow_log_lost_events", "Conntrack events that were not read in time", &[], lost_events);
        self.archive.iter().for_each(|archive| archive.metrics(out));
    }
}
