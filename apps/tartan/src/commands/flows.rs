//! `tartan flows`: the connections of pods, from the flow logs of one or more nodes.

mod cluster_log;
mod follow;
mod pods;
mod rows;
mod services;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use tartan_api::explain::Verdict;
use tartan_api::flows::{FlowQuery, MAX_RECORDS};
use tartan_flows::Edge;
use tartan_model::ProtocolNumber;

pub(crate) use cluster_log::{ClusterLog, Reach};
pub(crate) use pods::CurrentPods;
pub(crate) use rows::{DecisionRow, EdgeRow, EndRow, FlowRow};
pub(crate) use services::ServiceNames;

use crate::args::FlowsArgs;
use crate::client::fleet::Fleet;
use crate::client::target::Shared;
use crate::input::usage::Usage;
use crate::output::table::{self, Rows};
use crate::output::{Output, print, print_text};

/// How long a node may take to answer a command.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn run(shared: &Shared, args: FlowsArgs) -> Result<ExitCode> {
    let query = query(&args)?;
    let fleet = Fleet::new(shared, NODE_TIMEOUT)?;
    if args.follow {
        return follow::run(&fleet, query, shared.output).map(|()| ExitCode::SUCCESS);
    }
    let log = ClusterLog::read(&fleet, &query)?;
    if args.summary {
        let edges = log.edges();
        let rows: Vec<EdgeRow> =
            edges.iter().filter(|edge| is_selected(edge, &query)).map(EdgeRow::new).collect();
        show(shared.output, &rows)?;
    } else {
        let mut services = ServiceNames::default();
        show(
            shared.output,
            &log.flows()
                .iter()
                .map(|flow| FlowRow::new(flow, &mut services, log.agent()))
                .collect::<Vec<_>>(),
        )?;
    }
    log.reach().print();
    log.require_all().map(|()| ExitCode::SUCCESS)
}

/// Returns the query for the sums of a period.
pub(crate) fn sums_of(period: Option<Duration>) -> FlowQuery {
    FlowQuery { period_ms: period.map(millis), with_sums: true, ..FlowQuery::default() }
}

fn millis(period: Duration) -> u64 {
    u64::try_from(period.as_millis()).unwrap_or(u64::MAX)
}

fn query(args: &FlowsArgs) -> Result<FlowQuery, Usage> {
    let (of_pod, pod) = args.pod.clone().unzip();
    let namespace = match (of_pod.flatten(), args.namespace.clone()) {
        (Some(one), Some(other)) if one != other => {
            return Err(Usage(format!(
                "--pod is in namespace {one}, but -n names {other}: omit one of them"
            )));
        }
        (one, other) => one.or(other),
    };
    Ok(FlowQuery {
        period_ms: args.since.map(millis),
        denied: args.denied,
        namespace: namespace.map(String::from),
        pod: pod.map(String::from),
        port: args.port,
        limit: if args.summary { 0 } else { MAX_RECORDS },
        with_sums: args.summary,
        ..FlowQuery::default()
    })
}

fn is_selected(edge: &Edge, query: &FlowQuery) -> bool {
    let has_port =
        |port| ProtocolNumber(edge.latest.protocol).has_ports() && edge.latest.server.port() == port;
    (!query.denied || edge.verdict == Verdict::Deny)
        && query.port.is_none_or(has_port)
        && (query.namespace.is_none()
            || [&edge.source, &edge.destination].iter().any(|end| end.namespace == query.namespace))
}

fn show<T: Rows + Serialize>(output: Output, rows: &[T]) -> Result<()> {
    match output {
        Output::Json => print(&json_lines(rows)?),
        Output::Table | Output::Wide | Output::Yaml => print_text(&table::render(rows)),
    }
}

fn json_lines<T: Serialize>(rows: &[T]) -> Result<String> {
    rows.iter()
        .map(|row| Ok(serde_json::to_string(row).context("cannot write the output as JSON")? + "\n"))
        .collect()
}
