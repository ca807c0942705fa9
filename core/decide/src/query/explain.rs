//! Why a connection may be or may not, from what this node knows of the whole cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_api::explain::{Explain, Explanation, Layer, Party, Place, RuleName, Step};
use tartan_api::verb::RouteRow;
use tartan_model::{
    Cidr, Direction, Family, Mtu, NetworkName, NodeId, NodeName, ObjectName, Path, PodName, PolicyName,
    Verdict,
};
use tartan_objects::call::HttpRequest;
use tartan_objects::meta::Annotations;
use tartan_objects::network::Network;
use tartan_objects::object::PolicyObject;
use tartan_policy::explain::{self as walked, Flow};
use tartan_policy::form::{Action, Kind, PolicyId};
use tartan_policy::request::{Certificate, NormalizedRequest, ProxyRequest};
use thiserror::Error;

use crate::bgp::gaps;
use crate::policy::endpoints::EndpointId;
use crate::query::places::Places;
use crate::query::{calls, ends, forwarding};
use crate::{Choice, Decision, PeerRoutes, Scope, World, addresses, paths};

/// Requests come over TCP.
const TCP: u8 = 6;

/// Why nothing can be said.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Unexplained {
    /// There is no such pod.
    #[error(
        "the agent knows no pod {0}; check its name and namespace by `tartan endpoints` on its node. For a pod with `hostNetwork` write node:NAME"
    )]
    NoPod(PodName),
    /// There is no such pod, but it may be on another node in a network without policy.
    #[error(
        "this node knows no pod {0}: without `policy: true` it does not know the pods of other nodes. Write its address instead, which `tartan endpoints` shows on its node"
    )]
    NoLocalPod(PodName),
    /// There is no such node.
    #[error("there is no node {0}; `tartan nodes` lists them")]
    NoNode(NodeName),
    /// The two have no addresses of one family.
    #[error("{from} and {to} have no address family in common")]
    NoFamily {
        /// The client.
        from: Party,
        /// The server.
        to: Party,
    },
}

/// What a node knows of the ways to others, beside the cluster's state.
pub trait Ways {
    /// The route that the node takes to an address, if a routing protocol has learned it.
    fn learned_route(&self, to: IpAddr) -> Option<RouteRow>;

    /// What is wrong with the path to another node, for packets of a network and family.
    fn path_error(&self, node: &NodeId, network: &NetworkName, family: Family) -> Option<String>;

    /// A router outside with which the node should have a BGP session, and has none.
    fn missing_router(&self) -> Option<IpAddr>;
}

/// The way of packets that start on this node.
#[derive(Default)]
struct Way {
    path: Option<Path>,
    is_encrypted: bool,
    /// The largest packet.
    mtu: Option<Mtu>,
    route: Option<RouteRow>,
    /// Why packets are lost.
    problem: Option<String>,
    /// Why they may be lost.
    hint: Option<String>,
}

/// What becomes of a connection, and why.
///
/// # Errors
/// When one of its ends is not known.
pub fn explain(world: &World, asked: &Explain, ways: &impl Ways) -> Result<Explanation, Unexplained> {
    let ends = ends::address_pairs(world, asked)?;
    let count = ends.len();
    let (denied, allowed): (Vec<Explanation>, Vec<Explanation>) = ends
        .into_iter()
        .map(|ends| explain_call(world, asked, ends, ways))
        .partition(|told| told.verdict == Verdict::Deny);
    let refused = denied.len();
    let first = denied.into_iter().chain(allowed).next();
    let none = || Unexplained::NoFamily { from: asked.source.clone(), to: asked.destination.clone() };
    let mut told = first.ok_or_else(none)?;
    if count > 1 {
        told.reason = format!(
            "several interfaces have these names, and {refused} of {count} connections between them are denied; \
             this one: {}",
            told.reason
        );
    }
    Ok(told)
}

