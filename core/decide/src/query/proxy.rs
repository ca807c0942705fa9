//! Answers authorization checks from proxies (Envoy): identifies the client of a connection, and returns the rules for
//! the requests on it.
//!
//! A proxy is either a *sidecar*, which runs inside the server's pod, or a *waypoint*, which is a separate pod that
//! serves other pods in Istio's ambient mode.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tartan_dataplane::Connection;
use tartan_model::{AttachmentKey, Endpoint, ObjectName, PodName};
use tartan_objects::http::HttpRequest;
use tartan_objects::istio::{GATEWAY_NAME, MANAGED, TRUST_DOMAIN, spiffe_account};
use tartan_objects::label::Labels;
use tartan_policy::explain::{Flow, Step};
use tartan_policy::request::Certificate;
use tartan_policy::request_rules::RequestRules;

use crate::policy::endpoints::EndpointId;
use crate::{Phase, World, addresses};

/// Proxies handle only TCP connections.
const TCP: u8 = 6;

/// The source addresses that Istio gives to kubelet's health probes in ambient mode, in place of the node's address
/// (Istio, "Ambient and Kubernetes NetworkPolicy").
const ISTIO_PROBE_SOURCES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 7, 127)),
    IpAddr::V6(Ipv6Addr::new(0xfd16, 0x9254, 0x7127, 0x1337, 0xffff, 0xffff, 0xffff, 0xffff)),
];

/// The connection for which a proxy requests authorization.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ProxyQuestion {
    /// The interface of the pod in which the proxy runs.
    pub proxy: AttachmentKey,
    pub client: IpAddr,
    /// True if `client` is known to be the connection's original source address, before any NAT.
    pub is_original_client: bool,
    pub client_port: u16,
    /// The address and port that the client connected to.
    pub server: SocketAddr,
    /// The identity in the client's certificate. Empty if the client has no certificate.
    pub principal: String,
    /// The identity in the proxy's own certificate.
    pub own_principal: String,
    /// The URI from the client's certificate, as forwarded by a waypoint.
    pub forwarded_principal: String,
}

/// The answer to a [`ProxyQuestion`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProxyAnswer {
    /// Evaluate each request on the connection with these rules.
    Rules { rules: RequestRules, lifetime: AnswerLifetime },
    /// The client address belongs to this node, which may always reach its own pods. Masqueraded clients have that
    /// address too, so the caller must ask again with the connection's original source address.
    OwnNode,
    /// The client's certificate names a different service account than the one that the client's pod runs as.
    OtherAccount {
        /// The service account in the certificate.
        account: String,
    },
    /// The agent is not ready yet, or the proxy is not allowed to ask about this server.
    Unknown,
}

/// How long an answer may be cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnswerLifetime {
    /// Valid for this connection only.
    ThisConnection,
    /// Valid until the client, the server or any rule changes.
    UntilEndpointsChange,
    /// Valid until anything changes.
    UntilAnyChange,
}

/// A group of similar requests that the agent told a proxy to deny.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedRequest {
    pub client: IpAddr,
    /// The address and port that the client connected to.
    pub server: SocketAddr,
    /// The HTTP request, without the query string in its path. `None` for a plain TCP connection.
    pub http: Option<HttpRequest>,
    /// The service account in the client's certificate, if a mismatch of that account caused the denial.
    pub account: Option<String>,
    /// The rule or tier default that denied the requests. `None` if no policy caused the denial.
    pub denied_by: Option<Step>,
    pub count: u64,
    /// The time of the first request, on the caller's clock.
    pub first: Duration,
    /// The time of the latest request.
    pub last: Duration,
}

impl ProxyAnswer {
    /// Returns how long the answer may be cached.
    pub fn lifetime(&self) -> AnswerLifetime {
        match self {
            ProxyAnswer::Rules { lifetime: lasts, .. } => *lasts,
            ProxyAnswer::OtherAccount { .. } => AnswerLifetime::UntilEndpointsChange,
            ProxyAnswer::OwnNode => AnswerLifetime::UntilAnyChange,
            ProxyAnswer::Unknown => AnswerLifetime::ThisConnection,
        }
    }
}

