//! Answers queries of the flow log. The socket's thread reads conntrack and builds the answer, so that the event loop stays free.

use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tartan_api::flows::{Coverage, FlowQuery, FlowReport};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_dataplane::TrackedConnection;
use tartan_flows::Snapshot;
use tartan_model::Attachment;
use tartan_objects::network::Network;

use crate::event::Inbox;
use crate::flows::Source;
use crate::kernel::Needs;
use crate::query::View;
use crate::reply::{error_chain, failure};
use crate::state::unix_micros;

/// Maximum number of open connections that a query examines, and of closed ones that conntrack still has.
const MAX_TRACKED: usize = 32_768;
/// Maximum time that a query spends on each of its two kinds of catching up.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);
/// The kernel collects logged packets for 50 ms before it reports them.
const DENIAL_DELAY: Duration = Duration::from_millis(70);

/// Answers one query at a time, which bounds the memory.
pub(super) struct FlowQueries {
    inbox: Inbox,
    timeout: Duration,
    turn: Mutex<()>,
}

impl FlowQueries {
    pub(super) fn new(inbox: Inbox, timeout: Duration) -> FlowQueries {
        FlowQueries { inbox, timeout, turn: Mutex::new(()) }
    }

    /// Passes the answer to `encode` before the next query starts.
    pub(super) fn answer<T>(
        &self,
        query: FlowQuery,
        encode: impl FnOnce(&FlowReport) -> T,
    ) -> Result<T, Failure> {
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let start = Instant::now();
        // Denials are counted first, and their packets are read last. Otherwise the latest ones would seem lost.
        let (source, denied) = self.ask(Needs::DENIALS, |view| {
            Ok((view.flows.recorder()?.source(), view.kernel.denied_by_policies().to_vec()))
        })?;
        let (tracked, skipped) = read_tracked(&source)?;
        thread::sleep(DENIAL_DELAY.saturating_sub(start.elapsed()));
        // Reading the table makes conntrack destroy the entries that have expired.
        let deadline = Instant::now() + CATCH_UP_TIME;
        let has_backlog = || self.ask(Needs::NOTHING, |view| Ok(view.flows.recorder()?.has_backlog()));
        while has_backlog()? && Instant::now() < deadline {}
        let (mut snapshot, context) = self.ask(Needs::NOTHING, move |view| {
            let recorder = view.flows.recorder()?;
            Ok((
                recorder.snapshot(query, tracked),
                context(view, recorder.lost_events(), recorder.lost_denials(&denied)),
            ))
        })?;
        self.describe_missed(&mut snapshot)?;
        let report = snapshot.report();
        let Coverage { lost_events, lost_denials, gaps, .. } = context.coverage;
        let coverage = Coverage {
            lost_events,
            lost_denials,
            gaps,
            skipped: report.coverage.skipped + skipped,
            ..report.coverage
        };
        Ok(encode(&FlowReport { nodes: context.nodes, pools: context.pools, coverage, ..report }))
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

/// Returns the logged connections in conntrack's table, and the number of those that exceed the limits.
fn read_tracked(source: &Source) -> Result<(Vec<TrackedConnection>, u64), Failure> {
    let (mut tracked, mut open, mut closed, mut skipped) = (Vec::new(), 0, 0, 0);
    let is_wanted = |connection: &TrackedConnection| {
        if !source.is_logged(connection) {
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

/// Returns the parts of an answer that do not come from the log itself.
fn context(view: &View<'_>, lost_events: u64, lost_denials: u64) -> FlowReport {
    let world = view.state.world();
    let mut gaps = Vec::new();
    for network in world.networks.iter() {
        let name = &network.name;
        if !network.flow_log {
            gaps.push(format!("network {name} is not logged, because it does not set `flowLog: true`"));
        } else if network.attachment == Attachment::Bridge && !view.kernel.filters_bridged_packets() {
            gaps.push(format!(
                "connections within the bridge of network {name} are missing; run: modprobe br_netfilter"
            ));
        }
    }
    gaps.extend(view.denials.failure().map(|reason| format!("denied connections are missing: {reason}")));
    let uncounted = view.kernel.uncounted_packets();
    FlowReport {
        nodes: world.peers.iter().map(|node| node.name.to_string()).collect(),
        pools: world.networks.iter().flat_map(Network::ranges).collect(),
        coverage: Coverage {
            lost_events: lost_events + uncounted,
            lost_denials,
            gaps,
            ..Coverage::default()
        },
        ..FlowReport::default()
    }
}
