//! Implements `tartan explain`: reports whether a connection would be allowed, which rule decides, and which path its
//! packets take. The answer is computed from this node's view of the cluster, without sending packets.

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
use tartan_policy::explain::{self as compiler, Flow};
use tartan_policy::form::{Action, Endpoint, Kind, PolicyId};
use tartan_policy::request::{Certificate, NormalizedRequest, ProxyRequest};
use thiserror::Error;

use crate::bgp::{gaps, services};
use crate::policy::endpoints::EndpointId;
use crate::query::topology::Topology;
use crate::query::{forwarding, pool_paths, proxy, resolve};
use crate::{Choice, Decision, PeerRoutes, Scope, World, addresses, paths};

/// HTTP requests are evaluated only for TCP connections.
const TCP: u8 = 6;

/// The reason why a connection cannot be explained.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ExplainError {
    #[error(
        "there is no pod {0}; `tartan endpoints --all` lists them. For a pod with `hostNetwork`, write node:NAME"
    )]
    NoPod(PodName),
    /// The pod is unknown, but it may be on a node whose release does not publish it.
    #[error(
        "pod {0} is not known to this node; nodes of older releases publish their pods only with `policy: true`, so \
         try its address"
    )]
    NoLocalPod(PodName),
    #[error("there is no node {0}; `tartan nodes` lists them")]
    NoNode(NodeName),
    /// The client and the server have no address family in common.
    #[error("{from} and {to} have no address family in common")]
    NoFamily { from: Party, to: Party },
}

/// The agent's runtime routing state, which is not part of the [`World`]: learned routes, probe results and BGP
/// sessions.
pub trait RoutingState {
    /// Returns the route to an address, if it was learned from a routing protocol.
    fn learned_route(&self, to: IpAddr) -> Option<RouteRow>;

    /// Returns the current problem with the path to another node, for one network and address family.
    fn path_error(
        &self,
        node: &NodeId,
        network: &NetworkName,
        family: Family,
        path: Option<Path>,
    ) -> Option<String>;

    /// Returns true if probes pass in neither direction on a path to another node.
    fn is_dead(&self, node: &NodeId, network: &NetworkName, family: Family, path: Path) -> bool;

    /// Returns true if a peer's pods are known to be reachable, although no route to them may have been learned.
    fn is_routed(&self, node: &NodeId) -> bool;

    /// Returns an external router whose BGP session is configured but down.
    fn missing_router(&self) -> Option<IpAddr>;
}

/// The path of packets that this node sends, and any known problem with it.
#[derive(Default)]
struct PathReport {
    path: Option<Path>,
    is_encrypted: bool,
    mtu: Option<Mtu>,
    route: Option<RouteRow>,
    /// A known cause of packet loss.
    problem: Option<String>,
    /// A possible cause of packet loss.
    hint: Option<String>,
}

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
    let pairs = resolve::address_pairs(world, query)?;
    let count = pairs.len();
    let (denied, allowed): (Vec<Explanation>, Vec<Explanation>) = pairs
        .into_iter()
        .map(|pair| explain_pair(world, query, pair, routing))
        .partition(|result| result.verdict == Verdict::Deny);
    let denied_count = denied.len();
    let first = denied.into_iter().chain(allowed).next();
    let none = || ExplainError::NoFamily { from: query.source.clone(), to: query.destination.clone() };
    let mut result = first.ok_or_else(none)?;
    if count > 1 {
        result.reason = format!(
            "several interfaces have these names, and {denied_count} of {count} connections between them are denied; \
             for example: {}",
            result.reason
        );
    }
    Ok(result)
}

