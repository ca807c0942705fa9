//! The stages of `explain`, in the order in which a packet passes them.

use tartan_api::explain::{Explain, Party};
use tartan_model::{Path, Protocol};
use tartan_policy::explain::Flow;
use tartan_policy::mesh::Addressing;

use super::path::{self, PathReport};
use super::routing::RoutingState;
use super::service_mesh;
use super::trace::{Finding, Trace};
use crate::networks::egress;
use crate::query::evaluation::Attempt;
use crate::query::gateways::{Departure, departure};
use crate::query::topology::Topology;
use crate::query::{fast_path, forecast, forwarding, resolve};
use crate::{World, addresses, segment};

/// A stage may translate the trace's flow, and returns what it has found.
pub(super) type Stage = fn(&World, &dyn RoutingState, &mut Trace) -> Option<Finding>;

pub(super) const STAGES: [Stage; 11] = [
    translate_destination,
    group_address,
    isolate,
    super::names::look_up,
    evaluate_policies,
    translate_source,
    find_path,
    obstacle,
    doubt,
    route_replies,
    flow_cache,
];

/// The stages for a connection through the entry node of a Service.
pub(super) const THROUGH_ENTRY: [Stage; 5] = [evaluate_policies, find_path, obstacle, doubt, flow_cache];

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

/// Finds out whether an outside machine connects directly to a pod of a closed network.
pub(super) fn unpublished(world: &World, trace: &Trace) -> Option<Finding> {
    let Flow { client, server, .. } = trace.flow;
    // A closed network admits another node only from its uplink's addresses.
    let node = addresses::node_with_address(world, client).and_then(|node| addresses::node(world, node));
    let is_admitted = node.is_some_and(|node| {
        node.all_addresses().any(|own| own == client) || addresses::node_of(world, server) == Some(node.id)
    });
    if trace.pre_dnat.is_some()
        || trace.isolation().is_some()
        || is_admitted
        || addresses::node_with_address(world, server).is_some()
        || addresses::network_containing(world, client).is_some()
    {
        return None;
    }
    let reason = format!(
        "other machines reach this pod only at published ports and Services, regardless of policy; name such a port as the \
         destination, or add {client} to the network's masqueradeExempt"
    );
    egress::egress_rules(world)?.is_closed(client, server).then_some(Finding::Isolated(reason))
}

fn evaluate_policies(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    let Trace { flow, pre_dnat, entry, .. } = *trace;
    let addressing = match &trace.service {
        Some(service) => service.clone(),
        None if pre_dnat.is_some() || entry.is_some() => Addressing::Frontend,
        None => world.policy.rulebook().addressing(&trace.query, &flow),
    };
    let http = trace.query.http.as_ref();
    let attempt = Attempt { flow, names: &trace.names, pre_dnat, entry, addressing: &addressing, http };
    trace.outcome = attempt.evaluate(world, world);
    let way = service_mesh::describe(world, &attempt, trace.outcome.is_denied());
    trace.findings.extend(way.map(Finding::Mesh));
    trace.flow = trace.outcome.arriving;
    let node = addresses::node_name(world, trace.outcome.masquerader?)?;
    let is_hidden = addresses::is_node_address(world, trace.flow.client);
    let rest = if is_hidden { "not the client's" } else { "but its policies see the client's" };
    Some(Finding::Hint(format!("the pod sees the address of node {node}, {rest}")))
}

fn translate_source(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    if let Some(Departure { gateway, outcome }) = departure(world, trace.flow.client, trace.flow.server) {
        return match outcome {
            _ if trace.is_denied() => None,
            Ok((node, source)) => {
                let node = addresses::node_name(world, node)?;
                Some(Finding::Egress(source, format!("EgressGateway {gateway} on node {node}")))
            }
            Err(reason) => {
                Some(Finding::Obstacle(format!("EgressGateway {gateway} drops the connection: {reason}")))
            }
        };
    }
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

fn obstacle(world: &World, routing: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    if trace.is_denied() {
        return None;
    }
    if let Some(cause) = routing.obstacle(&trace.query, trace.ends()) {
        return Some(Finding::Obstacle(cause));
    }
    // The entry node's firewall sees the client before it is masqueraded.
    let entry = trace.entry.filter(|entry| entry.node == Some(world.local.id()));
    let flow = Flow { client: entry.map_or(trace.flow.client, |entry| entry.client), ..trace.flow };
    let connection = forwarding::forwarded(world, &flow, entry.is_some())?;
    routing.dropping_rule(connection).map(Finding::Obstacle)
}

fn doubt(_: &World, routing: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    (!trace.is_denied()).then(|| routing.doubt(trace.ends(), trace.problem().is_some()))?.map(Finding::Hint)
}

/// Warns if the connection's egress gateway may lose packets or their replies.
fn route_replies(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    if trace.is_denied() {
        return None;
    }
    let name = departure(world, trace.flow.client, trace.flow.server)?.gateway;
    let gateway = world.gateways.all().iter().find(|gateway| gateway.name == *name)?;
    let warning = gateway.warnings.first().or(world.gateways.steering().doubts.get(name))?;
    Some(Finding::Hint(format!("EgressGateway {name}: {warning}")))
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
        && departure(world, from, to)
            .is_none_or(|it| it.outcome.is_ok_and(|(node, _)| node == world.local.id()))
        && trace.flow.port != tartan_dataplane::name_server::PORT
        && has_path
        && local.peek().is_some()
        && local.all(|address| fast_path::pod_link(world, address).is_some_and(|link| routing.caches(link)));
    is_cached.then_some(Finding::Cached)
}