/// Answers the proxy of a local pod. A sidecar may ask only about its own pod, and a waypoint only about the pods that
/// use it.
pub fn answer_proxy(world: &World, question: &ProxyQuestion) -> ProxyAnswer {
    let attached =
        world.workloads.endpoint(&question.proxy).filter(|attached| attached.phase != Phase::Leaving);
    let Some(attached) = attached.filter(|_| world.local.is_ready()) else { return ProxyAnswer::Unknown };
    let (pod, labels) = (&attached.endpoint, world.workloads.labels_of(&attached.endpoint));
    let server = question.server.ip();
    if pod.addresses.contains(&server) || (server.is_loopback() && question.client.is_loopback()) {
        return answer_sidecar(world, question, pod);
    }
    match waypoint_of(pod, &labels) {
        Some(waypoint) => answer_waypoint(world, question, pod, &waypoint),
        None => ProxyAnswer::Unknown,
    }
}

fn answer_sidecar(world: &World, question: &ProxyQuestion, pod: &Endpoint) -> ProxyAnswer {
    let client = question.client;
    let is_own_node = addresses::is_own_address(world, client);
    if !question.is_original_client && (is_own_node || ISTIO_PROBE_SOURCES.contains(&client)) {
        return ProxyAnswer::OwnNode;
    }
    if is_own_node || client.is_loopback() || pod.addresses.contains(&client) {
        return ProxyAnswer::Rules {
            rules: RequestRules::default(),
            lifetime: AnswerLifetime::UntilAnyChange,
        };
    }
    let rules =
        |flow: &Flow, certificate: &Certificate| world.policy.rulebook().request_rules(flow, certificate);
    answer_with_rules(world, question, &question.principal, rules, AnswerLifetime::UntilEndpointsChange)
}

/// Answers a waypoint. The client identity that the waypoint forwards is trusted, because the waypoint has seen the
/// certificate.
fn answer_waypoint(
    world: &World,
    question: &ProxyQuestion,
    pod: &Endpoint,
    waypoint: &ObjectName,
) -> ProxyAnswer {
    let rulebook = world.policy.rulebook();
    let is_pod = !addresses::pods_at(world, question.server.ip()).is_empty();
    let backends = if is_pod { None } else { rulebook.service_backends(question.server) };
    let own = pod.addresses.iter().find(|own| own.is_ipv4() == question.client.is_ipv4());
    let Some(own) = own.or(pod.addresses.first()) else { return ProxyAnswer::Unknown };
    let has_detour = rulebook.has_detour(*own, question.server);
    let has_only_detour = has_detour && !is_pod && !rulebook.has_backends(question.server);
    // An unknown address could lead to any pod behind the waypoint, so fail closed if a policy protects one of them.
    if !is_pod && backends.is_none() && !has_only_detour && rulebook.protects_users_of(waypoint) {
        return ProxyAnswer::Unknown;
    }
    let servers = backends.unwrap_or_else(|| Vec::from_iter((!has_only_detour).then_some(question.server)));
    // Without a service mesh, policies ignore waypoints, so an answer cannot allow any additional traffic.
    let uses_waypoint =
        |pod: EndpointId| rulebook.waypoints(&pod).contains(waypoint) || !world.networks.has_service_mesh();
    let mut pods = servers.iter().flat_map(|server| addresses::pods_at(world, server.ip()));
    if !has_detour && !pods.all(uses_waypoint) {
        return ProxyAnswer::Unknown;
    }
    let rules = |flow: &Flow, certificate: &Certificate| {
        let mut rules = RequestRules::default();
        for server in &servers {
            let flow = Flow { server: server.ip(), port: server.port(), ..*flow };
            rules.extend(rulebook.waypoint_rules(&flow, *own, certificate));
        }
        rules.extend(rulebook.detour_rules(flow, *own, certificate));
        rules
    };
    answer_with_rules(world, question, &question.forwarded_principal, rules, AnswerLifetime::UntilAnyChange)
}

