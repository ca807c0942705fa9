//! The thread that regularly reads the flow log for its history, its metrics and its file of records.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tartan_api::flows::{FlowQuery, FlowReport};

use super::flows::{DENIAL_DELAY, FlowQueries};
use crate::flows::{Archive, SAVE_INTERVAL};
use crate::state::unix_micros;

/// How often a task runs. On a busy node it runs less often, so that it takes a bounded share of a core.
#[derive(Clone, Copy)]
struct Pace {
    min_interval: Duration,
    /// The interval, as a multiple of the time that the task took.
    factor: u32,
}

const HISTORY: Pace = Pace { min_interval: Duration::from_secs(30), factor: 1000 };
const METRICS: Pace = Pace { min_interval: Duration::from_secs(10), factor: 50 };
const RECORDS: Pace = Pace { min_interval: Duration::from_secs(2), factor: 5 };

/// The thread ends when this is dropped.
pub(crate) struct FlowKeeper {
    _stop: Sender<Infallible>,
}

impl FlowKeeper {
    pub(super) fn start(queries: Arc<FlowQueries>, archive: Arc<Archive>) -> Result<FlowKeeper> {
        let (stop, stopped) = channel();
        let thread = thread::Builder::new().name("flow-keeper".into());
        thread
            .spawn(move || run(&queries, &archive, &stopped))
            .context("cannot start the flow log's thread")?;
        Ok(FlowKeeper { _stop: stop })
    }
}

fn run(queries: &FlowQueries, archive: &Archive, stopped: &Receiver<Infallible>) {
    // Returns the time of the next run. A query fails while the flow log is inactive.
    let read = |query: FlowQuery, pace: Pace, handle: &dyn Fn(&FlowReport)| {
        let start = Instant::now();
        // A slow disk must not hold up the queries of users, so the report is handled afterward.
        if queries.answer(query, |report| report).map(|report| handle(&report)).is_ok() {
            tartan_kernel::trim_heap();
        }
        let interval = start.elapsed().saturating_sub(DENIAL_DELAY).saturating_mul(pace.factor);
        Instant::now() + interval.clamp(pace.min_interval, SAVE_INTERVAL)
    };
    let records_query = || archive.records_query(unix_micros() / 1000);
    let sums_pace = if archive.has_counters() { METRICS } else { HISTORY };
    let mut next_sums = Instant::now() + sums_pace.min_interval;
    let mut next_records = records_query().map(|_| Instant::now() + RECORDS.min_interval);
    loop {
        let next = next_records.map_or(next_sums, |time| time.min(next_sums));
        if stopped.recv_timeout(next.saturating_duration_since(Instant::now()))
            != Err(RecvTimeoutError::Timeout)
        {
            return;
        }
        if next == next_sums {
            next_sums = read(Archive::sums_query(), sums_pace, &|report| {
                archive.save_sums(report, false);
                archive.count(report, || queries.world());
            });
        } else if let Some(query) = records_query() {
            next_records = Some(read(query, RECORDS, &|report| archive.export(report, || queries.world())));
        } else {
            next_records = Some(Instant::now() + RECORDS.min_interval);
        }
    }
}