/// What becomes of a connection to an address, which may be a node's with a port that leads to a pod.
fn explain_call(
    world: &World,
    asked: &Explain,
    (from, to): (IpAddr, IpAddr),
    ways: &impl Ways,
) -> Explanation {
    let Some((port, pod)) = ends::published_port(world, to, asked) else {
        return explain_addresses(world, asked, (from, to), None, ways);
    };
    // The client's node judges before it gives the connection its own address, and knows nothing of the pod.
    let seen = world.seen(from, to);
    if seen != from {
        let sent = explain_addresses(world, asked, (from, to), None, ways);
        // Nobody asks policies about the node's own ports: the connection passes on.
        if sent.verdict == Verdict::Deny && sent.direction != Some(Direction::Ingress) {
            return sent;
        }
    }
    let called = Flow::from_query(asked, seen, to);
    let asked = Explain { port: port.to.get(), ..asked.clone() };
    let told = explain_addresses(world, &asked, (seen, pod), Some(&called), ways);
    let reason = format!("{port} leads to port {} of {pod}: {}", port.to, told.reason);
    Explanation { from, reason, ..told }
}

/// `called` is the connection before its destination was translated, if it was.
fn explain_addresses(
    world: &World,
    asked: &Explain,
    (from, to): (IpAddr, IpAddr),
    called: Option<&Flow>,
    ways: &impl Ways,
) -> Explanation {
    if let Some(reason) = ends::separation(world, from, to) {
        return separated((from, to), reason);
    }
    let flow = Flow::from_query(asked, from, to);
    let (mut walk, exemption) = match asked.http.as_ref().filter(|_| flow.protocol == TCP) {
        Some(http) => explain_request(world, &flow, http),
        None => explain_policies(world, world, &flow),
    };
    let mut stopped_by = None;
    if walk.verdict == Verdict::Allow
        && let Some((node, told)) = forwarding::stopped_by(world, world, &flow, called.unwrap_or(&flow))
    {
        walk.steps.extend(told.steps);
        walk = walked::Explanation { steps: walk.steps, ..told };
        stopped_by = Some(node);
    }
    let mut reason = reason(exemption, &walk);
    if let Some(node) = stopped_by {
        reason = format!("{reason}; node {} does not pass it on", world.peers.name_of(&node));
    }
    let missing = [missing_proxy(world, &flow, &walk), missing_account(world, &flow, &walk)];
    for missing in missing.into_iter().flatten() {
        reason = format!("{reason}; {missing}");
    }
    let seen = world.seen(from, to);
    if seen != from && walk.steps.iter().any(|step| step.direction == Direction::Ingress) {
        reason = format!("{reason}; the server sees the address of the client's node, {seen}");
    }
    let layer = walk.decisive.as_ref().map(|step| match stopped_by {
        Some(_) => Layer::Kernel,
        None => enforcing_layer(world, &flow, step),
    });
    let layer = layer.or((!walk.allowed_requests.is_empty()).then_some(Layer::Proxy));
    let Way { path, is_encrypted, mtu, route, problem, hint } = way_between(world, from, to, ways);
    let decisive = walk.decisive.map(|step| report_step(world, &step));
    Explanation {
        from,
        to,
        verdict: walk.verdict,
        direction: decisive.as_ref().map(|step| step.direction),
        rule: decisive.map(|step| step.rule),
        steps: walk.steps.iter().map(|step| report_step(world, step)).collect(),
        path,
        sealed: is_encrypted,
        mtu: mtu.map(u32::from),
        route,
        problem,
        hint,
        reason,
        calls: walk.allowed_requests,
        layer,
    }
}

/// Why a connection may be or may not, as far as policies go, and why not all of them are asked.
pub(crate) fn explain_policies(
    world: &World,
    places: &impl Places,
    flow: &Flow,
) -> (walked::Explanation, Option<&'static str>) {
    let mut all = walked::Explanation {
        verdict: Verdict::Allow,
        decisive: None,
        steps: Vec::new(),
        allowed_requests: Vec::new(),
    };
    let (sides, exemption) = places.judged_sides(flow);
    for side in sides {
        let told = world.policy.book().explain_side(&places.flow_at(side, flow), side);
        all.steps.extend(told.steps);
        all.allowed_requests.extend(told.allowed_requests);
        all.decisive = told.decisive.or(all.decisive);
        if told.verdict == Verdict::Deny {
            all.verdict = Verdict::Deny;
            break;
        }
    }
    (all, exemption)
}

