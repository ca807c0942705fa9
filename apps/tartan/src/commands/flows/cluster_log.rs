//! Merges the flow logs of several nodes, and reports which data is missing from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;
use tartan_api::flows::{Coverage, FlowQuery, FlowReport};
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_flows::rows::time;
use tartan_flows::{Collected, Edge, Flow, MAX_CLOCK_DIFFERENCE_MS, merge_records, merge_sums};
use tartan_model::{Cidr, Names};

use crate::args::ObservedArgs;
use crate::client::agent::Agent;
use crate::client::fleet::Fleet;
use crate::client::target::Shared;
use crate::input::records;
use crate::output::say;

/// How long a node may take to answer a command.
pub(super) const NODE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of node names in one message.
const MAX_LISTED_NODES: usize = 8;
/// Minimum observation period without a warning (one day). Most applications have jobs that run even less often.
const SHORT_PERIOD_MS: u64 = 86_400_000;
/// Maximum age of the latest record from `--flows` files (one hour) for those records to replace a node whose log was not read.
const MAX_COLLECTED_AGE_MS: u64 = 3_600_000;

/// The flow reports that the nodes returned for one query.
pub(crate) struct ClusterLog {
    query: FlowQuery,
    reports: Vec<FlowReport>,
    /// The traffic sums of the records in the files given with `--flows`.
    collected: Option<FlowReport>,
    /// True if the user has limited the number of records.
    pub(crate) is_limited: bool,
    /// One of the agents that answered, used for follow-up requests.
    agent: Arc<Agent>,
    missing: BTreeMap<String, String>,
    /// The time that the query took.
    duration_ms: u64,
}

/// The period and nodes that a flow query covers, and the gaps in its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct LogCoverage {
    /// The time since which all responding nodes have a record of every connection.
    pub(crate) since: String,
    pub(crate) until: String,
    pub(crate) nodes: Vec<String>,
    pub(crate) lost_events: u64,
    pub(crate) warnings: Vec<String>,
    /// The reason for each node that did not answer.
    pub(crate) missing: BTreeMap<String, String>,
}

impl ClusterLog {
    /// Queries the flow logs of all nodes.
    ///
    /// # Errors
    /// Fails if no node answers.
    pub(crate) fn read(fleet: &Fleet, query: &FlowQuery) -> Result<ClusterLog> {
        let (request, start) = (Request::Flows(query.clone()), Instant::now());
        let mut replies = fleet.ask(move |agent| agent.ask::<FlowReport>(&request))?;
        let missing = replies.missing();
        let Some(agent) = replies.first.clone() else {
            let names = Names::first(MAX_LISTED_NODES, missing.keys()).to_string();
            return Err(match replies.errors.pop_first() {
                Some((_, error)) if names == "localhost" => error,
                Some((first, error)) if missing.len() > 1 => {
                    error.context(format!("cannot read the flow log of {names}; node {first}"))
                }
                Some((first, error)) => error.context(format!("node {first}")),
                None => Failure { code: FailureCode::TryAgain, message: "there are no nodes".into() }.into(),
            });
        };
        let mut reports: Vec<FlowReport> = replies.by_node.into_iter().map(|(_, report)| report).collect();
        // Remove duplicate reports: two host names may refer to the same machine.
        reports.sort_by(|one, other| one.node.cmp(&other.node));
        reports.dedup_by(|one, other| one.node == other.node);
        Ok(ClusterLog {
            query: query.clone(),
            reports,
            collected: None,
            is_limited: false,
            agent,
            missing,
            duration_ms: millis(start.elapsed()),
        })
    }

    /// Reads the traffic sums from all nodes and from the `--flows` files, for commands that analyze observed traffic.
    pub(crate) fn observed(shared: &Shared, args: &ObservedArgs) -> Result<ClusterLog> {
        let query = FlowQuery { period_ms: args.since.map(millis), with_sums: true, ..FlowQuery::default() };
        let mut log = ClusterLog::read(&Fleet::new(shared, NODE_TIMEOUT)?, &query)?;
        if !args.flows.is_empty() {
            let mut collected = Collected::new(query.start(log.now_ms()), log.sums_since());
            args.flows.iter().try_for_each(|path| records::read(path, &mut collected))?;
            log.collected = Some(collected.report(log.now_ms().saturating_sub(MAX_COLLECTED_AGE_MS)));
        }
        Ok(log)
    }

