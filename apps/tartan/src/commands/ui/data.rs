//! The data that the page asks for. `apps/tartan/ui/api.js` has the same types.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tartan_api::flows::FlowQuery;
use tartan_api::rpc::Request;
use tartan_api::verb::{ConditionRow, PeerRow, Status};
use tartan_flows::Edge;
use tartan_flows::suggest::full_name;
use tartan_model::HealthState;

use super::explanation::EdgeExplanation;
use crate::client::agent::Agent;
use crate::client::fleet::Fleet;
use crate::commands::flows::{ClusterLog, EdgeRow, FlowRow, Reach, ServiceNames};

/// The number of connections in the page's table.
const TABLE_ROWS: usize = 100;

pub(super) struct Data {
    fleet: Fleet,
    services: Mutex<ServiceNames>,
    /// The latest answer, in which an edge that the user selects is looked up.
    latest: Mutex<Option<Arc<ClusterLog>>>,
}

#[derive(Serialize)]
pub(super) struct Traffic {
    /// All edges of the period. The page filters them itself.
    edges: Vec<PageEdge>,
    /// The newest connections that match the filters.
    flows: Vec<FlowRow>,
    has_more_flows: bool,
    reach: Reach,
}

#[derive(Serialize)]
struct PageEdge {
    id: String,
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
        Data { fleet, services: Mutex::default(), latest: Mutex::default() }
    }

    pub(super) fn traffic(&self, query: FlowQuery) -> Result<Traffic> {
        let log = Arc::new(ClusterLog::read(
            &self.fleet,
            &FlowQuery { limit: TABLE_ROWS, with_sums: true, ..query },
        )?);
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = Some(log.clone());
        let (flows, mut services) =
            (log.flows(), self.services.lock().unwrap_or_else(PoisonError::into_inner));
        Ok(Traffic {
            edges: log
                .edges()
                .iter()
                .map(|edge| PageEdge { id: id_of(edge), row: EdgeRow::new(edge) })
                .collect(),
            flows: flows
                .iter()
                .rev()
                .take(TABLE_ROWS)
                .map(|flow| FlowRow::new(flow, &mut services, log.agent()))
                .collect(),
            has_more_flows: flows.len() > TABLE_ROWS || log.is_truncated(),
            reach: log.reach(),
        })
    }

    pub(super) fn explanation(&self, choice: &EdgeChoice) -> Result<EdgeExplanation> {
        let find = |log: Arc<ClusterLog>| {
            Some((log.edges().into_iter().find(|edge| id_of(edge) == choice.id)?, log))
        };
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner).clone();
        // Another tab may have asked for a shorter period since.
        let query = FlowQuery { period_ms: choice.period_ms, with_sums: true, ..FlowQuery::default() };
        let (edge, log) = match latest.and_then(find) {
            Some(found) => found,
            None => find(Arc::new(ClusterLog::read(&self.fleet, &query)?))
                .context("the flow log no longer has these connections")?,
        };
        EdgeExplanation::new(&log, &edge)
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

fn id_of(edge: &Edge) -> String {
    let (source, destination) = (full_name(&edge.source), full_name(&edge.destination));
    format!(
        "{source} {destination} {}/{} {:?}",
        edge.latest.server.port(),
        edge.latest.protocol,
        edge.verdict
    )
}
