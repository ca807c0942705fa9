//! What proxies ask: whose connection it is, and by which rules the requests in it are judged.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tartan_dataplane::Connection;
use tartan_model::{AttachmentKey, Endpoint, ObjectName, PodName};
use tartan_objects::call::HttpRequest;
use tartan_objects::istio::{GATEWAY_NAME, MANAGED, PROXY_LABEL, TRUST_DOMAIN, spiffe_account};
use tartan_objects::label::Labels;
use tartan_policy::explain::{Flow, Step};
use tartan_policy::request::Certificate;
use tartan_policy::request_rules::RequestRules;

use crate::policy::endpoints::EndpointId;
use crate::{Phase, World, addresses};

/// Requests come over TCP.
const TCP: u8 = 6;

/// The value of [`PROXY_LABEL`] where Istio has injected the proxy.
const ISTIO: &str = "istio";

/// The addresses that Istio translates the node's own to, for what kubelet asks pods in ambient mode (Istio, "Ambient and Kubernetes
/// NetworkPolicy").
const PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 7, 127)),
    IpAddr::V6(Ipv6Addr::new(0xfd16, 0x9254, 0x7127, 0x1337, 0xffff, 0xffff, 0xffff, 0xffff)),
];

/// A connection that a proxy asks about.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ProxyQuestion {
    /// The pod that the proxy is in.
    pub proxy: AttachmentKey,
    /// The client's address.
    pub client: IpAddr,
    /// Whether that is where the connection was opened, whatever it was translated to later.
    pub is_origin: bool,
    /// The client's port.
    pub client_port: u16,
    /// The end that the client called.
    pub server: SocketAddr,
    /// Whom the client's certificate names; empty without one.
    pub principal: String,
    /// The same of the proxy's own certificate.
    pub own_principal: String,
    /// The client's URI as a waypoint has it from its certificate.
    pub forwarded: String,
}

/// What there is to say about a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProxyAnswer {
    /// Requests in it are judged by these rules.
    Calls {
        /// The rules.
        calls: RequestRules,
        /// The proxy is Istio's, which also judges what only itself can see.
        by_istio: bool,
        /// How long this holds.
        lasts: Lasts,
    },
    /// The client has an address of this node, which always reaches its own pods. Others whose address was translated have it,
    /// too: ask again with the one that the connection was opened from.
    OwnNode,
    /// The client shows the certificate of another service account than its own.
    OtherAccount {
        /// The account that it names.
        account: String,
    },
    /// Not enough is known yet, or the proxy may not ask about this server.
    Unknown,
}

/// How long an answer holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lasts {
    /// For this connection only.
    Once,
    /// As long as neither of its ends changes, nor any rule.
    WhileEndsStay,
    /// As long as nothing changes.
    WhileNothingChanges,
}

/// Requests that a proxy was told to refuse, those of a kind counted together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedCall {
    /// The client.
    pub client: IpAddr,
    /// The end that it called.
    pub server: SocketAddr,
    /// The request, its path without a query; None for a TCP connection.
    pub http: Option<HttpRequest>,
    /// The account that the client's certificate names, if it is refused because of that.
    pub account: Option<String>,
    /// What refused it; None if no rule did.
    pub by: Option<Step>,
    /// How many there were.
    pub count: u64,
    /// When the first was, by the caller's clock.
    pub first: Duration,
    /// When the last was.
    pub last: Duration,
}

impl ProxyAnswer {
    /// How long it holds.
    pub fn lasts(&self) -> Lasts {
        match self {
            ProxyAnswer::Calls { lasts, .. } => *lasts,
            ProxyAnswer::OtherAccount { .. } => Lasts::WhileEndsStay,
            ProxyAnswer::OwnNode => Lasts::WhileNothingChanges,
            ProxyAnswer::Unknown => Lasts::Once,
        }
    }
}

/// Answers the proxy of a pod on this node. A sidecar may ask about its own pod, a waypoint about pods that use it.
pub fn answer_proxy(world: &World, asked: &ProxyQuestion) -> ProxyAnswer {
    let attached = world.workloads.endpoint(&asked.proxy).filter(|attached| attached.phase != Phase::Leaving);
    let Some(attached) = attached.filter(|_| world.local.is_ready()) else { return ProxyAnswer::Unknown };
    let (pod, labels) = (&attached.endpoint, world.workloads.labels_of(&attached.endpoint));
    let server = asked.server.ip();
    if pod.addresses.contains(&server) || (server.is_loopback() && asked.client.is_loopback()) {
        return answer_sidecar(world, asked, pod, &labels);
    }
    match waypoint_of(pod, &labels) {
        Some(waypoint) => answer_waypoint(world, asked, &waypoint),
        None => ProxyAnswer::Unknown,
    }
}

fn answer_sidecar(world: &World, asked: &ProxyQuestion, pod: &Endpoint, labels: &Labels) -> ProxyAnswer {
    let client = asked.client;
    let is_own_node = addresses::is_own_address(world, client);
    if !asked.is_origin && (is_own_node || PROBES.contains(&client)) {
        return ProxyAnswer::OwnNode;
    }
    let by_istio = is_istios(labels);
    if is_own_node || client.is_loopback() || pod.addresses.contains(&client) {
        let lasts = Lasts::WhileNothingChanges;
        return ProxyAnswer::Calls { calls: RequestRules::default(), by_istio, lasts };
    }
    answer_calls(world, asked, &[asked.server], &asked.principal, by_istio, Lasts::WhileEndsStay)
}

