//! Answers flow log queries. The API socket's thread reads conntrack and builds the answer, so that the event loop is
//! not blocked.

use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tartan_api::flows::{Coverage, FlowQuery, FlowReport, Outcome, Timeline};
use tartan_api::rpc::Failure;
use tartan_decide::{World, query};
use tartan_flows::{Lost, Snapshot};
use tartan_model::Attachment;
use tartan_objects::network::Network;

use crate::event::Inbox;
use crate::kernel::Needs;
use crate::query::View;
use crate::state::{time_of_millis, unix_micros};

/// Maximum number of failing sums for which a report looks for a cause.
const MAX_DIAGNOSED: usize = 256;
/// Time limit for each of two steps of a query: waiting for unread conntrack events, and describing the connections
/// whose start event was missed.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);
/// Time limit for copying the cluster's state.
const COPY_TIMEOUT: Duration = Duration::from_secs(2);
/// The kernel collects logged packets for 50 ms before it reports them.
pub(super) const DENIAL_DELAY: Duration = Duration::from_millis(70);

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
        encode: impl FnOnce(FlowReport) -> T,
    ) -> Result<T, Failure> {
        let _turn = self.turn.lock();
        let start = Instant::now();
        // Read the counters of denied packets first, and the logged packets last. Otherwise the latest packets would be
        // counted but not yet logged, and be reported as lost.
        let (source, denied) = self.ask(Needs::DENIALS, |view| {
            Ok((view.flows.recorder()?.source(), view.kernel.denied_by_policies().to_vec()))
        })?;
        let (tracked, skipped) = source.read(&query)?;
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
        let mut report = snapshot.report();
        self.add_causes(&mut report)?;
        let Coverage { lost_events, lost_denials, gaps, .. } = context.coverage;
        let coverage = Coverage {
            lost_events,
            lost_denials,
            gaps: [gaps, report.coverage.gaps].concat(),
            skipped: report.coverage.skipped + skipped,
            ..report.coverage
        };
        let FlowReport { nodes, pools, logged, published, trusted_resolvers, has_staged_policies, .. } =
            context;
        let changes = context.timeline.unwrap_or_default().changes;
        Ok(encode(FlowReport {
            timeline: report.timeline.map(|timeline| Timeline { changes, ..timeline }),
            nodes,
            pools,
            logged,
            published,
            trusted_resolvers,
            has_staged_policies,
            coverage,
            ..report
        }))
    }

    /// Returns a copy of the cluster's state, or `None` if the event loop does not answer.
    pub(super) fn world(&self) -> Option<Box<World>> {
        self.inbox.ask(Needs::NOTHING, COPY_TIMEOUT, |view| Box::new(view.state.world().clone())).ok()
    }

    /// Explains the latest unanswered connections whose server is on a node that does not answer probes.
    fn add_causes(&self, report: &mut FlowReport) -> Result<(), Failure> {
        let mut sums: Vec<_> =
            report.sums.iter_mut().filter(|sum| sum.outcome == Some(Outcome::Unanswered)).collect();
        sums.sort_by_key(|sum| std::cmp::Reverse(sum.last_start));
        let servers: Vec<_> = sums.iter().take(MAX_DIAGNOSED).map(|sum| sum.latest.server.ip()).collect();
        if servers.is_empty() {
            return Ok(());
        }
        let causes: Vec<Option<String>> = self.ask(Needs::NOTHING, move |view| {
            let world = view.state.world();
            let cause = |server| {
                let (node, name) = query::node_and_name_at(world, server)?;
                view.prober
                    .is_silent(&node)
                    .then(|| format!("node {} cannot reach node {name}", world.local.name()))
            };
            Ok(servers.into_iter().map(cause).collect())
        })?;
        sums.into_iter().zip(causes).for_each(|(sum, cause)| sum.cause = cause);
        Ok(())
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

/// Returns the parts of a report that do not come from the log: nodes, pools, and gaps in coverage.
fn context(view: &View<'_>, lost: Lost, since_ms: u64) -> FlowReport {
    let world = view.state.world();
    let (mut gaps, mut logged) = (Vec::new(), Vec::new());
    for network in world.networks.iter() {
        let name = &network.name;
        if !network.flow_log {
            gaps.push(format!("network {name} is not logged, because it has `flowLog: false`"));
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
        trusted_resolvers: query::trusted_resolvers(world),
        timeline: Some(Timeline {
            changes: view.state.policy_history.since(since_ms),
            ..Timeline::default()
        }),
        published: query::published_ports(world),
        has_staged_policies: query::has_staged_policies(world),
        coverage: Coverage {
            lost_events: lost.events,
            lost_denials: lost.denials,
            gaps,
            ..Coverage::default()
        },
        ..FlowReport::default()
    }
}
