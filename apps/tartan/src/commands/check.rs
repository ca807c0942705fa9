//! `tartan check`: checks this node's health, or probes the paths to its peers.

pub(crate) mod kernel;

use std::path::Path;

use anyhow::Result;
use serde::Serialize;
use tartan_api::rpc::Request;
use tartan_api::verb::{CheckRow, NetworkStatus, NodeRow, Status};
use tartan_model::{Family, HealthState, NodeName};

use crate::client::agent::Agent;
use crate::commands::managers;
use crate::input::suggest::{did_you_mean, with_suggestion};
use crate::output::say;
use crate::output::table::{self, Rows};

/// The text of the DETAIL column in the `health` row of a degraded node.
const DEGRADED: &str = "pods work, but see the warnings";

/// The result of one check, shown as one row.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    what: String,
    ok: bool,
    detail: String,
}

impl Rows for Finding {
    const HEADER: &[&str] = &["CHECK", "OK", "DETAIL"];
    const PLURAL: &str = "checks";
    fn cells(&self) -> Vec<String> {
        let ok = match self.what.as_str() {
            "warning" => "-".into(),
            "health" if self.detail == DEGRADED => HealthState::Degraded.to_string(),
            _ => table::yes(self.ok),
        };
        vec![self.what.clone(), ok, self.detail.clone()]
    }
}

impl Rows for CheckRow {
    const HEADER: &[&str] = &[
        "NODE", "NETWORK", "PATH", "FROM", "TO", "SMALL", "MTU", "FULL", "OK", "REASON", "LOSS", "PATH MTU",
    ];
    const BRIEF: &[&str] = &["NODE", "OK", "PATH", "TO", "SMALL", "FULL", "LOSS", "PATH MTU"];
    const NOTES: &[&str] = &["REASON"];
    const PLURAL: &str = "paths to other nodes";
    fn cells(&self) -> Vec<String> {
        let time = |ms: Option<f64>| ms.map_or_else(|| "-".into(), |ms| format!("{ms:.2} ms"));
        vec![
            self.node.to_string(),
            self.network.to_string(),
            self.path.to_string(),
            self.local.to_string(),
            self.remote.to_string(),
            time(self.small_ms),
            self.mtu.to_string(),
            time(self.full_ms),
            table::yes(self.ok),
            self.reason.clone().unwrap_or_else(|| "-".into()),
            table::percent(self.loss),
            self.path_mtu.map_or_else(|| "-".into(), |mtu| mtu.to_string()),
        ]
    }
}

/// Checks this node, and returns the findings and whether all checks passed. If `machine` is given, also checks the host whose
/// root folder is at that path.
///
/// # Errors
/// Fails if the agent does not answer.
pub(crate) fn node(agent: &Agent, machine: Option<&Path>) -> Result<(Vec<Finding>, bool)> {
    let mut findings = findings(&agent.ask(&Request::Status)?);
    let warning = |detail| Finding { what: "warning".into(), ok: true, detail };
    findings.extend(machine.into_iter().flat_map(managers::warnings).map(warning));
    let is_well = findings.iter().all(|finding| finding.ok);
    Ok((findings, is_well))
}

/// Probes the paths to `peers`, or to all peers if the list is empty. Returns the results and whether all paths work.
///
/// # Errors
/// Fails if the agent does not answer, or if a peer is unknown.
pub(crate) fn connectivity(agent: &Agent, peers: Vec<NodeName>) -> Result<(Vec<CheckRow>, bool)> {
    let named = peers.clone();
    // List the nodes before probing, so that a node that joins in between is not reported as having no path. A node that leaves
    // in between may still be reported.
    let nodes: Vec<NodeRow> = agent.ask(&Request::Nodes)?;
    let names = || nodes.iter().filter(|node| !node.this).map(|node| node.name.as_str());
    let unknown = named.iter().find(|name| nodes.iter().all(|node| node.name != **name));
    let suggestion = unknown.map(|name| did_you_mean(name.as_str(), names())).unwrap_or_default();
    let rows: Vec<CheckRow> =
        agent.ask(&Request::Probe { peers }).map_err(|error| with_suggestion(error, &suggestion))?;
    // Expect a path to each named node. If none was named, expect one to each live node that has address blocks.
    let others = nodes.iter().filter(|node| node.alive && !node.this && !node.blocks.is_empty());
    let wanted: Vec<&NodeName> =
        if named.is_empty() { others.map(|node| &node.name).collect() } else { named.iter().collect() };
    let missing: Vec<String> =
        wanted.into_iter().flat_map(|name| missing_paths(&nodes, name, &rows)).collect();
    for what in &missing {
        say(format_args!("error: there is no path {what} to probe; for details, run: tartan peers"));
    }
    let is_well = missing.is_empty() && rows.iter().all(|row| row.ok);
    Ok((rows, is_well))
}

/// Describes the paths to a node that are missing from `rows`: all of them, or those of an address family in which both nodes
/// have blocks. Networks are not distinguished: one path per family, in any network, is enough.
fn missing_paths(nodes: &[NodeRow], name: &NodeName, rows: &[CheckRow]) -> Vec<String> {
    let ways: Vec<Family> =
        rows.iter().filter(|row| row.node == *name).map(|row| Family::of(row.remote)).collect();
    if ways.is_empty() {
        return vec![format!("to node {name}")];
    }
    let has = |node: &NodeRow, family| node.blocks.iter().any(|block| block.family() == family);
    let own = |family| nodes.iter().any(|node| node.this && has(node, family));
    let other = |family| nodes.iter().any(|node| node.name == *name && has(node, family));
    let missing = Family::ALL.into_iter().filter(|it| own(*it) && other(*it) && !ways.contains(it));
    missing.map(|family| format!("to the {family} pods of node {name}")).collect()
}

fn findings(status: &Status) -> Vec<Finding> {
    let finding = |what: &str, ok, detail: String| Finding { what: what.into(), ok, detail };
    let mut findings = vec![finding("agent", true, format!("{}, since {}", status.version, status.since))];
    let connected = status.store.connected;
    let word = if connected { "connected" } else { "not connected" };
    findings.push(finding("store", connected, format!("{}, {word}", status.store.kind)));
    let uplink = status.uplink.as_ref().map(|uplink| format!("{}, MTU {}", uplink.interface, uplink.mtu));
    findings.push(finding("uplink", uplink.is_some(), uplink.unwrap_or_else(|| "none was found".into())));
    findings.extend(status.networks.iter().map(network));
    let peers = status.peers;
    // This row always passes. A peer that is down appears in the warnings, and if all peers are down, that appears in the
    // health reasons.
    findings.push(finding("peers", true, format!("{} of {} up", peers.up, peers.total)));
    findings.extend(status.warnings.iter().map(|warning| finding("warning", true, warning.clone())));
    findings.extend(status.reasons.iter().map(|reason| finding("health", false, reason.clone())));
    if status.reasons.is_empty() {
        let detail = match status.state {
            HealthState::Degraded => DEGRADED.into(),
            _ => "the kernel matches the desired state".into(),
        };
        findings.push(finding("health", status.healthy, detail));
    }
    findings
}

fn network(network: &NetworkStatus) -> Finding {
    let blocks: Vec<String> = network.blocks.iter().map(ToString::to_string).collect();
    let held = !blocks.is_empty();
    let detail =
        if held { format!("blocks {}", blocks.join(",")) } else { "no address block allocated".into() };
    Finding { what: format!("network {}", network.name), ok: held, detail }
}