/// Explains the connection between two addresses. If the destination is a host port of this node, follows it to the
/// pod.
fn explain_pair(
    world: &World,
    query: &Explain,
    (from, to): (IpAddr, IpAddr),
    routing: &impl RoutingState,
) -> Explanation {
    let Some((port, pod)) = resolve::published_port(world, to, query) else {
        return explain_addresses(world, query, (from, to), None, routing);
    };
    // The client's node evaluates policies before it masquerades the connection, and does not know about the target
    // pod.
    let seen = world.visible_client(from, to);
    if seen != from {
        let at_node = explain_addresses(world, query, (from, to), None, routing);
        // Ignore an ingress denial: this node forwards the connection to the pod, so the policies for the node's own
        // ports do not apply.
        if at_node.verdict == Verdict::Deny && at_node.direction != Some(Direction::Ingress) {
            return at_node;
        }
    }
    let pre_dnat = Flow::from_query(query, seen, to);
    let query = Explain { port: port.to.get(), ..query.clone() };
    let result = explain_addresses(world, &query, (seen, pod), Some(&pre_dnat), routing);
    let reason = format!("{port} is forwarded to port {} of {pod}: {}", port.to, result.reason);
    Explanation { from, reason, ..result }
}

/// Explains a connection to its final destination. `pre_dnat` is the connection before destination NAT, if there was
/// any.
fn explain_addresses(
    world: &World,
    query: &Explain,
    (from, to): (IpAddr, IpAddr),
    pre_dnat: Option<&Flow>,
    routing: &impl RoutingState,
) -> Explanation {
    if let Some(reason) = resolve::isolation_reason(world, from, to) {
        return Explanation {
            client_node: node_name_at(world, from),
            ..isolated_networks((from, to), reason)
        };
    }
    let flow = Flow::from_query(query, from, to);
    let (mut explanation, exemption) = match query.http.as_ref().filter(|_| flow.protocol == TCP) {
        Some(http) => explain_request(world, &flow, http),
        None => explain_policies(world, world, &flow),
    };
    let mut denying_node = None;
    if explanation.verdict == Verdict::Allow
        && let Some((node, result)) = forwarding::denying_node(world, world, &flow, pre_dnat.unwrap_or(&flow))
    {
        explanation.steps.extend(result.steps);
        explanation = compiler::Explanation { steps: explanation.steps, ..result };
        denying_node = Some(node);
    }
    let server =
        addresses::pods_at(world, to).into_iter().find_map(|pod| world.policy.engine().endpoint(&pod));
    let client =
        addresses::pods_at(world, from).into_iter().find_map(|pod| world.policy.engine().endpoint(&pod));
    let name =
        |pod: Option<&Endpoint>, address: IpAddr| pod.map_or(address.to_string(), |pod| pod.name.to_string());
    let mut reason = reason(exemption, &explanation, (&name(client, from), &name(server, to)));
    if let Some(node) = denying_node {
        reason = format!("{reason}; node {} does not forward it", world.peers.name_of(&node));
    }
    let missing = [missing_proxy(world, &flow, &explanation), missing_account(world, &flow, &explanation)];
    for missing in missing.into_iter().flatten() {
        reason = format!("{reason}; {missing}");
    }
    let seen = world.visible_client(from, to);
    if seen != from && explanation.steps.iter().any(|step| step.direction == Direction::Ingress) {
        reason = format!("{reason}; the server sees the address of the client's node, {seen}");
    }
    let layer = explanation.decisive.as_ref().map(|step| match denying_node {
        Some(_) => Layer::Kernel,
        None => enforcing_layer(world, &flow, step),
    });
    let layer = layer.or((!explanation.allowed_requests.is_empty()).then_some(Layer::Proxy));
    let PathReport { path, is_encrypted, mtu, route, problem, hint } = path_between(world, from, to, routing);
    let problem = problem.or_else(|| dead_path(world, from, to, routing));
    let decisive = explanation.decisive.map(|step| report_step(world, &step));
    let with_mismatch = |step: &compiler::Step| {
        let mismatch = || world.policy.engine().mismatch(&world.flow_at(step.direction, &flow), step);
        // The rules of a forwarding node are not those of either end.
        let mismatch = (step.action.is_none() && denying_node.is_none()).then(mismatch).flatten();
        Step { mismatch: mismatch.map(|mismatch| mismatch.to_string()), ..report_step(world, step) }
    };
    Explanation {
        from,
        to,
        verdict: explanation.verdict,
        direction: decisive.as_ref().map(|step| step.direction),
        rule: decisive.map(|step| step.rule),
        steps: explanation.steps.iter().map(with_mismatch).collect(),
        path,
        sealed: is_encrypted,
        mtu: mtu.map(u32::from),
        route,
        problem,
        hint,
        reason,
        calls: explanation.allowed_requests,
        layer,
        client_node: node_name_at(world, from),
        encrypted: is_encrypted,
        probe: None,
        allowed_backends: None,
        fast_path: false,
    }
}