/// Verifies the client's certificate, and answers with the rules for its connection.
fn answer_with_rules(
    world: &World,
    question: &ProxyQuestion,
    uri: &str,
    rules_of: impl Fn(&Flow, &Certificate) -> RequestRules,
    lifetime: AnswerLifetime,
) -> ProxyAnswer {
    let certificate = verify_certificate(world, question, uri);
    let ProxyQuestion { client, client_port, server, .. } = *question;
    let flow = Flow { client, server: server.ip(), protocol: TCP, port: server.port(), client_port };
    let rules = rules_of(&flow, certificate.as_ref().unwrap_or(&Certificate::None));
    // A gateway passes on the certificates of other clusters' pods, which matters only if a policy applies.
    if let Some(account) = certificate.err().filter(|_| !rules.is_empty()) {
        return ProxyAnswer::OtherAccount { account: account.to_string() };
    }
    let lifetime = if rules.depends_on_client_port() { AnswerLifetime::ThisConnection } else { lifetime };
    ProxyAnswer::Rules { rules, lifetime }
}

/// Returns the service account in a client's certificate. A certificate from outside this mesh counts as no
/// certificate.
///
/// # Errors
/// Returns the certificate's service account as the error if the pod at the client's address runs as a different
/// account.
fn verify_certificate(world: &World, question: &ProxyQuestion, uri: &str) -> Result<Certificate, ObjectName> {
    let own = question.own_principal.strip_prefix("spiffe://").and_then(|own| own.split('/').next());
    let Some(named) = spiffe_account(uri, own.unwrap_or(TRUST_DOMAIN)) else {
        return Ok(Certificate::None);
    };
    let runs_as_other = |pod: &EndpointId| {
        let pod = world.policy.engine().endpoint(pod);
        let account = pod.and_then(|pod| Some((pod.namespace.as_ref()?, pod.account.as_ref()?)));
        account.is_some_and(|(namespace, account)| {
            named.namespace.as_ref() != Some(namespace) || named.name != *account
        })
    };
    let is_other = addresses::pods_at(world, question.client).iter().any(runs_as_other);
    if is_other { Err(named) } else { Ok(Certificate::Of(named)) }
}

/// Returns true if there is a service mesh and an ingress rule matches on requests or certificates.
pub fn has_request_rules(world: &World) -> bool {
    let policies = world.policy.rulebook().enforced_policies();
    let mut rules = policies.filter_map(|policy| policy.ingress.as_deref()).flatten();
    world.networks.has_service_mesh() && rules.any(|rule| rule.needs_proxy())
}

/// Returns the pods among `pods` that have a connection whose verdict depends on the individual request, each with that
/// connection's server port.
pub fn pods_needing_proxy(
    world: &World,
    pods: &[AttachmentKey],
    connections: &[Connection],
) -> Vec<(PodName, u16)> {
    let depends_on_request = |connection: &&Connection| {
        let Connection { protocol, client, server } = **connection;
        let (port, client_port) = (server.port(), client.port());
        let flow = Flow { client: client.ip(), server: server.ip(), protocol, port, client_port };
        let rules = || world.policy.rulebook().request_rules(&flow, &Certificate::Unknown);
        protocol == TCP && !addresses::is_own_address(world, flow.client) && !rules().describe().is_empty()
    };
    let reached = |key: &AttachmentKey| {
        let pod = &world.workloads.endpoint(key)?.endpoint;
        let mut to_pod =
            connections.iter().filter(|connection| pod.addresses.contains(&connection.server.ip()));
        Some((pod.pod.clone(), to_pod.find(depends_on_request)?.server.port()))
    };
    pods.iter().filter_map(reached).collect()
}

/// Returns the local pods whose proxies the agent must answer.
pub fn proxied_pods(world: &World) -> impl Iterator<Item = &Endpoint> {
    let pods = world.policy.proxies().pods().filter_map(|key| world.workloads.endpoint(key));
    let pods = pods.filter(|attached| attached.phase != Phase::Leaving).map(|attached| &attached.endpoint);
    // Skip containers whose network namespace Docker has not created yet.
    pods.filter(|pod| !pod.is_outside())
}

/// Returns the name of the waypoint that this pod is an instance of, or `None` if the pod is not a waypoint.
fn waypoint_of(pod: &Endpoint, labels: &Labels) -> Option<ObjectName> {
    let (key, controller) = MANAGED;
    labels.get(key).filter(|found| found.as_str() == controller)?;
    let name = labels.get(GATEWAY_NAME)?.as_str().parse().ok()?;
    Some(ObjectName { namespace: Some(pod.pod.namespace.clone()), name })
}
