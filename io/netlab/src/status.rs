//! Lists the labs, and reports the status of a lab's nodes and pods.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use tartan_api::rpc::Request;
use tartan_api::verb::{EndpointRow, Status};
use tartan_model::PodName;

use crate::agent;
use crate::down::{labs, namespaces};
use crate::fault::Fault;
use crate::names::{LabName, LabNode, Place};
use crate::router::Router;
use crate::state::{self, NodeState, State};

/// Time after which an agent that has not replied counts as unresponsive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A row of `tartan lab list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LabRow {
    /// The lab's name.
    pub name: LabName,
    /// Number of nodes in the lab.
    pub nodes: usize,
    /// Number of pods in the lab.
    pub pods: usize,
}

/// The output of `tartan lab status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LabStatus {
    /// The lab's name.
    pub name: LabName,
    pub nodes: Vec<NodeRow>,
    /// The lab's BGP routers.
    pub routers: Vec<Router>,
    pub pods: Vec<PodRow>,
    /// The injected faults that are currently active.
    pub faults: Vec<Fault>,
}

/// A node of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeRow {
    pub name: LabNode,
    /// The node's underlay address.
    pub address: IpAddr,
    /// The NAT router in front of the node, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub behind_nat: Option<LabNode>,
    /// True if the node's agent replies and reports that it is healthy.
    pub healthy: bool,
    /// The agent's process ID, or `None` if the agent is not running.
    pub pid: Option<i32>,
}

/// A pod of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PodRow {
    pub name: PodName,
    /// The node that hosts the pod.
    pub node: LabNode,
    /// The pod's addresses as reported by the agent or, if the agent does not reply, as returned by the CNI plugin.
    pub addresses: Vec<IpAddr>,
}

/// Lists the labs that are up or only partly removed.
///
/// # Errors
/// Fails if the directory of labs or of network namespaces cannot be read.
pub fn list() -> Result<Vec<LabRow>> {
    labs()?.into_iter().map(row).collect()
}

/// Returns the status of a lab's nodes and pods.
///
/// # Errors
/// Fails if the lab is not up.
pub fn status(lab: &LabName) -> Result<LabStatus> {
    let state = state::load(lab)?;
    let answers = ask_all(&state);
    let known: BTreeMap<&PodName, &Vec<IpAddr>> =
        answers.iter().flat_map(|answer| &answer.endpoints).map(|row| (&row.pod, &row.addresses)).collect();
    let pods = state.pods.iter().map(|pod| PodRow {
        name: pod.name.clone(),
        node: pod.node.clone(),
        addresses: known.get(&pod.name).map_or(&pod.addresses, |addresses| addresses).clone(),
    });
    let mut pods: Vec<PodRow> = pods.collect();
    // Compare name lengths first, so that p10 sorts after p9.
    pods.sort_by_key(|pod| (pod.name.namespace.clone(), pod.name.name.as_str().len(), pod.name.name.clone()));
    let nodes = state.nodes.iter().zip(&answers).map(|(node, answer)| NodeRow {
        name: node.name.clone(),
        address: node.address,
        behind_nat: node.behind.clone(),
        healthy: answer.healthy,
        pid: agent::pid(lab, &node.name).map(nix::unistd::Pid::as_raw),
    });
    let (name, nodes) = (state.name.clone(), nodes.collect());
    Ok(LabStatus { name, nodes, routers: state.routers, pods, faults: state.faults })
}

/// Counts a lab's nodes and pods by their namespaces, which exist even if the lab's state file is gone.
fn row(name: LabName) -> Result<LabRow> {
    let places: Vec<Place> = namespaces(&name)?.iter().filter_map(|netns| name.place(netns)).collect();
    // Without the state file, routers are counted as nodes.
    let state = state::load(&name).ok();
    let is_router =
        |place: &str| state.iter().flat_map(State::router_names).any(|name| name.as_str() == place);
    let nodes = places.iter().filter(|place| matches!(place, Place::Node(node) if !is_router(node))).count();
    let pods = places.iter().filter(|place| matches!(place, Place::Pod(_))).count();
    Ok(LabRow { name, nodes, pods })
}

/// One agent's health and endpoints. Has default values if the agent does not reply.
#[derive(Default)]
struct AgentReport {
    healthy: bool,
    endpoints: Vec<EndpointRow>,
}

fn ask_all(state: &State) -> Vec<AgentReport> {
    let ask = |node: &NodeState| {
        let status: Result<Status> = agent::ask(&state.name, &node.name, &Request::Status, RESPONSE_TIMEOUT);
        let Ok(status) = status else { return AgentReport::default() };
        let endpoints =
            agent::ask(&state.name, &node.name, &Request::Endpoints, RESPONSE_TIMEOUT).unwrap_or_default();
        AgentReport { healthy: status.healthy, endpoints }
    };
    thread::scope(|scope| {
        let asked: Vec<_> = state.nodes.iter().map(|node| scope.spawn(move || ask(node))).collect();
        asked.into_iter().map(|thread| thread.join().unwrap_or_default()).collect()
    })
}
