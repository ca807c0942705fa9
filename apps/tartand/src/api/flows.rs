//! Answers flow log queries. The API socket's thread reads conntrack and builds the answer, so that the event loop is
//! not blocked.

use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tartan_api::flows::{Coverage, FlowQuery, FlowReport};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_dataplane::TrackedConnection;
use tartan_flows::{Lost, Snapshot};
use tartan_model::Attachment;
use tartan_objects::network::Network;

use crate::event::Inbox;
use crate::flows::Source;
use crate::kernel::Needs;
use crate::query::View;
use crate::reply::{error_chain, failure};
use crate::state::{time_of_millis, unix_micros};

/// Maximum number of open conntrack entries that a query examines. The same limit applies to closed entries.
const MAX_TRACKED: usize = 32_768;
/// Time limit for each of two steps of a query: waiting for unread conntrack events, and describing the connections
/// whose start event was missed.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);
/// The kernel collects logged packets for 50 ms before it reports them.
const DENIAL_DELAY: Duration = Duration::from_millis(70);

/// Answers flow log queries one at a time, which limits memory use.
pub(super) struct FlowQueries {
    inbox: Inbox,
    timeout: Duration,
    turn: Mutex<()>,
}

impl FlowQueries {
    pub(super) fn new(inbox: Inbox, timeout: Duration) -> FlowQueries {
        FlowQueries { inbox, timeout, turn: Mutex::new(()) }
    }

    /// Builds the report for a query, and passes it to `encode` before the next query may start.
    pub(super) fn answer<T>(
        &self,
        query: FlowQuery,
        encode: impl FnOnce(&FlowReport) -> T,
    ) -> Result<T, Failure> {
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let start = Instant::now();
        // Read the counters of denied packets first, and the logged packets last. Otherwise the latest packets would be
        // counted but not yet logged, and be reported as lost.
        let (source, denied) = self.ask(Needs::DENIALS, |view| {
            Ok((view.flows.recorder()?.source(), view.kernel.denied_by_policies().to_vec()))
        })?;
        let (tracked, skipped) = read_tracked(&source, &query)?;
        thread::sleep(DENIAL_DELAY.saturating_sub(start.elapsed()));
        // Reading the table makes conntrack destroy expired entries. Wait until the resulting events are processed.
        let deadline = Instant::now() + CATCH_UP_TIME;
        let has_backlog = || self.ask(Needs::NOTHING, |view| Ok(view.flows.recorder()?.has_backlog()));
        while has_backlog()? && Instant::now() < deadline {}
        let (mut snapshot, context) = self.ask(Needs::NOTHING, move |view| {
            let recorder = view.flows.recorder()?;
            let lost = recorder.lost(&query, view.kernel.uncounted_packets(), &denied);
            let context = context(view, lost, query.start(unix_micros() / 1000));
            Ok((recorder.snapshot(query, tracked), context))
        })?;
        self.describe_missed(&mut snapshot)?;
        let report = snapshot.report();
        let Coverage { lost_events, lost_denials, gaps, .. } = context.coverage;
        let coverage = Coverage {
            lost_events,
            lost_denials,
            gaps: [gaps, report.coverage.gaps].concat(),
            skipped: report.coverage.skipped + skipped,
            ..report.coverage
        };
        let FlowReport { nodes, pools, logged, .. } = context;
        Ok(encode(&FlowReport { nodes, pools, logged, coverage, ..report }))
    }

    fn describe_missed(&self, snapshot: &mut Snapshot) -> Result<(), Failure> {
        let (mut keys, deadline) = (snapshot.undescribed(), Instant::now() + CATCH_UP_TIME);
        while !keys.is_empty() && Instant::now() < deadline {
            let described;
            (described, keys) = self.ask(Needs::NOTHING, move |view| {
                Ok((view.flows.recorder()?.describe(view.state.world(), &mut keys), keys))
            })?;
            described.into_iter().for_each(|(key, described)| snapshot.add_description(key, described));
        }
        Ok(())
    }

    fn ask<T: Send + 'static>(
        &self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.inbox.ask(needs, self.timeout, answer)?
    }
}

/// Returns the conntrack entries of logged connections in the queried period, and the number of entries that were
/// skipped because of [`MAX_TRACKED`].
fn read_tracked(source: &Source, query: &FlowQuery) -> Result<(Vec<TrackedConnection>, u64), Failure> {
    let (mut tracked, mut open, mut closed, mut skipped) = (Vec::new(), 0, 0, 0);
    let since_ms = query.start(unix_micros() / 1000);
    let is_wanted = |connection: &TrackedConnection| {
        if connection.end_us.is_some_and(|end| end / 1000 < since_ms) || !source.is_logged(connection) {
            return false;
        }
        let count = if connection.end_us.is_some() { &mut closed } else { &mut open };
        *count += 1;
        skipped += u64::from(*count > MAX_TRACKED);
        *count <= MAX_TRACKED
    };
    let read = source.table.read(unix_micros(), is_wanted, |connection| tracked.push(connection));
    read.map_err(|error| failure(FailureCode::Kernel, error_chain(&error)))?;
    Ok((tracked, skipped))
}

/// Returns the parts of a report that do not come from the log: nodes, pools, and gaps in coverage.
fn context(view: &View<'_>, lost: Lost, since_ms: u64) -> FlowReport {
    let world = view.state.world();
    let (mut gaps, mut logged) = (Vec::new(), Vec::new());
    for network in world.networks.iter() {
        let name = &network.name;
        if !network.flow_log {
            gaps.push(format!("network {name} is not logged, because it does not set `flowLog: true`"));
        } else if network.attachment == Attachment::Bridge && !view.kernel.filters_bridged_packets() {
            gaps.push(format!(
                "connections within the bridge of network {name} are missing; run: modprobe br_netfilter"
            ));
        } else {
            logged.extend(network.ranges());
        }
    }
    gaps.extend(view.denials.failure().map(|reason| format!("denied connections are missing: {reason}")));
    for period in view.conntrack.sysctls.gaps().iter().filter(|[_, end]| end / 1000 >= since_ms) {
        let [start, end] = period.map(|time| time_of_millis(time / 1000));
        gaps.push(format!(
            "connections that began on node {} between {start} and {end} may be missing, because another program changed \
             the sysctls nf_conntrack_events, nf_conntrack_acct or nf_conntrack_timestamp",
            world.local.name()
        ));
    }
    FlowReport {
        nodes: world.peers.iter().map(|node| node.name.to_string()).collect(),
        pools: world.networks.iter().flat_map(Network::ranges).collect(),
        logged,
        coverage: Coverage {
            lost_events: lost.events,
            lost_denials: lost.denials,
            gaps,
            ..Coverage::default()
        },
        ..FlowReport::default()
    }
}
