//! The stages of `explain`, in the order in which a packet passes them.

use tartan_api::explain::{Explain, Party};
use tartan_model::{Direction, Path, Protocol};
use tartan_policy::explain::{Explanation, Flow};
use tartan_policy::request::{Certificate, NormalizedRequest, ProxyRequest};

use super::path::{self, PathReport};
use super::routing::RoutingState;
use super::trace::{Finding, Trace};
use crate::query::topology::Topology;
use crate::query::{fast_path, forecast, forwarding, proxy, resolve};
use crate::{World, addresses, segment};

/// A stage may translate the trace's flow, and returns what it has found.
pub(super) type Stage = fn(&World, &dyn RoutingState, &mut Trace) -> Option<Finding>;

pub(super) const STAGES: [Stage; 12] = [
    translate_destination,
    group_address,
    isolate,
    super::names::look_up,
    egress_policy,
    translate_source,
    find_path,
    ingress_policy,
    forwarding_policy,
    obstacle,
    doubt,
    flow_cache,
];

/// The stages that remain after the entry node of a Service.
pub(super) const AFTER_ENTRY: [Stage; 5] = [find_path, endpoint_policy, obstacle, doubt, flow_cache];

fn endpoint_policy(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    if trace.is_denied() {
        return None;
    }
    request_policy(world, trace).or_else(|| policy_at(world, trace, Direction::Ingress)).map(Finding::Policy)
}

/// Follows a host port of this node to its pod.
fn translate_destination(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    let [from, to] = trace.ends();
    let (port, pod) = resolve::published_port(world, to, &trace.query)?;
    // The client's node does not know about the pod, so it masquerades the connection like any other to this node.
    let seen = world.visible_client(from, to);
    trace.pre_dnat = Some(Flow::from_query(&trace.query, seen, to));
    trace.flow = Flow::from_query(&Explain { port: port.to.get(), ..trace.query.clone() }, seen, pod);
    Some(Finding::HostPort(port))
}

fn group_address(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    let hint = "this result does not show which pods receive the packet: each receiver is evaluated separately; run explain \
                with each pod as the destination";
    matches!(trace.query.destination, Party::Address(address) if forecast::is_group_address(world, address))
        .then(|| Finding::Hint(hint.into()))
}

fn isolate(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    resolve::isolation_reason(world, trace.flow.client, trace.flow.server).map(Finding::Isolated)
}

fn egress_policy(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    // The evaluation of a request covers both ends.
    request_policy(world, trace).or_else(|| policy_at(world, trace, Direction::Egress)).map(Finding::Policy)
}

fn translate_source(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    let seen = world.visible_client(trace.flow.client, trace.flow.server);
    (seen != trace.flow.client).then_some(Finding::Masqueraded(seen))
}

fn find_path(world: &World, routing: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    let (from, to) = (trace.flow.client, trace.flow.server);
    let report = path::path_between(world, from, to, routing);
    Some(Finding::Path(PathReport {
        problem: report.problem.or_else(|| path::dead_path(world, from, to, routing)),
        ..report
    }))
}

fn ingress_policy(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    let is_due = !trace.is_denied() && request_policy(world, trace).is_none();
    is_due.then(|| policy_at(world, trace, Direction::Ingress))?.map(Finding::Policy)
}

fn forwarding_policy(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    let pre_dnat = trace.pre_dnat.as_ref().unwrap_or(&trace.flow);
    let (node, result) =
        (!trace.is_denied()).then(|| forwarding::denying_node(world, world, &trace.flow, pre_dnat))??;
    Some(Finding::NotForwarded(node, result))
}

fn obstacle(_: &World, routing: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    (!trace.is_denied()).then(|| routing.obstacle(&trace.query, trace.ends()))?.map(Finding::Obstacle)
}

fn doubt(_: &World, routing: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    (!trace.is_denied()).then(|| routing.doubt(trace.ends(), trace.problem().is_some()))?.map(Finding::Hint)
}

/// The sleeve, WireGuard, Open vSwitch, IPsec without VXLAN and connections to the node itself always take the kernel's path.
fn flow_cache(world: &World, routing: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    let (ends @ [from, to], report) = (trace.ends(), trace.path()?);
    let mut local =
        ends.into_iter().filter(|end| addresses::node_at(world, *end) == Some(world.local.id())).peekable();
    let has_path = match report.path {
        Some(Path::WireGuard | Path::Sleeve | Path::Relay) => false,
        Some(Path::Direct) => !report.is_encrypted,
        Some(Path::Vxlan) => segment::datapath(world).is_none(),
        None => true,
    };
    let is_cached = [Protocol::Tcp, Protocol::Udp].map(Protocol::number).contains(&trace.flow.protocol)
        && from != to
        && trace.flow.port != tartan_dataplane::name_server::PORT
        && has_path
        && local.peek().is_some()
        && local.all(|address| fast_path::pod_link(world, address).is_some_and(|link| routing.caches(link)));
    is_cached.then_some(Finding::Cached)
}

fn policy_at(world: &World, Trace { flow, names, .. }: &Trace, side: Direction) -> Option<Explanation> {
    let is_evaluated = world.evaluated_directions(flow).0.contains(&side);
    is_evaluated.then(|| world.policy.rulebook().explain_side(&world.flow_at(side, flow), side, names))
}

/// Evaluates the query's HTTP request from a client without a certificate. Returns `None` if there is no request, or no
/// proxy that could evaluate it.
fn request_policy(world: &World, Trace { query, flow, .. }: &Trace) -> Option<Explanation> {
    let http = query.http.as_ref().filter(|_| flow.protocol == Protocol::Tcp.number())?;
    let request = ProxyRequest {
        http: Some(NormalizedRequest::from(http)),
        by_istio: proxy::has_istio_proxy(world, flow.server),
    };
    let rulebook = world.policy.rulebook();
    match world.evaluated_directions(flow).0.as_slice() {
        [_, _] if world.flow_at(Direction::Ingress, flow) == *flow => {
            Some(rulebook.explain_request(flow, &Certificate::None, &request))
        }
        // A failsafe rule of the client's node allows egress, so only the server's rules are evaluated.
        [Direction::Ingress] => {
            let rules = rulebook.request_rules(flow, &Certificate::None);
            let (verdict, decisive) = rules.evaluate(&request);
            let steps = decisive.cloned().into_iter().collect();
            Some(Explanation { verdict, decisive: decisive.cloned(), steps, allowed_requests: Vec::new() })
        }
        _ => None,
    }
}
