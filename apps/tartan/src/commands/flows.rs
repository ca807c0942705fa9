//! `tartan flows`: the connections of pods, from the flow logs of one or more nodes.

mod breakage;
mod cluster_log;
mod follow;
mod pods;
mod services;

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context, Result};
use serde::Serialize;
use tartan_api::explain::Verdict;
use tartan_api::flows::{Condition, FlowQuery, MAX_RECORDS, Party};
use tartan_flows::filter::{DNS_PORT, parse_word};
use tartan_flows::rows::{EdgeRow, FlowRow};
use tartan_flows::{Edge, Flow};

pub(crate) use breakage::{Breakage, cut_host_connections};
pub(crate) use cluster_log::{ClusterLog, LogCoverage};
use cluster_log::{NODE_TIMEOUT, millis};
pub(crate) use pods::{CurrentPods, StagedVerdicts};
pub(crate) use services::ServiceNames;

use crate::args::FlowsArgs;
use crate::client::fleet::Fleet;
use crate::client::target::Shared;
use crate::input::suggest::did_you_mean;
use crate::input::usage::Usage;
use crate::output::table;
use crate::output::terminal::Terminal;
use crate::output::{Output, print, print_text, say};

/// The number of connections that a terminal shows by default.
const TERMINAL_ROWS: usize = 40;

pub(crate) fn run(shared: &Shared, args: &FlowsArgs) -> Result<ExitCode> {
    let is_plain = args.since.is_none() && args.last.is_none() && !args.summary && !args.follow;
    let is_brief = is_plain && shared.output == Output::Table && Terminal::get().is_some();
    let last = args.last.map(|last| last as usize).or(is_brief.then_some(TERMINAL_ROWS));
    let mut query = query(args, last)?;
    query.without_dns = is_brief && args.port != Some(DNS_PORT) && !args.staged;
    let fleet = Fleet::new(shared, NODE_TIMEOUT)?;
    if args.follow {
        return follow::run(&fleet, query, args.staged, shared.output).map(|()| ExitCode::SUCCESS);
    }
    let mut log = ClusterLog::read(&fleet, &query)?;
    log.is_limited = query.limit < MAX_RECORDS;
    let is_wanted = |decision: &_| !args.staged || table::is_staged_denial(decision);
    let has_new_columns = args.failed || args.staged;
    let is_empty = if args.summary {
        let (mut edges, flows) = (log.edges(), log.flows());
        edges.retain(|edge| is_selected(edge, &flows, &query));
        let staged = StagedVerdicts::new(&log, &edges, &[])?.of_edges;
        let mut rows: Vec<EdgeRow> =
            edges.iter().zip(staged).map(|(edge, it)| EdgeRow::new(edge, it)).collect();
        rows.retain(|row| is_wanted(&row.decision));
        show(shared.output, &rows, || table::edges(&rows, has_new_columns, args.names))?
    } else {
        let flows = log.flows();
        let staged = StagedVerdicts::new(&log, &[], &flows)?.of_flows;
        let mut rows = flow_rows(&log, &flows, &staged, &mut ServiceNames::default());
        rows.retain(|row| is_wanted(&row.decision));
        rows.drain(..last.map_or(0, |last| rows.len().saturating_sub(last)));
        show(shared.output, &rows, || table::flows(&rows, has_new_columns, args.names))?
    };
    if is_empty {
        explain_empty(&log, args, &query);
    } else if is_brief {
        say(format_args!(
            "note: these are the newest connections, without working DNS lookups; for more, add --last N or --since 1h"
        ));
    }
    log.reach().print();
    log.require_all().map(|()| ExitCode::SUCCESS)
}

