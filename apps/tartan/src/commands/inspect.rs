//! The commands that show what one agent reports, or what the agents of all nodes report.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::Result;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tartan_api::rpc::Request;
use tartan_api::verb::{ConditionRow, IpamRow, NodeRow, Status};
use tartan_model::{Code, HealthState, Name};

use crate::client::agent::Agent;
use crate::client::fleet::{Fleet, NO_AGENT, Replies, TIMEOUT, agent};
use crate::client::kubectl::{Kubectl, ready_condition, text};
use crate::client::target::Shared;
use crate::output::say;
use crate::output::table::{self, Rows};

/// A query function that several threads can run in parallel, each against a different agent.
pub(crate) trait AgentQuery<T>: Fn(&Agent) -> Result<T> + Clone + Send + 'static {}
impl<T, F: Fn(&Agent) -> Result<T> + Clone + Send + 'static> AgentQuery<T> for F {}

pub(crate) fn exit_code(is_success: bool) -> ExitCode {
    if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Sends a request to the selected agents, and shows the returned rows in one table.
pub(crate) fn rows<T: Rows + Serialize + DeserializeOwned + Send + 'static>(
    shared: &Shared,
    request: Request,
) -> Result<ExitCode> {
    findings(shared, move |agent: &Agent| Ok((agent.ask::<Vec<T>>(&request)?, true)))
}

/// Shows the rows that a check finds. The exit code is 1 unless the check returns true for every node.
pub(crate) fn findings<T: Rows + Serialize + Send + 'static>(
    shared: &Shared,
    check: impl AgentQuery<(Vec<T>, bool)>,
) -> Result<ExitCode> {
    if !shared.selects_many() {
        let (rows, is_well) = check(&agent(shared)?)?;
        return shared.show(&rows, || table::render(&rows)).map(|()| exit_code(is_well));
    }
    let Replies { by_node, first, errors } = Fleet::new(shared, TIMEOUT)?.ask(check)?;
    let are_well = by_node.iter().all(|(_, (_, is_well))| *is_well);
    let by_node = by_node.into_iter().map(|(node, (rows, _))| (node, rows)).collect();
    show_all(shared, &Replies { by_node, first, errors }, table::by_node).map(|()| exit_code(are_well))
}