/// Returns the node that has an address, itself or in one of its pods.
pub fn node_at(world: &World, address: IpAddr) -> Option<NodeId> {
    let has_pod = world.workloads.with_address(address).map(|_| world.local.id());
    has_pod
        .or_else(|| addresses::node_of(world, address))
        .or_else(|| addresses::node_with_address(world, address))
}

/// Returns true if the address belongs to a node itself, and not to one of its pods.
pub fn is_node_address(world: &World, address: IpAddr) -> bool {
    world.workloads.with_address(address).is_none() && addresses::node_with_address(world, address).is_some()
}

fn node_name_at(world: &World, address: IpAddr) -> Option<NodeName> {
    let node = node_at(world, address)?;
    if node == world.local.id() {
        Some(world.local.name())
    } else {
        world.peers.get(&node).map(|peer| &peer.name)
    }
    .cloned()
}

/// Evaluates the client's egress policies and the server's ingress policies. If one or both are skipped, also returns
/// the reason.
pub(crate) fn explain_policies(
    world: &World,
    topology: &impl Topology,
    flow: &Flow,
) -> (compiler::Explanation, Option<&'static str>) {
    let mut all = compiler::Explanation {
        verdict: Verdict::Allow,
        decisive: None,
        steps: Vec::new(),
        allowed_requests: Vec::new(),
    };
    let (directions, exemption) = topology.evaluated_directions(flow);
    for side in directions {
        let result = world.policy.rulebook().explain_side(&topology.flow_at(side, flow), side);
        all.steps.extend(result.steps);
        all.allowed_requests.extend(result.allowed_requests);
        all.decisive = result.decisive.or(all.decisive);
        if result.verdict == Verdict::Deny {
            all.verdict = Verdict::Deny;
            break;
        }
    }
    (all, exemption)
}

/// Evaluates the policies for one HTTP request from a client without a certificate. If the policies of an end are
/// skipped, also returns the reason.
fn explain_request(
    world: &World,
    flow: &Flow,
    http: &HttpRequest,
) -> (compiler::Explanation, Option<&'static str>) {
    let (directions, exemption) = world.evaluated_directions(flow);
    let rulebook = world.policy.rulebook();
    let request = ProxyRequest {
        http: Some(NormalizedRequest::from(http)),
        by_istio: proxy::has_istio_proxy(world, flow.server),
    };
    let result = match directions.as_slice() {
        [_, _] if world.flow_at(Direction::Ingress, flow) == *flow => {
            rulebook.explain_request(flow, &Certificate::None, &request)
        }
        // A failsafe rule of the client's node allows egress, so only the server's rules are evaluated.
        [Direction::Ingress] => {
            let rules = rulebook.request_rules(flow, &Certificate::None);
            let (verdict, decisive) = rules.evaluate(&request);
            let steps: Vec<compiler::Step> = decisive.cloned().into_iter().collect();
            let decisive = steps.first().cloned();
            compiler::Explanation { verdict, decisive, steps, allowed_requests: Vec::new() }
        }
        // Only the server's proxy evaluates requests, and a node has no proxy.
        _ => return explain_policies(world, world, flow),
    };
    (result, exemption)
}

