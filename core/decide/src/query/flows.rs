//! Describes connections for the flow log: who the ends are, what policies decide, and which path packets take.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use tartan_api::explain::RuleName;
use tartan_api::flows::{
    ConnectionKey, Decision, Description, DirectedRule, Evaluation, EvaluationQuery, Party, PartyKind,
    ProxiedRequest, StandIn,
};
use tartan_dataplane::Denial;
use tartan_model::{Cidr, Direction, NAME_SERVERS, NodeId, Path, ProtocolNumber, Verdict};
use tartan_objects::label::{Labels, texts};
use tartan_objects::network::Network;
use tartan_objects::object::PolicyObjectKind;
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Explanation, Flow, Step};
use tartan_policy::form::{Kind, Policy};
use thiserror::Error;

use crate::addresses::PodAt;
use crate::lookups::{self, Age};
use crate::policy::endpoints;
use crate::query::evaluation::{Attempt, observed};
use crate::query::gateways::departure;
use crate::query::topology::{self, Topology};
use crate::query::{denials, explain, policies};
use crate::{Choice, Scope, World, addresses};

/// The name by which the flow log shows Tartan's DNS server.
const NAME_SERVER: &str = "tartan-dns";

/// The reason why the cluster's configuration gives this node no flow log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NoFlowLog {
    #[error("no network sets `flowLog: true`")]
    Off,
    #[error("it needs connection tracking, but no network masquerades or enforces a policy")]
    Untracked,
}

/// Returns the address ranges of the networks that set `flowLog: true`.
///
/// # Errors
/// Fails if no network asks for the flow log, or if the kernel tracks no connections.
pub fn logged_ranges(world: &World) -> Result<Vec<Cidr>, NoFlowLog> {
    let logged = world.networks.iter().filter(|network| network.flow_log);
    let ranges: Vec<Cidr> = logged.flat_map(Network::ranges).collect();
    if ranges.is_empty() {
        return Err(NoFlowLog::Off);
    }
    if super::fast_path::tracks_connections(world) { Ok(ranges) } else { Err(NoFlowLog::Untracked) }
}

/// Describes a connection. Returns `None` if neither end is a pod.
pub fn describe_connection(world: &World, key: &ConnectionKey) -> Option<Description> {
    describe_allowed(world, key, Age::Established)
}

/// Describes a connection that has just begun, so that it is known whether its DNS lookup had expired.
pub fn describe_new_connection(world: &World, key: &ConnectionKey) -> Option<Description> {
    describe_allowed(world, key, Age::New)
}

fn describe_allowed(world: &World, key: &ConnectionKey, age: Age) -> Option<Description> {
    let flow = flow_of(world, key, DEFAULT_CLIENT_PORT);
    let names = || lookups::names(world, &flow, Age::Established);
    describe(world, &flow, age, || {
        decision(world, &policies::of_both_ends(world, world, &Attempt::seen(flow, &names())))
    })
}

/// Describes a request that a proxy has asked about, once for each workload that may have got it.
pub fn describe_request(
    world: &World,
    (client, target): (IpAddr, SocketAddr),
    request: &ProxiedRequest,
    verdict: Verdict,
) -> Vec<(SocketAddr, Description)> {
    let mut servers = world.policy.rulebook().service_workloads(target);
    if servers.is_empty() {
        servers.push(target);
    }
    let mut all = Vec::new();
    for server in servers {
        let flow = flow_of(
            world,
            &ConnectionKey { protocol: ProtocolNumber::TCP.0, client, server },
            DEFAULT_CLIENT_PORT,
        );
        let decide = || {
            let explanation = check(world, &flow, request);
            // A certificate or another of the Service's pods may have decided, or the policies have changed since.
            if explanation.verdict == verdict {
                decision(world, &explanation)
            } else {
                Decision::unexplained(verdict)
            }
        };
        all.extend(
            describe(world, &flow, Age::Established, decide)
                .map(|it| (server, Description { path: None, ..it })),
        );
    }
    all
}

fn check(world: &World, flow: &Flow, request: &ProxiedRequest) -> Explanation {
    if addresses::is_own_address(world, flow.client) {
        return Explanation::allowed();
    }
    let http = request.http();
    Attempt { http: http.as_ref(), ..Attempt::new(*flow, &[]) }.journey(world).explain_check(flow)
}

/// A denied packet's connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeniedPacket {
    /// The client and the server.
    pub ends: [SocketAddr; 2],
    /// True if the server sent the packet.
    pub is_reply: bool,
    pub description: Description,
}