/// What a waypoint forwards about the client counts, as it has seen the certificate.
fn answer_waypoint(world: &World, asked: &ProxyQuestion, waypoint: &ObjectName) -> ProxyAnswer {
    let is_pod = !addresses::pods_at(world, asked.server.ip()).is_empty();
    let (servers, lasts) = if is_pod {
        (vec![asked.server], Lasts::WhileEndsStay)
    } else {
        let behind = world.policy.book().service_backends(asked.server);
        (behind.unwrap_or_default(), Lasts::WhileNothingChanges)
    };
    let uses_it = |server: &SocketAddr| {
        let pods = addresses::pods_at(world, server.ip());
        let uses_it = |pod: &EndpointId| world.policy.book().waypoint(pod).as_ref() == Some(waypoint);
        // Without a service mesh no policy says anything about waypoints, and nothing is opened by an answer.
        !pods.is_empty() && (pods.iter().all(uses_it) || !world.networks.has_service_mesh())
    };
    if servers.is_empty() || !servers.iter().all(uses_it) {
        return ProxyAnswer::Unknown;
    }
    answer_calls(world, asked, &servers, &asked.forwarded, true, lasts)
}

/// The rules about requests to these servers, of which all have to allow them.
fn answer_calls(
    world: &World,
    asked: &ProxyQuestion,
    servers: &[SocketAddr],
    uri: &str,
    by_istio: bool,
    lasts: Lasts,
) -> ProxyAnswer {
    let certificate = match verify_certificate(world, asked, uri) {
        Ok(certificate) => certificate,
        Err(account) => return ProxyAnswer::OtherAccount { account: account.to_string() },
    };
    let (client, client_port) = (asked.client, asked.client_port);
    let mut calls = RequestRules::default();
    for server in servers {
        let flow = Flow { client, server: server.ip(), protocol: TCP, port: server.port(), client_port };
        calls.extend(world.policy.book().request_rules(&flow, &certificate));
    }
    let lasts = if calls.depends_on_client_port() { Lasts::Once } else { lasts };
    ProxyAnswer::Calls { calls, by_istio, lasts }
}

/// Whom a client's certificate names. One that is none of this mesh names nobody.
///
/// # Errors
/// With the account that it names, if the pod that has the client's address runs as another one.
fn verify_certificate(world: &World, asked: &ProxyQuestion, uri: &str) -> Result<Certificate, ObjectName> {
    let own = asked.own_principal.strip_prefix("spiffe://").and_then(|own| own.split('/').next());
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
    let is_other = addresses::pods_at(world, asked.client).iter().any(runs_as_other);
    if is_other { Err(named) } else { Ok(Certificate::Of(named)) }
}

/// Whether any policy asks about requests, or certificates.
pub fn asks_about_calls(world: &World) -> bool {
    let policies = world.policy.book().enforced_policies();
    let mut rules = policies.filter_map(|policy| policy.ingress.as_deref()).flatten();
    world.networks.has_service_mesh() && rules.any(|rule| rule.needs_proxy())
}

/// Returns those of these pods that connections reach in which single requests are to be refused, each with a port.
pub fn reached_by_calls(
    world: &World,
    pods: &[AttachmentKey],
    connections: &[Connection],
) -> Vec<(PodName, u16)> {
    let depends_on_calls = |connection: &&Connection| {
        let Connection { protocol, client, server } = **connection;
        let (port, client_port) = (server.port(), client.port());
        let flow = Flow { client: client.ip(), server: server.ip(), protocol, port, client_port };
        let calls = || world.policy.book().request_rules(&flow, &Certificate::Unknown);
        protocol == TCP && !addresses::is_own_address(world, flow.client) && !calls().describe().is_empty()
    };
    let reached = |key: &AttachmentKey| {
        let pod = &world.workloads.endpoint(key)?.endpoint;
        let mut to_pod = connections.iter().filter(|one| pod.addresses.contains(&one.server.ip()));
        Some((pod.pod.clone(), to_pod.find(depends_on_calls)?.server.port()))
    };
    pods.iter().filter_map(reached).collect()
}

/// Whether Istio's proxy asks about requests to a server: that of its pod, or a waypoint.
pub(crate) fn has_istios_proxy(world: &World, server: IpAddr) -> bool {
    addresses::pods_at(world, server).iter().any(|pod| {
        let is_own = world.policy.engine().endpoint(pod).is_some_and(|pod| is_istios(&pod.labels));
        is_own || world.policy.book().waypoint(pod).is_some()
    })
}

/// This node's pods whose proxies are to be answered.
pub fn proxied(world: &World) -> impl Iterator<Item = &Endpoint> {
    let pods = world.policy.proxies().pods().filter_map(|key| world.workloads.endpoint(key));
    let pods = pods.filter(|attached| attached.phase != Phase::Leaving).map(|attached| &attached.endpoint);
    // Docker makes the namespace later.
    pods.filter(|pod| !pod.is_outside())
}

/// Whether Istio has injected the proxy of a pod with these labels.
fn is_istios(labels: &Labels) -> bool {
    labels.get(PROXY_LABEL).is_some_and(|proxy| proxy.as_str() == ISTIO)
}

/// The waypoint that a pod is one of.
fn waypoint_of(pod: &Endpoint, labels: &Labels) -> Option<ObjectName> {
    let (key, controller) = MANAGED;
    labels.get(key).filter(|found| found.as_str() == controller)?;
    let name = labels.get(GATEWAY_NAME)?.as_str().parse().ok()?;
    Some(ObjectName { namespace: Some(pod.pod.namespace.clone()), name })
}