/// Shows each node's answer to a request in a section of its own.
pub(crate) fn sections<T: Serialize + DeserializeOwned + Send + 'static>(
    shared: &Shared,
    request: Request,
    text: fn(&[T]) -> String,
) -> Result<ExitCode> {
    let ask = move |agent: &Agent| agent.ask::<Vec<T>>(&request);
    if shared.selects_many() {
        show_all(shared, &Fleet::new(shared, TIMEOUT)?.ask(ask)?, |nodes| {
            table::parts(nodes, |rows| text(rows))
        })?;
    } else {
        let rows = ask(&agent(shared)?)?;
        shared.show(&rows, || text(&rows))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Shows the answers of all nodes. JSON output is an object keyed by node name. After printing, fails if a node did not answer.
fn show_all<T: Serialize>(
    shared: &Shared,
    replies: &Replies<T>,
    text: impl FnOnce(&[(String, T)]) -> String,
) -> Result<()> {
    let by_node: BTreeMap<&String, &T> =
        replies.by_node.iter().map(|(node, answer)| (node, answer)).collect();
    shared.show(&by_node, || text(&replies.by_node))?;
    replies.check()
}

pub(crate) fn pods(shared: &Shared, namespace: Option<&Name>) -> Result<()> {
    let agent = agent(shared)?;
    let mut rows = agent.all_endpoints()?;
    rows.retain(|row| namespace.is_none_or(|namespace| row.pod.namespace.as_str() == namespace.as_str()));
    shared.show(&rows, || table::render(&rows))?;
    let mut down: Vec<NodeRow> = agent.ask(&Request::Nodes).unwrap_or_default();
    down.retain(|node| !node.alive && !node.this && rows.iter().any(|row| row.node == node.name.as_str()));
    if !down.is_empty() {
        let nodes = tartan_model::Names::of(down.iter().map(|node| &node.name));
        say(format_args!("note: no agent runs on {nodes}, so the pods listed there may be down"));
    }
    Ok(())
}

/// Shows the address blocks. Merges the answers of all selected nodes, because each node knows all blocks but only the usage of
/// its own.
pub(crate) fn ipam(shared: &Shared) -> Result<ExitCode> {
    if !shared.selects_many() {
        return rows::<IpamRow>(shared, Request::Ipam);
    }
    let replies = Fleet::new(shared, TIMEOUT)?.ask(|agent| agent.ask::<Vec<IpamRow>>(&Request::Ipam))?;
    let checked = replies.check();
    if replies.by_node.is_empty() {
        return checked.map(|()| ExitCode::SUCCESS);
    }
    let mut rows: Vec<IpamRow> = replies.by_node.into_iter().flat_map(|(_, rows)| rows).collect();
    rows.sort_by_key(|row| (row.network.clone(), row.block, row.used.is_none()));
    rows.dedup_by(|next, row| (&next.network, next.block) == (&row.network, row.block));
    shared.show(&rows, || table::render(&rows))?;
    // `kubectl tartan ipam` succeeds if any agent answers.
    if shared.cluster.is_some() { Ok(ExitCode::SUCCESS) } else { checked.map(|()| ExitCode::SUCCESS) }
}

pub(crate) fn nodes(shared: &Shared) -> Result<()> {
    let mut rows: Vec<NodeRow> = agent(shared)?.ask(&Request::Nodes)?;
    // In Kubernetes, agents only see the kubelets' leases and cannot tell whether other agents run, so check the agents' pods.
    if let Some(cluster) = &shared.cluster {
        let (agents, absent) = cluster.agents_and_absent()?;
        let running: BTreeSet<&str> = agents.iter().map(|agent| agent.node.as_str()).collect();
        for node in rows.iter_mut().filter(|node| !running.contains(node.name.as_str())) {
            node.state = HealthState::Unknown;
            let unmigrated = [Code::RunsFlannel, Code::RunsCalico].map(Code::as_str);
            node.conditions.retain(|condition| unmigrated.contains(&condition.code.as_str()));
            node.conditions.extend(
                absent.get(node.name.as_str()).map(|reason| not_running(format!("{NO_AGENT}: {reason}"))),
            );
        }
    }
    shared.show(&rows, || table::render(&rows))
}

pub(crate) fn status(shared: &Shared) -> Result<ExitCode> {
    let ask = |agent: &Agent| agent.ask::<Status>(&Request::Status);
    if !shared.selects_many() {
        let status = ask(&agent(shared)?)?;
        return shared.show(&status, || table::status(&status)).map(|()| exit_code(status.healthy));
    }
    let replies = Fleet::new(shared, TIMEOUT)?.ask(ask)?;
    let mut missing = replies.missing();
    shared.cluster.iter().for_each(|cluster| add_published_health(cluster, &mut missing));
    // For a node that did not answer, the JSON has only the health fields.
    let silent = missing.iter().map(|(node, reason)| {
        let conditions = [not_running(reason.clone())];
        (node, json!({"node": node, "healthy": false, "state": "unknown", "reasons": [reason], "warnings": [], "conditions": conditions}))
    });
    let all: BTreeMap<_, _> =
        replies.by_node.iter().map(|(node, status)| (node, json!(status))).chain(silent).collect();
    shared.show(&all, || table::statuses(&replies.by_node, &missing))?;
    if let Some(warning) = shared.cluster.as_ref().and_then(super::cluster::admission::warning) {
        say(format_args!("warning: {warning}"));
    }
    replies.require_all()?;
    Ok(exit_code(replies.by_node.iter().all(|(_, status)| status.healthy)))
}

fn not_running(message: String) -> ConditionRow {
    ConditionRow { code: Code::AgentNotRunning.to_string(), message, count: 1 }
}

/// For each agent that runs but did not answer, adds the health from its NodeState to the reason. This helps where `kubectl
/// exec` goes through pods, as with konnectivity, and so fails when the pod network does.
fn add_published_health(cluster: &Kubectl, missing: &mut BTreeMap<String, String>) {
    let mut silent = missing.iter_mut().filter(|(_, reason)| !reason.starts_with(NO_AGENT)).peekable();
    let states = silent.peek().and_then(|_| cluster.list(&["nodestates"]).ok()).unwrap_or_default();
    for (node, reason) in silent {
        let state = states.iter().find(|state| text(state, "/metadata/name") == Some(node));
        if let Some(ready) = state.and_then(ready_condition) {
            let [status, code, message] =
                ["/status", "/reason", "/message"].map(|key| text(ready, key).unwrap_or_default());
            *reason += &format!("; its NodeState last reported Ready={status} ({code}): {message}");
        }
    }
}
