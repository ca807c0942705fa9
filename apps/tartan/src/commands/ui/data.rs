//! The data that the `tartan ui` page requests. `apps/tartan/ui/api.js` declares the same types.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tartan_api::explain::Verdict;
use tartan_api::flows::{Condition, FlowQuery, Party, PartyKind};
use tartan_api::rpc::Request;
use tartan_api::verb::{ConditionRow, PeerRow, Status};
use tartan_flows::Edge;
use tartan_flows::filter::{DNS_PORT, add_search};
use tartan_flows::rows::{EdgeRow, FlowRow};
use tartan_flows::suggest::full_name;
use tartan_model::HealthState;

use super::explanation::EdgeExplanation;
use super::timeline::PageTimeline;
use crate::client::agent::Agent;
use crate::client::fleet::Fleet;
use crate::commands::flows::{
    ClusterLog, CurrentPods, LogCoverage, ServiceNames, StagedVerdicts, flow_rows, is_selected,
};

/// The number of connections in the page's table.
const TABLE_ROWS: usize = 100;
/// A client counts as a hub if it connects to at least this many workloads, and to more than half of all workloads.
const MIN_HUB_SERVERS: usize = 10;
/// A denial has ended after this time without an attempt.
const DENIAL_QUIET_MS: u64 = 60_000;
/// A denial has ended after this time without an attempt, if the traffic has been allowed since.
const LIFTED_DENIAL_QUIET_MS: u64 = 5_000;

pub(super) struct Data {
    fleet: Fleet,
    services: Mutex<ServiceNames>,
    /// The most recently read flow log, used to look up the edge that the user selects.
    latest: Mutex<Option<Arc<ClusterLog>>>,
    /// The hubs (clients that connect to most workloads) in the most recent flow log. The next query can omit them from the
    /// table.
    hubs: Mutex<BTreeSet<String>>,
}

/// The page's filters.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filters {
    #[serde(flatten)]
    query: FlowQuery,
    /// The text in the page's search field.
    search: String,
    /// True to omit successful connections from hubs (clients that connect to most workloads) from the table.
    without_hubs: bool,
    /// The edge or box that the user selected on the map. It filters the table, but not the map.
    selection: Option<Selection>,
}

#[derive(Deserialize)]
struct Selection {
    workload: Option<String>,
    port: Option<u16>,
    denied: bool,
}

/// Kinds of routine traffic that the map hides by default, as long as the connections succeed.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Routine {
    Dns,
    /// A node connects to its own pod, as the kubelet does.
    Probe,
    /// The client connects to most workloads, as Prometheus does.
    Hub,
}

#[derive(Serialize)]
pub(super) struct Traffic {
    /// All edges (client, server and port) observed in the selected period.
    edges: Vec<PageEdge>,
    /// The newest connections that match the filters.
    flows: Vec<FlowRow>,
    has_more_flows: bool,
    reach: LogCoverage,
    timeline: Option<PageTimeline>,
}

#[derive(Serialize)]
struct PageEdge {
    id: String,
    /// True if the filters select the edge.
    is_match: bool,
    /// For the client and the server: true if the workload has no labels and no longer has a pod, like a container from `docker
    /// run --rm`.
    is_removed: [bool; 2],
    /// False if staged policies could deny the edge without breaking anything.
    is_needed: bool,
    routine: Option<Routine>,
    /// The time of the last denied packet, in milliseconds since 1970, if the denial has ended.
    ended: Option<u64>,
    #[serde(flatten)]
    row: EdgeRow,
}

/// Identifies an edge.
#[derive(Deserialize)]
pub(super) struct EdgeChoice {
    id: String,
    period_ms: Option<u64>,
}

#[derive(Serialize)]
pub(super) struct Nodes {
    nodes: Vec<Node>,
    missing: BTreeMap<String, String>,
}

#[derive(Serialize)]
struct Node {
    name: String,
    version: String,
    state: HealthState,
    pods: usize,
    conditions: Vec<ConditionRow>,
    peers: Vec<PeerRow>,
}

impl Data {
    pub(super) fn new(fleet: Fleet) -> Data {
        Data { fleet, services: Mutex::default(), latest: Mutex::default(), hubs: Mutex::default() }
    }

