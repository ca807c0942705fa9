//! The objects by which a waypoint forwards requests to other servers than the pods of the addressed Service. Tartan reads
//! only where they can lead, and not which requests they match.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use tartan_model::{Cidr, Name, ObjectName};

use crate::endpoint::valid_labels;
use crate::label::Labels;

const ISTIO: &str = "networking.istio.io";
const GATEWAY_API: &str = "gateway.networking.k8s.io";
/// The port by which routes lead to an InferencePool's pods, whichever port they name.
const POOL_PORT: u16 = 54321;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteKind {
    ServiceEntry,
    WorkloadEntry,
    VirtualService,
    DestinationRule,
    HttpRoute,
    GrpcRoute,
    TcpRoute,
    TlsRoute,
    XBackend,
    InferencePool,
}

impl RouteKind {
    /// Each kind with its API group, name and plural.
    pub const ALL: [(RouteKind, &str, &str, &str); 10] = [
        (RouteKind::ServiceEntry, ISTIO, "ServiceEntry", "serviceentries"),
        (RouteKind::WorkloadEntry, ISTIO, "WorkloadEntry", "workloadentries"),
        (RouteKind::VirtualService, ISTIO, "VirtualService", "virtualservices"),
        (RouteKind::DestinationRule, ISTIO, "DestinationRule", "destinationrules"),
        (RouteKind::HttpRoute, GATEWAY_API, "HTTPRoute", "httproutes"),
        (RouteKind::GrpcRoute, GATEWAY_API, "GRPCRoute", "grpcroutes"),
        (RouteKind::TcpRoute, GATEWAY_API, "TCPRoute", "tcproutes"),
        (RouteKind::TlsRoute, GATEWAY_API, "TLSRoute", "tlsroutes"),
        (RouteKind::XBackend, "gateway.networking.x-k8s.io", "XBackend", "xbackends"),
        (RouteKind::InferencePool, "inference.networking.k8s.io", "InferencePool", "inferencepools"),
    ];