/// Describes the connection of a denied packet. Returns `None` if neither end is a pod.
pub fn describe_denial(world: &World, denial: &Denial) -> Option<DeniedPacket> {
    let (seen, is_reply) = denials::flow_of(world, denial);
    let flow = world.policy.aliases().evaluated(seen);
    let decide = || {
        let explanation = world.policy.rulebook().explain_side(
            &flow,
            denial.direction,
            &lookups::names(world, &flow, Age::New),
        );
        match explanation.verdict {
            Verdict::Deny => decision(world, &explanation),
            // A host endpoint has denied the packet, or the policies have changed since.
            Verdict::Allow => Decision::unexplained(Verdict::Deny),
        }
    };
    let client_port = if denial.source_port.is_some() { seen.client_port } else { 0 };
    let ends = [SocketAddr::new(seen.client, client_port), SocketAddr::new(seen.server, seen.port)];
    Some(DeniedPacket { ends, is_reply, description: describe(world, &flow, Age::New, decide)? })
}

/// Evaluates the policies for many connections, and lists the rules whose use the flow log shows.
pub fn evaluate_connections(world: &World, connections: &[ConnectionKey]) -> Evaluation {
    let query = EvaluationQuery { connections: connections.to_vec(), ..EvaluationQuery::default() };
    evaluate_in(world, &topology::snapshot(world), &query)
}

/// Adds the query's assumed pods to a copy of the World, and then evaluates as [`evaluate_connections`] does.
pub fn evaluate_with_stand_ins(world: &mut World, query: &EvaluationQuery) -> Evaluation {
    let mut topology = topology::snapshot(world);
    for StandIn { address, party } in &query.stand_ins {
        let Some(network) = addresses::network_containing(world, *address) else { continue };
        let is_its = |name: &str| party.node.as_deref() == Some(name);
        let node = world.peers.with_local(&world.local).find(|node| is_its(node.name.as_str()));
        let node = node.map_or(NodeId::from_bytes([0; 16]), |node| node.id);
        topology.add_pod(*address, node, network.has_policy_to_node());
        if let Some(endpoint) = network.policy.then(|| endpoints::stand_in(*address, party)).flatten() {
            world.policy.add_stand_in(*address, endpoint);
        }
    }
    evaluate_in(world, &topology, query)
}

/// Returns the ports that this node's pods have published, each as a protocol and the pod's own address and port.
pub fn published_ports(world: &World) -> Vec<(u8, SocketAddr)> {
    let mut all = Vec::new();
    for endpoint in world.workloads.in_service() {
        // Only the node reaches a port on its loopback address.
        for port in endpoint.host_ports.iter().filter(|port| !port.address.is_some_and(|it| it.is_loopback()))
        {
            let own = |address: &IpAddr| (port.protocol.number(), SocketAddr::new(*address, port.to.get()));
            all.extend(endpoint.addresses.first().map(own));
        }
    }
    all
}

/// Returns the ID and the name of the node that has a pod's or a node's address.
pub fn node_and_name_at(world: &World, address: IpAddr) -> Option<(NodeId, String)> {
    let node = addresses::node_of(world, address).or_else(|| addresses::node_with_address(world, address))?;
    Some((node, node_name(world, node)))
}

fn evaluate_in(world: &World, topology: &impl Topology, query: &EvaluationQuery) -> Evaluation {
    let mut decisions = Vec::new();
    let mut served = BTreeSet::new();
    let requests: BTreeMap<usize, &ProxiedRequest> =
        query.requests.iter().map(|(index, it)| (*index, it)).collect();
    for (index, key) in query.connections.iter().enumerate() {
        let names = query.names.get(index).map_or(&[][..], Vec::as_slice);
        let attempt = Attempt::seen(flow_of(world, key, DEFAULT_CLIENT_PORT), names);
        if let Some(request) = requests.get(&index) {
            decisions.push(decision(world, &check(world, &attempt.flow, request)));
            continue;
        }
        let entrance = query.entrances.get(index).and_then(Option::as_ref);
        let (outcome, is_served) = observed::evaluate(world, topology, attempt, entrance);
        decisions.push(decision(world, &outcome.policies));
        served.extend(is_served.then_some(index));
    }
    let mut rules = BTreeSet::new();
    for policy in world.policy.rulebook().enforced_policies().filter(|policy| is_observable(world, policy)) {
        for direction in Direction::ALL {
            let named =
                |number| DirectedRule { direction, rule: policies::rule_name(world, &policy.id, number) };
            rules.extend(
                policy.rules(direction).unwrap_or_default().iter().map(|rule| named(Some(rule.number))),
            );
        }
    }
    Evaluation {
        decisions,
        served,
        has_host_endpoints: !world.policy.hosts().all().is_empty(),
        rules: rules.into_iter().collect(),
    }
}

/// Returns false for policies that Istio enforces or that may decide about nodes' own traffic, which the log lacks.
fn is_observable(world: &World, policy: &Policy) -> bool {
    match policy.id.kind {
        Kind::Object(PolicyObjectKind::GlobalNetworkPolicy) => world.policy.hosts().all().is_empty(),
        Kind::Object(PolicyObjectKind::AuthorizationPolicy) | Kind::Waypoint => false,
        Kind::Object(_) | Kind::NetworkPolicy => true,
    }
}