/// Returns whether the kernel or the proxy enforces the deciding step. The kernel does if the verdict is the same for
/// all requests.
fn enforcing_layer(world: &World, flow: &Flow, decisive: &compiler::Step) -> Layer {
    let request_rules = || world.policy.rulebook().request_rules(flow, &Certificate::None).describe();
    let is_per_request = decisive.direction == Direction::Ingress && !request_rules().is_empty();
    if is_per_request { Layer::Proxy } else { Layer::Kernel }
}

/// Returns a hint if the connection is denied and request rules could not match, because there is no service mesh or no
/// proxy.
fn missing_proxy(world: &World, flow: &Flow, explanation: &compiler::Explanation) -> Option<&'static str> {
    let needs_proxy = |step: &compiler::Step| {
        step.needs_proxy && step.action.is_none() && step.direction == Direction::Ingress
    };
    let is_denied = explanation.verdict == Verdict::Deny && explanation.steps.iter().any(needs_proxy);
    let pods = addresses::pods_at(world, flow.server);
    if !is_denied || pods.is_empty() {
        return None;
    }
    if !world.networks.has_service_mesh() {
        return Some("layer 7 rules match nothing without serviceMesh: true in the ClusterNetwork");
    }
    let has_proxy = |pod: &EndpointId| {
        let has_own = world.policy.engine().endpoint(pod).is_some_and(|endpoint| endpoint.has_proxy);
        has_own || world.policy.rulebook().waypoint(pod).is_some()
    };
    let all_have_proxy = pods.iter().all(has_proxy);
    (!all_have_proxy).then_some("layer 7 rules match nothing, because the pod has no proxy")
}

/// Returns a hint if the connection is denied and rules for service accounts could not match, because the client's
/// service account is unknown.
fn missing_account(world: &World, flow: &Flow, explanation: &compiler::Explanation) -> Option<&'static str> {
    let is_unknown = |pod: &EndpointId| {
        world.policy.engine().endpoint(pod).is_some_and(|endpoint| endpoint.account.is_none())
    };
    let needs_account = |step: &compiler::Step| {
        let is_unmatched = step.action.is_none() && step.direction == Direction::Ingress;
        is_unmatched && world.policy.rulebook().matches_service_accounts(&step.policy)
    };
    let is_missing = explanation.verdict == Verdict::Deny
        && explanation.steps.iter().any(needs_account)
        && addresses::pods_at(world, flow.client).iter().any(is_unknown);
    is_missing.then_some(
        "the client's service account is not known: apply its Pod object, with `serviceAccountName`",
    )
}

fn report_step(world: &World, step: &compiler::Step) -> Step {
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
        mismatch: None,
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
            let annotations = object.and_then(|object| annotations_of(object));
            (kind.kind(), Some(kind.api_version().to_owned()), annotations)
        }
        Kind::Waypoint => ("Gateway", Some("gateway.networking.k8s.io/v1".to_owned()), None),
    };
    let source = annotations.and_then(|annotations| annotations.applied_from.as_ref()).map(Place::from);
    RuleName { kind: kind.into(), api_version, namespace, name, index, source }
}