    pub(super) fn traffic(&self, filters: Filters) -> Result<Traffic> {
        let Filters { mut query, search, without_hubs, selection } = filters;
        add_search(&mut query, &search);
        let mut of_table =
            FlowQuery { limit: TABLE_ROWS, with_sums: true, with_timeline: true, ..query.clone() };
        if let Some(Selection { workload, port, denied }) = selection {
            of_table.required.extend(workload.map(Condition::Workload));
            (of_table.port, of_table.denied) = (port.or(query.port), denied || query.denied);
        } else if without_hubs {
            of_table.without_clients = self.hubs.lock().iter().cloned().collect();
        }
        let log = Arc::new(ClusterLog::read(&self.fleet, &of_table)?);
        *self.latest.lock() = Some(log.clone());
        let (mut edges, mut flows) = (log.edges(), log.flows());
        // The real client has an edge of its own. A denial must stay, because it is the node's address that is denied.
        edges.retain(|edge| !edge.is_second_leg || edge.verdict == Verdict::Deny);
        let allowed = edges.iter().filter(|edge| edge.verdict == Verdict::Allow);
        let allowed_at = BTreeMap::from_iter(allowed.map(|edge| (ends_of(edge), edge.last_attempt)));
        let ended = |edge: &Edge| {
            let is_lifted = allowed_at.get(&ends_of(edge)) > Some(&edge.last_attempt);
            let quiet_ms = if is_lifted { LIFTED_DENIAL_QUIET_MS } else { DENIAL_QUIET_MS };
            (edge.verdict == Verdict::Deny && edge.last_attempt + quiet_ms < log.now_ms())
                .then_some(edge.last_attempt)
        };
        let has_more_flows = flows.len() > TABLE_ROWS || log.is_truncated();
        flows.reverse();
        flows.truncate(TABLE_ROWS);
        let (hubs, mut reach) = (hubs(&edges), log.reach());
        self.hubs.lock().clone_from(&hubs);
        let staged = StagedVerdicts::new(&log, &edges, &flows).unwrap_or_else(|error| {
            reach.warnings.push(format!("cannot evaluate the staged policies: {error:#}"));
            StagedVerdicts { of_edges: vec![None; edges.len()], of_flows: Vec::new() }
        });
        let is_unlabeled = |party: &Party| party.kind == PartyKind::Pod && party.labels.is_empty();
        let has_unlabeled =
            edges.iter().any(|edge| is_unlabeled(&edge.source) || is_unlabeled(&edge.destination));
        let current = has_unlabeled.then(|| CurrentPods::read(&log).ok()).flatten();
        let is_removed =
            |party| is_unlabeled(party) && current.as_ref().is_some_and(|it| it.pods.is_gone(party));
        // Do not filter out DNS and probes here. The map hides routine traffic itself, so that it can show how much is hidden.
        let of_map = FlowQuery { without_dns: false, without_node_probes: false, ..query };
        let page_edge = |(edge, staged): (&Edge, _)| PageEdge {
            id: id_of(edge),
            is_match: is_selected(edge, &flows, &of_map),
            is_removed: [false; 2],
            is_needed: edge.is_needed(),
            routine: routine(edge, &hubs),
            ended: ended(edge),
            row: EdgeRow::new(edge, staged),
        };
        let mut page_edges: Vec<PageEdge> = edges.iter().zip(staged.of_edges).map(page_edge).collect();
        for (page_edge, edge) in page_edges.iter_mut().zip(&edges) {
            page_edge.is_removed = [&edge.source, &edge.destination].map(is_removed);
        }
        let flows = flow_rows(&log, &flows, &staged.of_flows, &mut self.services.lock());
        Ok(Traffic {
            edges: page_edges,
            flows,
            has_more_flows,
            reach,
            timeline: PageTimeline::new(log.reports(), &of_table),
        })
    }

    pub(super) fn explanation(&self, choice: &EdgeChoice) -> Result<EdgeExplanation> {
        let find = |log: Arc<ClusterLog>| {
            Some((log.edges().into_iter().find(|edge| id_of(edge) == choice.id)?, log))
        };
        let latest = self.latest.lock().clone();
        // The cached log may lack the edge, because another browser tab may have requested a shorter period. Then read the log
        // again.
        let query = FlowQuery { period_ms: choice.period_ms, with_sums: true, ..FlowQuery::default() };
        let (edge, log) = match latest.and_then(find) {
            Some(found) => found,
            None => find(Arc::new(ClusterLog::read(&self.fleet, &query)?))
                .context("the flow log no longer has these connections")?,
        };
        EdgeExplanation::new(&self.fleet, &log, &edge)
    }

    pub(super) fn nodes(&self) -> Result<Nodes> {
        let replies = self.fleet.ask(|agent: &Agent| {
            let Status { node, version, state, endpoints, conditions, .. } = agent.ask(&Request::Status)?;
            Ok(Node {
                name: node.into(),
                version,
                state,
                pods: endpoints,
                conditions,
                peers: agent.ask(&Request::Peers)?,
            })
        })?;
        let missing = replies.missing();
        Ok(Nodes { nodes: replies.by_node.into_iter().map(|(_, node)| node).collect(), missing })
    }
}

fn ends_of(edge: &Edge) -> String {
    let (source, destination) = (full_name(&edge.source), full_name(&edge.destination));
    format!("{source} {destination} {}/{}", edge.latest.server.port(), edge.latest.protocol)
}

fn id_of(edge: &Edge) -> String {
    let expired = if edge.destination.is_lookup_expired { " expired" } else { "" };
    let requests = if edge.destination.requests.is_empty() { "" } else { " requests" };
    format!("{} {:?}{expired}{requests}", ends_of(edge), edge.verdict)
}

/// Returns the hubs: workloads that connect to more than half of all workloads, and to at least [`MIN_HUB_SERVERS`].
fn hubs(edges: &[Edge]) -> BTreeSet<String> {
    let (mut all, mut servers) = (BTreeSet::new(), BTreeMap::<String, BTreeSet<String>>::new());
    for edge in edges.iter().filter(|it| [it.source.kind, it.destination.kind] == [PartyKind::Pod; 2]) {
        let [client, server] = [&edge.source, &edge.destination].map(full_name);
        all.extend([client.clone(), server.clone()]);
        servers.entry(client).or_default().insert(server);
    }
    servers.retain(|_, called| called.len() >= MIN_HUB_SERVERS && 2 * called.len() > all.len());
    servers.into_keys().collect()
}

fn routine(edge: &Edge, hubs: &BTreeSet<String>) -> Option<Routine> {
    if edge.latest.server.port() == DNS_PORT {
        Some(Routine::Dns)
    } else if edge.source.kind == PartyKind::Node && !edge.crosses_nodes {
        Some(Routine::Probe)
    } else {
        hubs.contains(&full_name(&edge.source)).then_some(Routine::Hub)
    }
}