/// Converts flows to table rows. `staged` holds each flow's verdict under the staged policies.
pub(crate) fn flow_rows(
    log: &ClusterLog,
    flows: &[Flow<'_>],
    staged: &[Option<Verdict>],
    services: &mut ServiceNames,
) -> Vec<FlowRow> {
    let row = |(at, flow)| {
        FlowRow::new(flow, staged.get(at).copied().flatten(), |it| services.name(it, log.agent()))
    };
    flows.iter().enumerate().map(row).collect()
}

/// Returns true if a query selects an edge (the traffic sum of a workload pair and port). An edge lacks most pod names and
/// addresses, so it is also selected if it contains one of `flows`, which already match the query.
pub(crate) fn is_selected(edge: &Edge, flows: &[Flow<'_>], query: &FlowQuery) -> bool {
    edge.matches(query) || !query.required.is_empty() && flows.iter().any(|flow| flow.belongs_to(edge))
}

fn query(args: &FlowsArgs, last: Option<usize>) -> Result<FlowQuery, Usage> {
    let (of_pod, pod) = args.pod.clone().unzip();
    let namespace = match (of_pod.flatten(), args.namespace.clone()) {
        (Some(one), Some(other)) if one != other => {
            return Err(Usage(format!(
                "--pod is in namespace {one}, but -n names {other}: omit one of them"
            )));
        }
        (one, other) => one.or(other),
    };
    let required = [
        args.workload.clone().map(Condition::Workload),
        args.address.map(Condition::Address),
        args.selector.clone(),
        args.protocol.map(|protocol| Condition::Protocol(protocol.0)),
    ];
    let required: Vec<Condition> = required.into_iter().flatten().collect();
    // Do not send the user's limit together with filters that need the records of both nodes. An agent would use up the
    // limit on records that do not match.
    let has_own_filters = !required.is_empty() || !args.exclude.is_empty() || args.failed || args.staged;
    let limit = last.filter(|_| !has_own_filters).map_or(MAX_RECORDS, |last| last.min(MAX_RECORDS));
    Ok(FlowQuery {
        period_ms: args.since.map(millis),
        denied: args.denied,
        failed: args.failed,
        namespace: namespace.map(String::from),
        pod: pod.map(String::from),
        port: args.port,
        required,
        excluded: args.exclude.iter().map(|word| parse_word(word, Condition::Name)).collect(),
        limit: if args.summary && args.address.is_none() { 0 } else { limit },
        with_sums: args.summary,
        ..FlowQuery::default()
    })
}

/// Prints a hint if a filter names something that does not exist.
fn explain_empty(log: &ClusterLog, args: &FlowsArgs, query: &FlowQuery) {
    if args.staged && !log.has_staged_policies() {
        say(format_args!("note: there are no staged policies"));
    }
    let has_names = query.namespace.is_some() || query.pod.is_some() || args.workload.is_some();
    let Some(Ok(current)) = has_names.then(|| CurrentPods::read(log)) else { return };
    let names = |of: fn(&Party) -> &Option<String>| -> BTreeSet<String> {
        let full = |pod: &Party| Some(format!("{}/{}", pod.namespace.as_ref()?, of(pod).as_ref()?));
        current.cluster.pods.iter().filter_map(full).collect()
    };
    let has = |known: &BTreeSet<String>, name: &str| {
        known.iter().any(|it| it == name || it.ends_with(&format!("/{name}")))
    };
    let closest = |name: &str, known: &BTreeSet<String>| match name.contains('/') {
        true => did_you_mean(name, known),
        false => did_you_mean(name, known.iter().filter_map(|it| it.rsplit('/').next())),
    };
    let (pods, workloads) = (names(|pod| &pod.pod), names(|pod| &pod.workload));
    let namespaces: BTreeSet<String> =
        current.cluster.pods.iter().filter_map(|pod| pod.namespace.clone()).collect();
    for (kind, name, known) in [
        ("namespace", &query.namespace, &namespaces),
        ("pod", &query.pod, &pods),
        ("workload", &args.workload, &workloads),
    ] {
        match name.as_deref().filter(|name| !has(known, name)) {
            Some(name) if kind == "pod" && has(&workloads, name) => {
                say(format_args!("note: {name} is a workload; did you mean --workload {name}?"));
            }
            Some(name) => say(format_args!("note: there is no {kind} {name} now{}", closest(name, known))),
            None => {}
        }
    }
}

/// Prints rows, and returns true if there are none.
fn show<T: Serialize>(output: Output, rows: &[T], text: impl FnOnce() -> String) -> Result<bool> {
    match output {
        Output::Json => print(&json_lines(rows)?)?,
        Output::Table | Output::Wide | Output::Yaml => print_text(&text())?,
    }
    Ok(rows.is_empty())
}

fn json_lines<T: Serialize>(rows: &[T]) -> Result<String> {
    rows.iter()
        .map(|row| Ok(serde_json::to_string(row).context("cannot write the output as JSON")? + "\n"))
        .collect()
}