/// Describes the path of packets from `from` to `to`. If `from` is on another node, only problems with the return path
/// are known.
fn path_between(world: &World, from: IpAddr, to: IpAddr, routing: &impl RoutingState) -> PathReport {
    let is_here = |address| {
        addresses::node_of(world, address).or_else(|| addresses::node_with_address(world, address))
            == Some(world.local.id())
    };
    if !is_here(from) {
        let client = addresses::node_of(world, from).filter(|_| is_here(to));
        let problem = client.and_then(|node| {
            let network = addresses::network_of(world, from)?;
            let path = pool_paths::path_for(world, network, &node, from);
            path_problem(world, &node, network, (from, path), routing)
        });
        return PathReport { problem, ..PathReport::default() };
    }
    if let Some(mixed) = resolve::mixed_attachments(world, from, to) {
        return PathReport { problem: Some(mixed.to_string()), ..PathReport::default() };
    }
    if let Some(unused) = unused_address(world, to) {
        return PathReport { problem: Some(unused), ..PathReport::default() };
    }
    let route = routing.learned_route(to);
    let Some(peer) = addresses::node_of(world, to).filter(|node| *node != world.local.id()) else {
        let mtu = world.networks.containing(from).and_then(|network| paths::pod_mtu(world, network));
        let is_unknown = route.is_none()
            && addresses::node_of(world, to).or_else(|| addresses::node_with_address(world, to)).is_none();
        let router = is_unknown.then(|| routing.missing_router()).flatten();
        let hint = router.map(|router| {
            format!(
                "no BGP route to {to}, and the BGP session with {router} is down; for details, run: tartan bgp peers"
            )
        });
        let is_of_services =
            is_unknown && services::unforwarded(world).iter().any(|range| range.contains(to));
        let unused = is_of_services.then(|| {
            format!("{to} is in an announced Service range, so nodes drop these packets unless a Service has the address (serviceLoopPrevention)")
        });
        let hint = unused.or(hint);
        return PathReport { mtu, route, hint, ..PathReport::default() };
    };
    let Decision { choice, conditions, .. } = world.decide(&Scope::Peer(peer));
    let Some(Choice::Peer(choice)) = choice else { return PathReport { route, ..PathReport::default() } };
    let Some(routes) = choice.routes.iter().find(|routes| leads_to(routes, to)) else {
        // Use a set, because both address families may report the same reason.
        let reasons: BTreeSet<String> = conditions.iter().map(ToString::to_string).collect();
        let reasons = reasons.into_iter().collect::<Vec<_>>().join("; ");
        let problem = Some(reasons).filter(|reasons| !reasons.is_empty());
        return PathReport { route, problem, ..PathReport::default() };
    };
    let network = world.networks.iter().find(|network| network.vxlan.vni == routes.vni);
    let name = world.peers.name_of(&peer);
    let problem = if routes.is_learned(&routes.selected) && route.is_none() && !routing.is_routed(&peer) {
        let missing = gaps::missing_session(world, &peer).map(|condition| condition.to_string());
        Some(missing.unwrap_or_else(|| {
            let block = world.ipam.block_containing(to).map_or(Cidr::host(to), |(_, block, _)| *block);
            format!("no BGP route to block {block} of node {name}; for details, run: tartan bgp peers")
        }))
    } else {
        network.and_then(|network| {
            path_problem(world, &peer, network, (to, Some(routes.selected.path)), routing)
        })
    };
    let mtu = routes.mtu.or_else(|| network.and_then(|network| paths::pod_mtu(world, network)));
    let path = routes.selected.path;
    let is_encrypted = paths::cipher_of(world, &peer, path).is_some();
    PathReport { path: Some(path), is_encrypted, mtu, route, problem, hint: None }
}

/// Returns the problem with a dead path that either direction of a connection takes. A path that works in one direction is not
/// reported here, because the connection may need only that direction.
fn dead_path(world: &World, from: IpAddr, to: IpAddr, routing: &impl RoutingState) -> Option<String> {
    let (peer, paths) = pool_paths::paths_of(world, from, to)?;
    let (network, path) = paths
        .into_iter()
        .find(|(network, path)| routing.is_dead(&peer, &network.name, Family::of(to), *path))?;
    path_problem(world, &peer, network, (to, Some(path)), routing)
}

/// Returns true if a peer's routes cover an address.
pub(crate) fn leads_to(routes: &PeerRoutes, to: IpAddr) -> bool {
    let mut stations = routes.stations.iter().flat_map(|stations| &stations.addresses);
    stations.any(|(address, _)| *address == to) || routes.blocks.iter().any(|(block, _)| block.contains(to))
}

