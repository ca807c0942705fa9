//! Implements `tartan explain`: reports whether a connection would be allowed, which rule decides, and which path its
//! packets take. The answer is computed from this node's view of the cluster, without sending packets.
//!
//! The connection passes a list of [stages](stages::STAGES). Each returns a finding, and `text` writes the answer.

mod names;
pub(super) mod path;
pub(crate) mod routing;
pub(crate) mod service;
mod stages;
mod text;
mod trace;

use std::net::{IpAddr, SocketAddr};

use tartan_api::explain::{Explain, Explanation, Party};

use tartan_model::NodeName;

use crate::query::resolve::{self, ExplainError};
use crate::{World, addresses};
use routing::RoutingState;
use service::ServiceTargets;
use stages::{STAGES, Stage};
use trace::{Finding, Trace};

/// Maximum number of a Service's pods that are evaluated.
const MAX_BACKENDS: usize = 100;

/// Returns the verdict for a connection and the reasons for it. If the names match several interfaces, a denied
/// connection is reported in preference to an allowed one.
///
/// # Errors
/// Fails if the client or the server is unknown, or if they have no address family in common.
pub fn explain(
    world: &World,
    query: &Explain,
    routing: &impl RoutingState,
) -> Result<Explanation, ExplainError> {
    Ok(text::explanation(world, &trace(world, routing, query)?))
}

/// Explains a connection to a Service by that to its first backend that is denied, or else to its first backend. Returns
/// `None` if there is no backend.
///
/// # Errors
/// See [`explain`].
pub fn explain_service(
    world: &World,
    query: &Explain,
    ServiceTargets { service: name, endpoints: backends, masqueraded_by, doubt, .. }: &ServiceTargets,
    routing: &impl RoutingState,
) -> Result<Option<Explanation>, ExplainError> {
    let to_backend = |backend: &SocketAddr| {
        let query =
            Explain { destination: Party::Address(backend.ip()), port: backend.port(), ..query.clone() };
        masqueraded(world, routing, trace(world, routing, &query)?, masqueraded_by.as_ref())
    };
    let traces = backends.iter().take(MAX_BACKENDS).map(to_backend).collect::<Result<_, _>>()?;
    let Some((mut trace, denied, count)) = first_denied(traces) else { return Ok(None) };
    let mut backends = match backends.len() {
        1 => String::from("1 pod"),
        all if all > count => format!("{all} pods, {count} of which were evaluated"),
        all => format!("{all} pods"),
    };
    if (1..count).contains(&denied) {
        backends += &format!(", {denied} of which are denied");
    }
    trace.findings.insert(0, Finding::Service { name: name.clone(), backends, port: trace.query.port });
    trace.findings.splice(0..0, doubt.clone().map(Finding::Hint));
    Ok(Some(Explanation {
        allowed_backends: Some((count - denied) as u64),
        ..text::explanation(world, &trace)
    }))
}

fn trace(world: &World, routing: &dyn RoutingState, query: &Explain) -> Result<Trace, ExplainError> {
    let assigned = |party: &Party| match party {
        Party::Address(address) => Party::Address(world.policy.assigned_address(*address)),
        other => other.clone(),
    };
    let query = Explain {
        source: assigned(&query.source),
        destination: assigned(&query.destination),
        ..query.clone()
    };
    let pairs = match &query.destination {
        Party::Name(name) => Vec::from_iter(names::pair(world, &query, name)?),
        _ => resolve::address_pairs(world, &query)?,
    };
    let traces = pairs.into_iter().map(|pair| trace_pair(world, routing, &query, pair));
    let none = || ExplainError::NoFamily { from: query.source.clone(), to: query.destination.clone() };
    let (mut trace, denied, count) = first_denied(traces.collect()).ok_or_else(none)?;
    if count > 1 {
        trace.findings.insert(0, Finding::Sample { denied, count });
    }
    Ok(trace)
}

fn trace_pair(world: &World, routing: &dyn RoutingState, query: &Explain, pair: (IpAddr, IpAddr)) -> Trace {
    let follow = |stages: &[Stage]| {
        let mut trace = Trace::new(query, pair);
        for stage in stages {
            let finding = trace.isolation().is_none().then(|| stage(world, routing, &mut trace)).flatten();
            trace.findings.extend(finding);
        }
        trace
    };
    let (trace, [_, untranslated @ ..]) = (follow(&STAGES), STAGES);
    // A client on another node passes that node's policies before its destination is translated. An ingress denial does
    // not count there, because the policies for this node's own ports do not apply to a forwarded connection.
    let at_client = (trace.flow.client != trace.from).then(|| follow(&untranslated));
    at_client.filter(|it| it.is_denied() && !it.is_denied_on_ingress()).unwrap_or(trace)
}

/// Corrects a trace if this node or kube-proxy masquerades the client. The server then sees a node's address.
fn masqueraded(
    world: &World,
    routing: &dyn RoutingState,
    mut direct: Trace,
    by: Option<&NodeName>,
) -> Result<Trace, ExplainError> {
    let [client, server] = direct.ends().map(|address| addresses::node_at(world, address));
    let is_remote = client != server && !addresses::is_node_address(world, direct.from);
    let own = client
        .and_then(|node| addresses::node_name(world, node))
        .filter(|_| is_remote && world.services.table().is_none());
    // Masquerading follows the policies of the node that does it.
    let is_later =
        |node: &&NodeName| server.and_then(|server| addresses::node_name(world, server)) != Some(*node);
    let hint = |node: &NodeName| format!("the pod sees the address of node {node}, not the client's");
    if client.is_none() && !direct.is_denied() {
        direct.findings.extend(by.filter(|node| !is_later(node)).map(hint).map(Finding::Hint));
    }
    let by_tartan = by.filter(is_later).map(|node| (node, hint(node)));
    let by = by_tartan.filter(|_| !direct.is_denied() || direct.is_denied_on_ingress());
    if let Some((node, hint)) = by
        .clone()
        .or_else(|| own.filter(|_| !direct.is_denied()).zip(routing.service_masquerade(direct.from)))
    {
        let masqueraded =
            trace(world, routing, &Explain { source: Party::Node(node.clone()), ..direct.query.clone() })?;
        if by.is_some() || masqueraded.is_denied_on_ingress() {
            direct = Trace { from: direct.from, ..masqueraded };
        }
        direct.findings.insert(0, Finding::Hint(hint));
    }
    Ok(direct)
}

/// Returns the first denied trace, or else the first one between two different ends, with the numbers of denied traces and of all.
fn first_denied(traces: Vec<Trace>) -> Option<(Trace, usize, usize)> {
    let (denied, count) = (traces.iter().filter(|trace| trace.is_denied()).count(), traces.len());
    Some((
        traces.into_iter().min_by_key(|trace| (!trace.is_denied(), trace.from == trace.flow.server))?,
        denied,
        count,
    ))
}
