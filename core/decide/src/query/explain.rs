//! Implements `tartan explain`: reports whether a connection would be allowed, which rule decides, and which path its
//! packets take. The answer is computed from this node's view of the cluster, without sending packets.
//!
//! The connection passes a list of [stages](stages::STAGES). Each returns a finding, and `text` writes the answer.

mod names;
pub(super) mod path;
pub(crate) mod routing;
pub(crate) mod service;
mod service_mesh;
mod stages;
mod text;
mod trace;

use std::net::{IpAddr, SocketAddr};

use tartan_api::explain::{Explain, Explanation, Party};
use tartan_model::ObjectName;
use tartan_policy::explain::Flow;
use tartan_policy::mesh::{Addressing, Journey};

use crate::lookups::{self, Age};
use crate::query::resolve::{self, ExplainError};
use crate::{World, addresses};
pub use names::{looked_up, service_named};
use routing::RoutingState;
use service::ServiceTargets;
use stages::{STAGES, Stage, THROUGH_ENTRY};
use trace::{Finding, Trace};

/// Maximum number of a Service's pods that are evaluated.
const MAX_BACKENDS: usize = 100;

/// Returns the verdict for a connection and the reasons for it. If the names match several interfaces, a denied
/// connection is reported in preference to an allowed one.
///
/// # Errors
/// Fails if the client or the server is unknown, or if they have no address family in common. An unassigned address of a
/// Service range is an unknown server.
pub fn explain(
    world: &World,
    query: &Explain,
    routing: &impl RoutingState,
) -> Result<Explanation, ExplainError> {
    if let Party::Address(address) = query.destination
        && let Some(range) = service::unassigned_in(world, address)
    {
        return Err(ExplainError::NoService(address, range));
    }
    let mut trace = trace(world, routing, query, None)?;
    if let Some(finding) = stages::unpublished(world, &trace) {
        trace =
            Trace { findings: vec![finding], ..Trace::new(&trace.query, (trace.from, trace.flow.server)) };
    }
    Ok(text::explanation(world, &trace))
}

/// Explains a connection to a Service by that to its first backend that is denied, or else to its first backend. Returns
/// `None` if there is no backend, and no waypoint leads elsewhere.
///
/// # Errors
/// See [`explain`].
pub fn explain_service(
    world: &World,
    query: &Explain,
    ServiceTargets { service: name, endpoints: backends, entry, doubt, .. }: &ServiceTargets,
    routing: &impl RoutingState,
) -> Result<Option<Explanation>, ExplainError> {
    if backends.is_empty() {
        return Ok(
            through_waypoint(world, routing, query, name).map(|trace| text::explanation(world, &trace))
        );
    }
    let service = name.parse().ok().map(|name| Addressing::Service(name, query.port));
    let to_backend = |backend: &SocketAddr| {
        let query =
            Explain { destination: Party::Address(backend.ip()), port: backend.port(), ..query.clone() };
        let direct = trace(world, routing, &query, service.as_ref())?;
        let Some(entry) = entry else { return through_kube_proxy(world, routing, direct) };
        if entry.is_direct(world) || direct.isolation().is_some() {
            return Ok(direct);
        }
        let mut trace = Trace::new(&query, (entry.client, backend.ip()));
        trace.entry = Some(*entry);
        trace.names = lookups::names(world, &Flow { server: entry.frontend.ip(), ..trace.flow }, Age::New);
        for stage in THROUGH_ENTRY {
            let finding = stage(world, routing, &mut trace);
            trace.findings.extend(finding);
        }
        Ok(trace)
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
    if let Party::Name(name) = &query.destination {
        trace.name = Some(name.clone());
        let hint = format!(
            "{name} leads to a Service, and rules by name do not match its pods; select them by label"
        );
        trace.findings.splice(0..0, trace.is_denied().then_some(Finding::Hint(hint)));
    }
    trace.findings.splice(0..0, doubt.clone().map(Finding::Hint));
    Ok(Some(Explanation {
        server_node: None,
        allowed_backends: Some((count - denied) as u64),
        ..text::explanation(world, &trace)
    }))
}

/// Follows a connection to a Service's cluster IP, if the client's waypoint routes it to other servers.
fn through_waypoint(
    world: &World,
    routing: &dyn RoutingState,
    query: &Explain,
    service: &str,
) -> Option<Trace> {
    let service: ObjectName = service.parse().ok()?;
    let rulebook = world.policy.rulebook();
    let addresses = rulebook.routed_addresses(&service, query.port);
    let addressing = Addressing::Service(service, query.port);
    let journey = Journey::new(rulebook.engine(), addressing.clone(), None);
    for address in addresses {
        let destination = Party::Address(*address);
        if destination != query.destination && !matches!(query.destination, Party::Name(_)) {
            continue;
        }
        let Ok(mut trace) =
            trace(world, routing, &Explain { destination, ..query.clone() }, Some(&addressing))
        else {
            continue;
        };
        let route = journey.route(&Flow::from_query(query, trace.from, *address));
        if route.is_some_and(|route| route.waypoint.is_some()) {
            // No packet has the Service's address, so what later stages have found about its path does not apply.
            trace.findings.retain(|finding| matches!(finding, Finding::Mesh(_) | Finding::Isolated(_)));
            return Some(trace);
        }
    }
    None
}

fn trace(
    world: &World,
    routing: &dyn RoutingState,
    query: &Explain,
    service: Option<&Addressing>,
) -> Result<Trace, ExplainError> {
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
        Party::Name(name) => names::pairs(world, &query, name)?,
        _ => resolve::address_pairs(world, &query)?,
    };
    let traces = pairs.into_iter().map(|pair| trace_pair(world, routing, (&query, service), pair));
    let none = || ExplainError::NoFamily { from: query.source.clone(), to: query.destination.clone() };
    let (mut trace, denied, count) = first_denied(traces.collect()).ok_or_else(none)?;
    if count > 1 {
        trace.findings.insert(0, Finding::Sample { denied, count });
    }
    Ok(trace)
}

fn trace_pair(
    world: &World,
    routing: &dyn RoutingState,
    (query, service): (&Explain, Option<&Addressing>),
    pair: (IpAddr, IpAddr),
) -> Trace {
    let follow = |stages: &[Stage]| {
        let mut trace = Trace { service: service.cloned(), ..Trace::new(query, pair) };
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

/// Corrects a trace if kube-proxy masquerades the client. The server then sees the address of the client's node.
fn through_kube_proxy(
    world: &World,
    routing: &dyn RoutingState,
    mut direct: Trace,
) -> Result<Trace, ExplainError> {
    let [client, server] = direct.ends().map(|address| addresses::node_at(world, address));
    let is_remote = client != server && !addresses::is_node_address(world, direct.from);
    if is_remote
        && world.services.table().is_none()
        && !direct.is_denied()
        && let Some(node) = client.and_then(|node| addresses::node_name(world, node))
        && let Some(hint) = routing.service_masquerade(direct.from)
    {
        let masqueraded = trace(
            world,
            routing,
            &Explain { source: Party::Node(node.clone()), ..direct.query.clone() },
            None,
        )?;
        if masqueraded.is_denied_on_ingress() {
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