    /// Returns the time from which the sums are complete.
    fn sums_since(&self) -> u64 {
        let live = self.reports.iter().map(|report| report.coverage.sums_since).max().unwrap_or_default();
        self.collected.as_ref().map_or(live, |collected| collected.coverage.sums_since.min(live))
    }

    pub(crate) fn reports(&self) -> &[FlowReport] {
        &self.reports
    }

    pub(crate) fn has_staged_policies(&self) -> bool {
        self.reports.iter().any(|report| report.has_staged_policies)
    }

    /// Returns the protocols and ports that each pod has published on its node, by the pod's first address.
    pub(crate) fn published_ports(&self) -> BTreeMap<IpAddr, Vec<(u8, u16)>> {
        let mut all: BTreeMap<IpAddr, Vec<(u8, u16)>> = BTreeMap::new();
        for (protocol, address) in self.reports.iter().flat_map(|report| &report.published) {
            all.entry(address.ip()).or_default().push((*protocol, address.port()));
        }
        all
    }

    pub(crate) fn trusted_resolvers(&self) -> impl Iterator<Item = IpAddr> {
        self.reports.iter().flat_map(|report| &report.trusted_resolvers).copied()
    }

    pub(crate) fn agent(&self) -> &Agent {
        &self.agent
    }

    pub(crate) fn flows(&self) -> Vec<Flow<'_>> {
        let mut flows = merge_records(&self.reports);
        flows.retain(|flow| flow.matches(&self.query));
        flows
    }

    pub(crate) fn edges(&self) -> Vec<Edge> {
        merge_sums(self.reports.iter().chain(&self.collected))
    }

    pub(crate) fn pools(&self) -> Vec<Cidr> {
        self.reports.first().map(|report| report.pools.clone()).unwrap_or_default()
    }

    /// Returns the time of the latest answer.
    pub(crate) fn now_ms(&self) -> u64 {
        self.reports.iter().map(|report| report.coverage.now).max().unwrap_or_default()
    }

    /// Warns if the sums cover less than a day, or less than `--since` requests.
    pub(crate) fn warn_of_short_period(&self) {
        let (now, since) = (self.now_ms(), self.sums_since());
        let length_ms = now.saturating_sub(since.max(self.query.start(now)));
        let length = humantime::format_duration(Duration::from_secs(length_ms / 1000));
        if self.query.period_ms.is_some() && since > self.query.start(now) {
            say(format_args!("warning: the flow log covers only {length}, which is less than --since"));
        } else if length_ms < SHORT_PERIOD_MS {
            say(format_args!(
                "warning: only {length} of traffic was observed, so rare connections may be missing"
            ));
        }
    }

    /// Returns true if the logs that were read cover all connections of the pod with this node and address.
    pub(crate) fn observes(&self, node: &str, address: IpAddr) -> bool {
        let of_node = self.reports.iter().filter(|report| report.node == node);
        let is_collected = |collected: &FlowReport| collected.nodes.iter().any(|other| other == node);
        of_node.flat_map(|report| &report.logged).any(|range| range.contains(address))
            || !self.has_node(node) && self.collected.as_ref().is_some_and(is_collected)
    }

    fn has_node(&self, node: &str) -> bool {
        self.reports.iter().any(|report| report.node == node)
    }

    /// Returns true if a node had more matching records than the query's limit.
    pub(crate) fn is_truncated(&self) -> bool {
        self.reports.iter().any(|report| report.coverage.omitted > 0)
    }

    /// Fails if a node did not answer.
    pub(crate) fn require_all(&self) -> Result<()> {
        if self.missing.is_empty() {
            return Ok(());
        }
        let message = format!(
            "the answer is incomplete, because it lacks {}",
            Names::first(MAX_LISTED_NODES, self.missing.keys())
        );
        Err(Failure { code: FailureCode::TryAgain, message }.into())
    }

    pub(crate) fn reach(&self) -> LogCoverage {
        let all = || self.reports.iter().map(|report| &report.coverage);
        let sum = |count: fn(&Coverage) -> u64| all().map(count).fold(0, u64::saturating_add);
        let since = |coverage: &Coverage| {
            let kept = if self.query.with_sums { self.sums_since() } else { coverage.records_since };
            kept.max(self.query.start(coverage.now))
        };
        let mut warnings: Vec<String> =
            all().flat_map(|it| it.gaps.clone()).collect::<BTreeSet<_>>().into_iter().collect();
        let mut warn =
            |count: u64, text: &str| warnings.extend((count > 0).then(|| format!("{count} {text}")));
        warn(
            sum(|it| it.lost_denials),
            "denied packets were not logged, because the kernel logs only 100 a second",
        );
        warn(sum(|it| it.skipped), "recent connections were skipped, because a node tracks too many");
        if !self.query.with_sums && !self.is_limited {
            warn(sum(|it| it.omitted), "older records were left out; use filters or a shorter period");
        }
        for FlowReport { node, coverage, .. } in &self.reports {
            for [start, end] in coverage.interruptions.iter().map(|period| period.map(time)) {
                warnings.push(format!("node {node} kept no flow log from {start} to {end}"));
            }
        }
        let known: BTreeSet<&String> = self.reports.iter().flat_map(|report| &report.nodes).collect();
        let others: Vec<&String> = known
            .iter()
            .copied()
            .filter(|node| !self.has_node(node) && !self.missing.contains_key(*node))
            .collect();
        // Compare counts, not names: the `--ssh` name of a host that did not answer may differ from its node name.
        if others.len() > self.missing.keys().filter(|name| !known.contains(name)).count() {
            warnings.push(format!(
                "the cluster's other nodes ({}) were not read; to reach other hosts, add --ssh HOST... or set TARTAN_SSH",
                Names::first(MAX_LISTED_NODES, others.into_iter())
            ));
        }
        let times = || all().map(|it| it.now);
        let skew = times().max().zip(times().min()).map_or(0, |(latest, earliest)| latest - earliest);
        if skew > MAX_CLOCK_DIFFERENCE_MS + self.duration_ms {
            warnings.push(
                "the nodes' clocks differ by more than 10 s, so connections may be listed twice".into(),
            );
        }
        LogCoverage {
            since: time(all().map(since).max().unwrap_or_default()),
            until: time(self.now_ms()),
            nodes: self.reports.iter().map(|report| report.node.clone()).collect(),
            lost_events: sum(|it| it.lost_events).saturating_add(sum(|it| it.lost_denials)),
            warnings,
            missing: self.missing.clone(),
        }
    }
}

impl LogCoverage {
    /// Returns one sentence about the period and the lost events.
    pub(crate) fn summary(&self) -> String {
        let LogCoverage { since, until, nodes, lost_events, .. } = self;
        let seconds =
            |time: &str| time.split_once('.').map_or_else(|| time.to_owned(), |(time, _)| format!("{time}Z"));
        format!(
            "the flow log of {} from {} to {}; {lost_events} events lost",
            Names::first(MAX_LISTED_NODES, nodes.iter()),
            seconds(since),
            seconds(until)
        )
    }

    /// Returns the warning and error lines about missing data.
    pub(crate) fn problems(&self) -> Vec<String> {
        let missing = self.missing.iter().map(|(node, reason)| format!("error: node {node}: {reason}"));
        self.warnings.iter().map(|warning| format!("warning: {warning}")).chain(missing).collect()
    }

    /// Prints the summary and the problems to standard error.
    pub(crate) fn print(&self) {
        say(format_args!("note: read {}", self.summary()));
        self.problems().iter().for_each(|line| say(format_args!("{line}")));
    }
}

pub(super) fn millis(period: Duration) -> u64 {
    u64::try_from(period.as_millis()).unwrap_or(u64::MAX)
}
