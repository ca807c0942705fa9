//! Finds the entry node and the endpoints for a connection to a Service that Tartan implements.

use std::net::{IpAddr, SocketAddr};

use tartan_dataplane::services::{Frontend, Host};
use tartan_model::{Family, NodeId, Protocol};
use tartan_policy::explain::Flow;
use tartan_services::{NodeSettings, Service};

use super::{Attempt, Outcome, ServiceEntry};
use crate::bgp::has_router;
use crate::query::topology::Topology;
use crate::services::node::ZONE;
use crate::{World, addresses};

/// Where a Service sends a client's new connections.
pub(crate) struct Delivery {
    pub(crate) entry: ServiceEntry,
    /// Never empty.
    pub(crate) endpoints: Vec<SocketAddr>,
}

impl Delivery {
    /// Evaluates an attempt to connect to the frontend, if it is sent to this endpoint.
    pub(crate) fn evaluate(
        &self,
        world: &World,
        topology: &impl Topology,
        attempt: Attempt<'_>,
        endpoint: SocketAddr,
    ) -> Outcome {
        let flow = Flow { server: endpoint.ip(), port: endpoint.port(), ..attempt.flow };
        Attempt { flow, entry: Some(self.entry), ..attempt }.evaluate(world, topology)
    }
}

/// The reason why a connection reaches no endpoint.
pub(crate) enum Unserved {
    /// No Service has the address and port, or the Service may not use them.
    NoFrontend,
    SourceRanges,
    NoPool,
    NoEndpoint,
    /// The traffic policy is Local, and this entry node has no endpoint.
    NoLocalEndpoint(String),
}

/// Returns the frontend that a connection is for, and its Service.
pub(crate) fn frontend_at<'a>(
    world: &'a World,
    topology: &impl Topology,
    flow: &Flow,
) -> Option<(Frontend, &'a Service)> {
    world.services.table()?;
    let protocol = Protocol::ALL.into_iter().find(|protocol| protocol.number() == flow.protocol)?;
    let of_node = topology.node_with_address(flow.server).map(|_| Host::Node(Family::of(flow.server)));
    [Host::Address(flow.server)].into_iter().chain(of_node).find_map(|host| {
        let frontend = Frontend { host, protocol, port: flow.port };
        Some((frontend, world.services.proxy().owner(frontend)?))
    })
}

/// Returns where a connection to a frontend is sent. `holder` is the node that answers for the address to clients outside
/// the cluster, if that is known.
pub(crate) fn deliver(
    world: &World,
    topology: &impl Topology,
    flow: &Flow,
    holder: Option<NodeId>,
) -> Result<Delivery, Unserved> {
    let (frontend, service) = frontend_at(world, topology, flow).ok_or(Unserved::NoFrontend)?;
    let Flow { client: from, server: to, .. } = *flow;
    let called = topology.node_with_address(to);
    let client = topology.node_at(from);
    let entry = called.or(client).or(holder);
    let mut settings = NodeSettings::default();
    if let Some(node) = entry.and_then(|id| addresses::node(world, id)) {
        settings.node = node.name.to_string();
        settings.zone = world.objects.node_labels(&node).remove(ZONE);
    }
    let balancer = world.services.proxy().balancer_on(frontend, &settings).ok_or(Unserved::NoFrontend)?;
    if !balancer.sources.is_empty() && balancer.sources.iter().all(|range| !range.contains(from)) {
        return Err(Unserved::SourceRanges);
    }
    if client.is_none()
        && service.load_balancer_addresses().any(|it| it == to)
        && has_lost_its_pool(world, to)
    {
        return Err(Unserved::NoPool);
    }
    if balancer.is_refused {
        return Err(Unserved::NoEndpoint);
    }
    let is_remote = client.is_none() || entry != client;
    // To another node, a pod that its own node masquerades looks like any client from outside.
    let is_hidden = is_remote && topology.visible_client(from, to) != from;
    let is_pod = topology.node_of_pod(from).is_some() && !is_hidden;
    let for_outside = balancer.for_outside.filter(|_| is_remote && !is_pod);
    let masquerades = for_outside.is_none() && (balancer.masquerades_pods || !is_pod || is_remote);
    // Without a known holder, a client outside reaches some node that has an endpoint.
    let endpoints = for_outside.filter(|_| entry.is_some()).unwrap_or(balancer.endpoints);
    if endpoints.is_empty() {
        return Err(Unserved::NoLocalEndpoint(settings.node));
    }
    let entry = ServiceEntry {
        client: world.policy.assigned_address(from),
        frontend: SocketAddr::new(to, flow.port),
        node: entry.or(masquerades.then(|| world.local.id())),
        masquerades,
    };
    Ok(Delivery { entry, endpoints })
}

/// Returns true if nothing announces a LoadBalancer address. In Kubernetes or with BGP, that may not need a pool.
fn has_lost_its_pool(world: &World, address: IpAddr) -> bool {
    !world.workloads.reports_own_pods()
        && world.services.proxy().settings().pool_of(address).is_none()
        && !world.peers.with_local(&world.local).any(|node| has_router(world, &node))
}