/// The same of a request in the connection, of a client without a certificate.
fn explain_request(
    world: &World,
    flow: &Flow,
    http: &HttpRequest,
) -> (walked::Explanation, Option<&'static str>) {
    let (sides, exemption) = world.judged_sides(flow);
    let book = world.policy.book();
    let call = ProxyRequest {
        http: Some(NormalizedRequest::from(http)),
        by_istio: calls::has_istios_proxy(world, flow.server),
    };
    let told = match sides.as_slice() {
        [_, _] if world.flow_at(Direction::Ingress, flow) == *flow => {
            book.explain_request(flow, &Certificate::None, &call)
        }
        // What the client's node opens stays open.
        [Direction::Ingress] => {
            let calls = book.request_rules(flow, &Certificate::None);
            let (verdict, decisive) = calls.evaluate(&call);
            let steps: Vec<walked::Step> = decisive.cloned().into_iter().collect();
            let decisive = steps.first().cloned();
            walked::Explanation { verdict, decisive, steps, allowed_requests: Vec::new() }
        }
        // Only the server's proxy judges requests, and nodes have none.
        _ => return explain_policies(world, world, flow),
    };
    (told, exemption)
}

/// Who enforces what a step decides. Where the kernel does, it is the same for all calls.
fn enforcing_layer(world: &World, flow: &Flow, decisive: &walked::Step) -> Layer {
    let calls = || world.policy.book().request_rules(flow, &Certificate::None).describe();
    let is_by_call = decisive.direction == Direction::Ingress && !calls().is_empty();
    if is_by_call { Layer::Proxy } else { Layer::Kernel }
}

/// Why rules about requests let nothing in, if there are some that could have.
fn missing_proxy(world: &World, flow: &Flow, walk: &walked::Explanation) -> Option<&'static str> {
    let is_asking = |step: &walked::Step| {
        step.needs_proxy && step.action.is_none() && step.direction == Direction::Ingress
    };
    let is_denied = walk.verdict == Verdict::Deny && walk.steps.iter().any(is_asking);
    let pods = addresses::pods_at(world, flow.server);
    if !is_denied || pods.is_empty() {
        return None;
    }
    if !world.networks.has_service_mesh() {
        return Some("rules about requests match nothing without serviceMesh: true in the ClusterNetwork");
    }
    let has_proxy = |pod: &EndpointId| {
        let has_own = world.policy.engine().endpoint(pod).is_some_and(|endpoint| endpoint.has_proxy);
        has_own || world.policy.book().waypoint(pod).is_some()
    };
    let is_asked = pods.iter().all(has_proxy);
    (!is_asked).then_some("rules about requests let nothing in, as the pod has no proxy")
}

/// Why rules about service accounts let a pod in nowhere, if its own is not known.
fn missing_account(world: &World, flow: &Flow, walk: &walked::Explanation) -> Option<&'static str> {
    let is_unknown = |pod: &EndpointId| {
        world.policy.engine().endpoint(pod).is_some_and(|endpoint| endpoint.account.is_none())
    };
    let asks = |step: &walked::Step| {
        let is_idle = step.action.is_none() && step.direction == Direction::Ingress;
        is_idle && world.policy.book().matches_service_accounts(&step.policy)
    };
    let is_missing = walk.verdict == Verdict::Deny
        && walk.steps.iter().any(asks)
        && addresses::pods_at(world, flow.client).iter().any(is_unknown);
    is_missing.then_some(
        "the client's service account is not known: apply its Pod object, with `serviceAccountName`",
    )
}

fn report_step(world: &World, step: &walked::Step) -> Step {
    Step {
        direction: step.direction,
        verdict: match step.action {
            Some(Action::Allow) => "allow",
            Some(Action::Deny) => "deny",
            Some(Action::Log) => "log",
            Some(Action::Pass) => "pass",
            None => "none",
        }
        .into(),
        rule: rule_name(world, &step.policy, step.rule),
        asks_http: step.needs_proxy,
    }
}