fn flow_of(world: &World, key: &ConnectionKey, client_port: u16) -> Flow {
    let ConnectionKey { protocol, client, server } = *key;
    world.policy.aliases().evaluated(Flow {
        client,
        server: server.ip(),
        protocol,
        port: server.port(),
        client_port,
    })
}

fn decision(world: &World, explanation: &Explanation) -> Decision {
    let named = |step: &Step| DirectedRule {
        direction: step.direction,
        rule: RuleName { source: None, ..policies::rule_name(world, &step.policy, step.rule) },
    };
    let matched = explanation.steps.iter().filter(|step| step.action.is_some() || step.needs_proxy);
    Decision {
        verdict: explanation.verdict,
        rule: explanation.decisive.as_ref().map(named),
        matched: matched.map(named).collect(),
        is_explained: true,
    }
}

fn describe(world: &World, flow: &Flow, age: Age, decide: impl FnOnce() -> Decision) -> Option<Description> {
    let [client, mut server] = [flow.client, flow.server].map(|address| owner(world, address));
    if ![&client, &server].iter().any(|end| matches!(end.party.kind, PartyKind::Pod | PartyKind::UnknownPod))
    {
        return None;
    }
    if NAME_SERVERS.contains(&flow.server) {
        server.party.name = NAME_SERVER.parse().ok();
    } else if server.party.kind == PartyKind::Outside {
        server.party.is_lookup_expired =
            lookups::name_server(world, flow, &mut server.party) && age == Age::New;
        if let Some(Ok((_, source))) = departure(world, flow.client, flow.server).map(|it| it.outcome) {
            server.party.egress_address = Some(source);
        }
    }
    server.party.tunnel_ports = world.policy.rulebook().ports_in_tunnel(flow);
    let remote = |end: &Owner, address| {
        let node = end.node.filter(|node| *node != world.local.id())?;
        path_to(world, node, address)
    };
    Some(Description {
        path: remote(&server, flow.server).or_else(|| remote(&client, flow.client)),
        since: [client.since_ms, server.since_ms],
        parties: [client.party, server.party],
        decision: decide(),
    })
}

struct Owner {
    party: Party,
    node: Option<NodeId>,
    since_ms: u64,
}

fn owner(world: &World, address: IpAddr) -> Owner {
    let other = |kind, node: Option<NodeId>| {
        let party = Party { kind, node: node.map(|node| node_name(world, node)), ..Party::default() };
        Owner { party, node, since_ms: 0 }
    };
    if let Some(pod) = addresses::pod_at(world, address).and_then(|pod| pod_owner(world, &pod)) {
        pod
    } else if let Some(node) = addresses::node_with_address(world, address) {
        other(PartyKind::Node, Some(node))
    } else if let Some(network) = addresses::network_containing(world, address) {
        // In a segment, every node has the pool's gateway address.
        let is_gateway =
            network.is_segment() && network.ranges().any(|pool| tartan_ipam::gateway(&pool) == address);
        match is_gateway {
            true => other(PartyKind::Node, Some(world.local.id())),
            false => other(PartyKind::UnknownPod, addresses::node_of(world, address)),
        }
    } else {
        other(PartyKind::Outside, None)
    }
}

fn pod_owner(world: &World, PodAt { node, key, name: pod }: &PodAt<'_>) -> Option<Owner> {
    let owner = |labels: &Labels, since_ms| {
        let party = Party {
            kind: PartyKind::Pod,
            namespace: Some(pod.namespace.to_string()),
            pod: Some(pod.name.to_string()),
            workload: None,
            node: Some(node_name(world, *node)),
            labels: texts(labels),
            ..Party::default()
        };
        Owner { party, node: Some(*node), since_ms }
    };
    if *node == world.local.id() {
        let endpoint = &world.workloads.endpoint(key)?.endpoint;
        return Some(owner(&world.workloads.labels_of(endpoint), endpoint.since_ms));
    }
    let remote = world.workloads.remote_endpoint(*node, key, &world.networks, &world.ipam)?;
    Some(owner(remote.labels, world.workloads.published_at(node, key)?.since_ms))
}

fn node_name(world: &World, node: NodeId) -> String {
    if node == world.local.id() { world.local.name().to_string() } else { world.peers.name_of(&node) }
}

/// Returns the path to a pod's address on another node.
fn path_to(world: &World, node: NodeId, address: IpAddr) -> Option<Path> {
    let Some(Choice::Peer(choice)) = world.decide(&Scope::Peer(node)).choice else { return None };
    choice
        .routes
        .iter()
        .find(|routes| explain::path::leads_to(routes, address))
        .map(|routes| routes.selected.path)
}