/// Returns the current problem with the path to a pod on another node.
fn path_problem(
    world: &World,
    node: &NodeId,
    network: &Network,
    (pod, path): (IpAddr, Option<Path>),
    routing: &impl RoutingState,
) -> Option<String> {
    let error = routing.path_error(node, &network.name, Family::of(pod), path)?;
    Some(format!("node {}: {error}", world.peers.name_of(node)))
}

/// Returns a message if an address is in a pool but no pod has it. Nodes of older releases publish their pods only in a
/// network with policy or in a segment.
fn unused_address(world: &World, address: IpAddr) -> Option<String> {
    let network = world.networks.containing(address)?;
    let publishes_all =
        |node| node == world.local.id() || world.peers.get(&node).is_some_and(|it| it.health.is_some());
    let is_known = network.policy
        || network.is_segment()
        || addresses::node_of(world, address).is_none_or(publishes_all);
    let is_gateway = |pool: Cidr| network.is_segment() && tartan_ipam::gateway(&pool) == address;
    let is_node_address =
        || addresses::node_with_address(world, address).is_some() || network.ranges().any(is_gateway);
    let is_used = || {
        let mut own = world.workloads.interfaces();
        own.any(|endpoint| endpoint.addresses.contains(&address))
            || world
                .workloads
                .remote_endpoints(&world.networks, &world.ipam)
                .any(|remote| remote.addresses.contains(&address))
    };
    let is_unused = is_known && !is_node_address() && !is_used();
    is_unused.then(|| format!("no pod has {address}, which is in a pool of network {}", network.name))
}

/// Returns the explanation for a connection between two networks that are isolated from each other.
fn isolated_networks((from, to): (IpAddr, IpAddr), reason: String) -> Explanation {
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
        client_node: None,
        encrypted: false,
        probe: None,
        allowed_backends: None,
        fast_path: false,
    }
}

fn reason(
    exemption: Option<&'static str>,
    explanation: &compiler::Explanation,
    (client, server): (&str, &str),
) -> String {
    let Some(step) = &explanation.decisive else {
        let has_policies = !explanation.steps.is_empty();
        let default_reason =
            if has_policies { "no policy denies it" } else { "no policy selects either end" };
        return exemption.unwrap_or(default_reason).into();
    };
    let traffic = match step.direction {
        Direction::Egress => format!("egress from {client}"),
        Direction::Ingress => format!("ingress to {server}"),
    };
    // Without its kind, a policy's name would read like a pod's.
    let kind = if step.policy.kind == Kind::NetworkPolicy { "NetworkPolicy " } else { "" };
    let policy = format!("{kind}{}", step.policy);
    if step.replies_denied {
        return format!(
            "{policy} has doNotTrack and allows the connection, but no rule allows the replies: add one"
        );
    }
    match (step.rule, explanation.verdict) {
        (Some(rule), Verdict::Allow) if step.action == Some(Action::Pass) => {
            format!(
                "{policy}, rule {rule}, passes this {traffic} to the next tier, and no later tier denies it"
            )
        }
        (Some(rule), Verdict::Allow) => format!("{policy}, rule {rule}, allows this {traffic}"),
        (Some(rule), Verdict::Deny) => format!("{policy}, rule {rule}, denies this {traffic}"),
        (None, _) => format!("{policy} restricts {traffic}, and no rule allows it"),
    }
}

/// Returns the annotations of a policy object, for the kinds that can decide a verdict.
fn annotations_of(object: &PolicyObject) -> Option<&Annotations> {
    Some(match object {
        PolicyObject::CalicoNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::GlobalNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::StagedNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::StagedGlobalNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::StagedKubernetesNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::ClusterNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::AdminNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::BaselineAdminNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::AuthorizationPolicy(object) => &object.metadata.annotations,
        PolicyObject::HostEndpoint(object) => &object.metadata.annotations,
        PolicyObject::Profile(object) => &object.metadata.annotations,
        _ => return None,
    })
}