pub(crate) fn rule_name(world: &World, id: &PolicyId, index: Option<usize>) -> RuleName {
    let (namespace, name) = (id.namespace.clone(), id.name.clone());
    let (kind, api_version, annotations) = match id.kind {
        Kind::NetworkPolicy => {
            let in_namespace = |namespace| PolicyName { namespace, name: name.clone() };
            let policy =
                namespace.clone().map(in_namespace).and_then(|name| world.policy.network_policy(&name));
            ("NetworkPolicy", None, policy.map(|policy| &policy.metadata.annotations))
        }
        Kind::Object(kind) => {
            let full_name = ObjectName { namespace: namespace.clone(), name: name.clone() };
            let object = world.policy.object(kind, &full_name);
            let annotations = object.and_then(|object| noted(object));
            (kind.kind(), Some(kind.api_version().to_owned()), annotations)
        }
        Kind::Waypoint => ("Gateway", Some("gateway.networking.k8s.io/v1".to_owned()), None),
    };
    let source = annotations.and_then(|annotations| annotations.applied_from.as_ref()).map(Place::from);
    RuleName { kind: kind.into(), api_version, namespace, name, index, source }
}

/// How packets go from this node. Of those that start on another one only the way of the answers is known.
fn way_between(world: &World, from: IpAddr, to: IpAddr, ways: &impl Ways) -> Way {
    let is_here = |address| {
        addresses::node_of(world, address).or_else(|| addresses::node_at(world, address))
            == Some(world.local.id())
    };
    if !is_here(from) {
        let client = addresses::node_of(world, from).filter(|_| is_here(to));
        let problem = client.and_then(|node| {
            let network = addresses::network_of(world, from)?;
            path_problem(world, &node, network, from, ways)
        });
        return Way { problem, ..Way::default() };
    }
    if let Some(mixed) = ends::mixed_attachments(world, from, to) {
        return Way { problem: Some(mixed.to_string()), ..Way::default() };
    }
    if let Some(unused) = unused_address(world, to) {
        return Way { problem: Some(unused), ..Way::default() };
    }
    let route = ways.learned_route(to);
    let Some(peer) = addresses::node_of(world, to).filter(|node| *node != world.local.id()) else {
        let mtu = world.networks.containing(from).and_then(|network| paths::pod_mtu(world, network));
        let is_unknown = route.is_none()
            && addresses::node_of(world, to).or_else(|| addresses::node_at(world, to)).is_none();
        let router = is_unknown.then(|| ways.missing_router()).flatten();
        let hint = router.map(|router| {
            format!(
                "no learned route leads to {to}, and the BGP session with {router} is down; see why: \
                 tartan bgp peers"
            )
        });
        return Way { mtu, route, hint, ..Way::default() };
    };
    let Decision { choice, conditions, .. } = world.decide(&Scope::Peer(peer));
    let Some(Choice::Peer(choice)) = choice else { return Way { route, ..Way::default() } };
    let is_it = |reach: &&PeerRoutes| {
        let mut stations = reach.stations.iter().flat_map(|stations| &stations.addresses);
        stations.any(|(address, _)| *address == to)
            || reach.blocks.iter().any(|(block, _)| block.contains(to))
    };
    let Some(reach) = choice.routes.iter().find(is_it) else {
        // The same may hold for both families.
        let reasons: BTreeSet<String> = conditions.iter().map(ToString::to_string).collect();
        let reasons = reasons.into_iter().collect::<Vec<_>>().join("; ");
        let problem = Some(reasons).filter(|reasons| !reasons.is_empty());
        return Way { route, problem, ..Way::default() };
    };
    let network = world.networks.iter().find(|network| network.vxlan.vni == reach.vni);
    let name = world.peers.name_of(&peer);
    let problem = if reach.is_learned(&reach.selected) && route.is_none() {
        let missing = gaps::missing_session(world, &peer).map(|condition| condition.to_string());
        Some(missing.unwrap_or_else(|| {
            let block = world.ipam.block_containing(to).map_or(Cidr::host(to), |(_, block, _)| *block);
            format!("no learned route leads to block {block} of node {name}; see why: tartan bgp peers")
        }))
    } else {
        network.and_then(|network| path_problem(world, &peer, network, to, ways))
    };
    let mtu = reach.mtu.or_else(|| network.and_then(|network| paths::pod_mtu(world, network)));
    let path = reach.selected.path;
    let is_encrypted = paths::cipher_of(world, &peer, path).is_some();
    Way { path: Some(path), is_encrypted, mtu, route, problem, hint: None }
}