    pub fn of(api_version: &str, kind: &str) -> Option<RouteKind> {
        let (group, _) = api_version.split_once('/')?;
        RouteKind::ALL.into_iter().find(|row| (row.1, row.2) == (group, kind)).map(|row| row.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey {
    pub namespace: Name,
    pub kind: RouteKind,
    pub name: Name,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshRoute {
    Entry(ServiceEntry),
    /// A server outside the cluster, which Services and ServiceEntries select like a pod.
    Workload(EntryServer),
    Rules(RouteRules),
    /// An XBackend, which gives routes a second name for a DNS name and a port.
    Backend(ServiceEntry),
    /// An InferencePool. Istio treats it as a headless Service.
    Pool(ServiceEntry),
    /// A DestinationRule that sends some requests for this host to the address that the client has used.
    Passthrough(Host),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceEntry {
    pub labels: Labels,
    pub hosts: Vec<Host>,
    /// The addresses to which clients connect, including those that Istio has assigned.
    pub addresses: Vec<Cidr>,
    pub ports: Vec<EntryPort>,
    pub servers: EntryServers,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EntryPort {
    pub name: String,
    pub number: u16,
    /// Zero stands for `number`.
    pub target_port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryServers {
    /// The address to which the client has connected.
    Original,
    Listed(Vec<EntryServer>),
    /// The pods and WorkloadEntries with these labels, in the entry's namespace.
    Selected(BTreeMap<String, String>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct EntryServer {
    /// An IP address, a DNS name, or a Unix socket.
    pub address: String,
    /// The server's own ports, by the name of the port that clients use.
    pub ports: BTreeMap<String, u16>,
    pub labels: BTreeMap<String, String>,
}

/// A VirtualService, or a route of the Gateway API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteRules {
    /// The parent hosts or ServiceEntries, each with an optional port.
    pub parents: Vec<(Parent, Option<u16>)>,
    /// The destinations of requests and of their mirrored copies.
    pub backends: Vec<(Host, Option<u16>)>,
    /// The VirtualServices that hold further rules.
    pub delegates: Vec<RouteKey>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Parent {
    Host(Host),
    Entry(ObjectName),
}

/// A host name in the mesh, which may start with `*`. Names of Services get the domain `cluster.local` in every cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(String);

impl Host {
    /// Reads a name as Istio does in this namespace. A name without dots is a Service there.
    pub fn new(text: &str, namespace: &str) -> Host {
        let text = text.to_ascii_lowercase();
        match text.split_once(".svc.") {
            Some((start, _)) if start.matches('.').count() <= 1 => Host(format!("{start}.svc.cluster.local")),
            _ if text.contains(['.', '*']) => Host(text),
            _ => Host(format!("{text}.{namespace}.svc.cluster.local")),
        }
    }

    /// Returns the host by which routes name an XBackend or an InferencePool. It is no DNS name.
    pub fn of_backend(kind: RouteKind, namespace: &str, name: &str) -> Host {
        Host(format!("{kind:?}/{namespace}/{name}"))
    }

    pub fn service(&self) -> Option<ObjectName> {
        let (name, namespace) = self.0.strip_suffix(".svc.cluster.local")?.split_once('.')?;
        Some(ObjectName { namespace: Some(namespace.parse().ok()?), name: name.parse().ok()? })
    }

    /// Returns true if some name matches both hosts.
    pub fn overlaps(&self, other: &Host) -> bool {
        let covers = |wide: &Host, narrow: &Host| {
            wide.0.strip_prefix('*').is_some_and(|suffix| narrow.0.ends_with(suffix))
        };
        self == other || covers(self, other) || covers(other, self)
    }
}

impl MeshRoute {
    /// Reads an object that the API server has validated. Returns `None` if it has no namespace or name, or if no waypoint uses it.
    pub fn read(kind: RouteKind, object: &Value) -> Option<(RouteKey, MeshRoute)> {
        let (metadata, spec) = (object.get("metadata")?, object.get("spec")?);
        let namespace = text(metadata, "namespace").unwrap_or("default");
        let key = RouteKey {
            namespace: namespace.parse().ok()?,
            kind,
            name: text(metadata, "name")?.parse().ok()?,
        };
        let route = match kind {
            RouteKind::ServiceEntry => MeshRoute::Entry(service_entry(object, spec, namespace)),
            RouteKind::WorkloadEntry => {
                let mut server = EntryServer::deserialize(spec).ok()?;
                server.labels.extend(labels(metadata));
                MeshRoute::Workload(server)
            }
            RouteKind::VirtualService => MeshRoute::Rules(virtual_service(spec, namespace)?),
            RouteKind::DestinationRule => MeshRoute::Passthrough(passthrough_host(spec, namespace)?),
            RouteKind::HttpRoute | RouteKind::GrpcRoute | RouteKind::TcpRoute | RouteKind::TlsRoute => {
                MeshRoute::Rules(gateway_route(spec, namespace)?)
            }
            RouteKind::XBackend => MeshRoute::Backend(external_backend(spec, namespace)?),
            RouteKind::InferencePool => MeshRoute::Pool(inference_pool(&key, spec)?),
        };
        Some((key, route))
    }
}

fn service_entry(object: &Value, spec: &Value, namespace: &str) -> ServiceEntry {
    let hosts = || items(spec, "/hosts").filter_map(Value::as_str);
    let assigned = items(object, "/status/addresses").filter_map(|address| text(address, "value"));
    let addresses = items(spec, "/addresses").filter_map(Value::as_str).chain(assigned);
    let range = |text: &str| match text.split_once('/') {
        Some((address, length)) => Cidr::containing(address.parse().ok()?, length.parse().ok()?),
        None => text.parse().ok().map(Cidr::host),
    };
    let mut listed: Vec<EntryServer> =
        items(spec, "/endpoints").filter_map(|server| EntryServer::deserialize(server).ok()).collect();
    let servers = match (text(spec, "resolution").unwrap_or("NONE"), spec.get("workloadSelector")) {
        ("NONE", _) => EntryServers::Original,
        (_, Some(selector)) => EntryServers::Selected(labels(selector)),
        (resolution, None) => {
            if listed.is_empty() && resolution != "STATIC" {
                listed.extend(
                    hosts().map(|host| EntryServer { address: host.into(), ..EntryServer::default() }),
                );
            }
            EntryServers::Listed(listed)
        }
    };
    ServiceEntry {
        labels: valid_labels(&object.get("metadata").map(labels).unwrap_or_default()),
        hosts: hosts().map(|host| Host::new(host, namespace)).collect(),
        addresses: addresses.filter_map(range).collect(),
        ports: items(spec, "/ports").filter_map(|port| EntryPort::deserialize(port).ok()).collect(),
        servers,
    }
}

fn external_backend(spec: &Value, namespace: &str) -> Option<ServiceEntry> {
    let name = text(spec.get("externalHostname")?, "hostname")?;
    let server = EntryServer { address: name.into(), ..EntryServer::default() };
    let port = EntryPort { number: port(spec, "/port/number")?, ..EntryPort::default() };
    Some(without_address(Host::new(name, namespace), vec![port], EntryServers::Listed(vec![server])))
}

fn inference_pool(key: &RouteKey, spec: &Value) -> Option<ServiceEntry> {
    let selector = BTreeMap::deserialize(spec.pointer("/selector/matchLabels")?).ok()?;
    let targets = items(spec, "/targetPorts").filter_map(|target| port(target, "/number"));
    let ports = targets.map(|target_port| EntryPort { number: POOL_PORT, target_port, name: String::new() });
    let host = Host::of_backend(key.kind, key.namespace.as_str(), key.name.as_str());
    Some(without_address(host, ports.collect(), EntryServers::Selected(selector)))
}

fn without_address(host: Host, ports: Vec<EntryPort>, servers: EntryServers) -> ServiceEntry {
    ServiceEntry { labels: Labels::new(), hosts: vec![host], addresses: Vec::new(), ports, servers }
}

/// Returns a DestinationRule's host, if any of its subsets or ports has the load balancer `PASSTHROUGH`.
fn passthrough_host(spec: &Value, namespace: &str) -> Option<Host> {
    let policies = items(spec, "/subsets").chain([spec]).filter_map(|holder| holder.get("trafficPolicy"));
    let mut settings = policies.flat_map(|policy| items(policy, "/portLevelSettings").chain([policy]));
    if !settings.any(|it| it.pointer("/loadBalancer/simple").is_some_and(|kind| kind == "PASSTHROUGH")) {
        return None;
    }
    Some(Host::new(text(spec, "host")?, namespace))
}

fn virtual_service(spec: &Value, namespace: &str) -> Option<RouteRules> {
    let mut gateways = items(spec, "/gateways").peekable();
    if gateways.peek().is_some() && !gateways.any(|gateway| gateway == "mesh") {
        return None;
    }
    let mut rules = RouteRules::default();
    for host in items(spec, "/hosts").filter_map(Value::as_str) {
        rules.parents.push((Parent::Host(Host::new(host, namespace)), None));
    }
    for rule in ["/http", "/tcp", "/tls"].into_iter().flat_map(|protocol| items(spec, protocol)) {
        let routes = items(rule, "/route").chain(items(rule, "/mirrors"));
        for destination in routes.filter_map(|route| route.get("destination")).chain(rule.get("mirror")) {
            let host = text(destination, "host").map(|host| Host::new(host, namespace));
            rules.backends.extend(host.map(|host| (host, port(destination, "/port/number"))));
        }
        if let Some(ObjectName { namespace: Some(namespace), name }) =
            rule.get("delegate").and_then(|delegate| referent(delegate, namespace))
        {
            rules.delegates.push(RouteKey { namespace, kind: RouteKind::VirtualService, name });
        }
    }
    Some(rules)
}

fn gateway_route(spec: &Value, namespace: &str) -> Option<RouteRules> {
    let mut rules = RouteRules::default();
    for reference in items(spec, "/parentRefs") {
        let parent = match text(reference, "kind") {
            Some("Service") => destination(reference, namespace).map(|(host, _)| Parent::Host(host)),
            Some("ServiceEntry") => referent(reference, namespace).map(Parent::Entry),
            _ => None,
        };
        rules.parents.extend(parent.map(|parent| (parent, port(reference, "/port"))));
    }
    for rule in items(spec, "/rules") {
        let filters = items(rule, "/backendRefs").chain([rule]).flat_map(|holder| items(holder, "/filters"));
        let mirrors = filters.filter_map(|filter| filter.pointer("/requestMirror/backendRef"));
        for reference in items(rule, "/backendRefs").chain(mirrors) {
            rules.backends.extend(destination(reference, namespace));
        }
    }
    (!rules.parents.is_empty()).then_some(rules)
}

/// Returns the host and the port that a reference of the Gateway API stands for.
fn destination(reference: &Value, namespace: &str) -> Option<(Host, Option<u16>)> {
    let (name, namespace) = (text(reference, "name")?, text(reference, "namespace").unwrap_or(namespace));
    Some(match text(reference, "kind") {
        Some("XBackend") => (Host::of_backend(RouteKind::XBackend, namespace, name), None),
        Some("InferencePool") => {
            (Host::of_backend(RouteKind::InferencePool, namespace, name), Some(POOL_PORT))
        }
        _ => (Host::new(name, namespace), port(reference, "/port")),
    })
}

fn referent(reference: &Value, namespace: &str) -> Option<ObjectName> {
    let namespace = text(reference, "namespace").unwrap_or(namespace).parse().ok()?;
    Some(ObjectName { namespace: Some(namespace), name: text(reference, "name")?.parse().ok()? })
}

fn items<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    value.pointer(pointer).and_then(Value::as_array).into_iter().flatten()
}

fn text<'a>(value: &'a Value, key: &str) -> Option<&'a str> {
    value.get(key)?.as_str().filter(|text| !text.is_empty())
}

fn port(value: &Value, pointer: &str) -> Option<u16> {
    u16::deserialize(value.pointer(pointer)?).ok().filter(|port| *port != 0)
}

fn labels(value: &Value) -> BTreeMap<String, String> {
    value.get("labels").and_then(|labels| BTreeMap::deserialize(labels).ok()).unwrap_or_default()
}