/// What is wrong with the path to a pod of another node.
fn path_problem(
    world: &World,
    node: &NodeId,
    network: &Network,
    pod: IpAddr,
    ways: &impl Ways,
) -> Option<String> {
    let error = ways.path_error(node, &network.name, Family::of(pod))?;
    Some(format!("node {}: {error}", world.peers.name_of(node)))
}

/// Says so if an address is for pods, and no pod has it. Without policy nodes know the pods of others in a segment only.
fn unused_address(world: &World, address: IpAddr) -> Option<String> {
    let network = world.networks.containing(address)?;
    let is_own = || addresses::node_of(world, address).is_none_or(|node| node == world.local.id());
    let is_known = network.policy || network.is_segment() || is_own();
    let is_gateway = |pool: Cidr| network.is_segment() && tartan_ipam::gateway(&pool) == address;
    let is_of_node = || addresses::node_at(world, address).is_some() || network.ranges().any(is_gateway);
    let is_used = || {
        let mut own = world.workloads.interfaces();
        own.any(|endpoint| endpoint.addresses.contains(&address))
            || world
                .workloads
                .remote_endpoints(&world.networks, &world.ipam)
                .any(|remote| remote.addresses.contains(&address))
    };
    let is_unused = is_known && !is_of_node() && !is_used();
    is_unused.then(|| format!("no pod has {address}, which is in a pool of network {}", network.name))
}

/// The answer about a connection that no node lets pass.
fn separated((from, to): (IpAddr, IpAddr), reason: String) -> Explanation {
    Explanation {
        from,
        to,
        verdict: Verdict::Deny,
        direction: None,
        rule: None,
        steps: Vec::new(),
        path: None,
        sealed: false,
        mtu: None,
        route: None,
        problem: None,
        hint: None,
        reason,
        calls: Vec::new(),
        layer: None,
    }
}

fn reason(exemption: Option<&'static str>, walk: &walked::Explanation) -> String {
    let Some(step) = &walk.decisive else {
        let is_about_some = !walk.steps.is_empty();
        let nobody = if is_about_some { "no policy denies it" } else { "no policy is about either end" };
        return exemption.unwrap_or(nobody).into();
    };
    let whose = match step.direction {
        Direction::Egress => "what the client may send",
        Direction::Ingress => "what the server may receive",
    };
    let policy = &step.policy;
    if step.replies_denied {
        return format!("{policy} has doNotTrack and allows it, but no rule allows the answers: write one");
    }
    match (step.rule, walk.verdict) {
        (Some(rule), Verdict::Allow) if step.action == Some(Action::Pass) => {
            format!("{policy}, rule {rule}, passes it on, and no tier behind denies it: {whose}")
        }
        (Some(rule), Verdict::Allow) => format!("{policy}, rule {rule}, allows it: {whose}"),
        (Some(rule), Verdict::Deny) => format!("{policy}, rule {rule}, denies it: {whose}"),
        (None, _) => format!("{policy} is about {whose}, and no rule allows it"),
    }
}

/// What programs have noted about an object with rules.
fn noted(object: &PolicyObject) -> Option<&Annotations> {
    Some(match object {
        PolicyObject::CalicoNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::GlobalNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::StagedNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::StagedGlobalNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::StagedKubernetesNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::ClusterNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::AuthorizationPolicy(object) => &object.metadata.annotations,
        PolicyObject::HostEndpoint(object) => &object.metadata.annotations,
        PolicyObject::Profile(object) => &object.metadata.annotations,
        _ => return None,
    })
}
