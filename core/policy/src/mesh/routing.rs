//! Resolves Istio's routes and ServiceEntries to the [detours](super::detour) that they give to waypoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_model::{Cidr, DomainPattern, Name, NameMatch, ObjectName};
use tartan_objects::istio::ROOT_NAMESPACE;
use tartan_objects::istio::routes::{
    EntryPort, EntryServer, EntryServers, Host, MeshRoute, Parent, RouteKey, RouteRules, ServiceEntry,
};
use tartan_objects::policy::Protocol;
use tartan_objects::service::{ServicePort, ServiceSpec};

use super::detour::{Destination, Detour, Origin, name_conditions};
use super::role::Binding;
use crate::engine::{Engine, Key};
use crate::form::{Ports, TCP};
use crate::kubernetes::ports;
use crate::ranges::AddressRanges;
use crate::services::Services;

pub(crate) type Routes = BTreeMap<RouteKey, Arc<MeshRoute>>;

/// The objects of one namespace.
#[derive(Default)]
struct Namespace<'a> {
    rules: Vec<&'a RouteRules>,
    workloads: Vec<&'a EntryServer>,
    /// The hosts that a DestinationRule or an InferencePool leads to the client's original address.
    passthrough: Vec<&'a Host>,
}

pub(crate) struct Routing<'a> {
    routes: &'a Routes,
    services: &'a Services,
    namespaces: BTreeMap<&'a Name, Namespace<'a>>,
    entries: Vec<(ObjectName, &'a ServiceEntry)>,
    by_host: BTreeMap<&'a Host, Vec<(ObjectName, &'a ServiceEntry)>>,
    /// The DNS name and the port of each XBackend.
    aliases: BTreeMap<Host, &'a ServiceEntry>,
    pools: &'a AddressRanges,
    /// The patterns of all rules by name.
    patterns: BTreeSet<&'a str>,
}

impl<'a> Routing<'a> {
    pub(crate) fn new<K: Key>(
        engine: &'a Engine<K>,
        routes: &'a Routes,
        services: &'a Services,
    ) -> Routing<'a> {
        let mut routing = Routing {
            routes,
            services,
            namespaces: BTreeMap::new(),
            entries: Vec::new(),
            by_host: BTreeMap::new(),
            aliases: BTreeMap::new(),
            pools: engine.pools(),
            patterns: BTreeSet::new(),
        };
        if !routes.is_empty() {
            routing
                .patterns
                .extend(name_conditions(engine).flat_map(NameMatch::patterns).map(DomainPattern::as_str));
        }
        for (RouteKey { namespace, kind, name }, route) in routes {
            let own = routing.namespaces.entry(namespace).or_default();
            let owner = ObjectName { namespace: Some(namespace.clone()), name: name.clone() };
            match route.as_ref() {
                MeshRoute::Rules(rules) => own.rules.push(rules),
                MeshRoute::Workload(server) => own.workloads.push(server),
                MeshRoute::Passthrough(host) => own.passthrough.push(host),
                MeshRoute::Entry(entry) => {
                    routing.add_hosts(&owner, entry);
                    routing.entries.push((owner, entry));
                }
                MeshRoute::Backend(entry) => {
                    routing.add_hosts(&owner, entry);
                    routing.aliases.insert(Host::of_backend(*kind, namespace.as_str(), name.as_str()), entry);
                }
                MeshRoute::Pool(entry) => {
                    own.passthrough.extend(&entry.hosts);
                    routing.add_hosts(&owner, entry);
                }
            }
        }
        routing
    }

    fn add_hosts(&mut self, owner: &ObjectName, entry: &'a ServiceEntry) {
        for host in &entry.hosts {
            self.by_host.entry(host).or_default().push((owner.clone(), entry));
        }
    }

    pub(crate) fn detours<K: Key>(&self, engine: &Engine<K>) -> Vec<Detour> {
        let mut all = Vec::new();
        if self.routes.is_empty() && !self.services.has_backends() {
            return all;
        }
        for (name, spec) in self.services.iter().filter(|(_, spec)| spec.no_address.is_none()) {
            for waypoint in engine.binding_of(name).waypoints() {
                all.extend(self.of_service(name, spec, waypoint));
            }
        }
        for (name, entry) in &self.entries {
            let Some(namespace) = &name.namespace else { continue };
            for waypoint in Binding::new(&entry.labels, namespace, engine.namespace(namespace)).waypoints() {
                all.extend(self.of_entry(name, entry, waypoint));
            }
        }
        all.retain(|detour| !detour.destinations.is_empty());
        all
    }

    fn of_service(&self, name: &ObjectName, spec: &ServiceSpec, waypoint: &ObjectName) -> Vec<Detour> {
        let mut all = Vec::new();
        let Some(namespace) = &name.namespace else { return all };
        let hosts = [Host::new(name.name.as_str(), namespace.as_str())];
        let addresses = AddressRanges::of(spec.addresses.iter().copied().map(Cidr::host));
        for port in spec.ports.iter().filter(|port| port.protocol == Protocol::Tcp) {
            let mut destinations = self.other_servers(name, spec, port);
            for destination in self.routed((name, &hosts), (&addresses, port.port), waypoint) {
                match destination {
                    // The Service's own address leads to the pods of one of its ports.
                    Destination::Original(_, used) => {
                        destinations
                            .extend(self.of_port(name, spec, used).into_iter().map(Destination::plain));
                    }
                    other => destinations.push(other),
                }
            }
            let (origin, waypoint, addresses) =
                (Origin::Service(name.clone()), waypoint.clone(), addresses.clone());
            all.push(Detour { origin, waypoint, addresses, port: port.port, destinations });
        }
        all
    }

    fn of_entry(&self, name: &ObjectName, entry: &ServiceEntry, waypoint: &ObjectName) -> Vec<Detour> {
        let mut all = Vec::new();
        let addresses = AddressRanges::of(entry.addresses.iter().copied());
        for port in &entry.ports {
            let mut destinations = self.entry_servers(name, entry, port);
            destinations.extend(self.routed((name, &entry.hosts), (&addresses, port.number), waypoint));
            all.push(Detour {
                origin: Origin::Entry(name.clone(), entry.hosts.clone()),
                waypoint: waypoint.clone(),
                addresses: addresses.clone(),
                port: port.number,
                destinations,
            });
        }
        all
    }

    /// Returns the destinations of the routes and DestinationRules for a Service or ServiceEntry. Only routes in that object's
    /// namespace or in the waypoint's namespace apply. A destination's own routes are not followed (Istio, `listener_waypoint.go`).
    fn routed(
        &self,
        (name, hosts): (&ObjectName, &[Host]),
        used @ (addresses, port): (&AddressRanges, u16),
        waypoint: &ObjectName,
    ) -> Vec<Destination> {
        let is_parent = |(parent, only): &(Parent, Option<u16>)| {
            let is_named = match parent {
                Parent::Host(host) => hosts.iter().any(|own| own.overlaps(host)),
                Parent::Entry(entry) => entry == name,
            };
            is_named && only.is_none_or(|only| only == port)
        };
        let other = waypoint.namespace.iter().filter(|_| waypoint.namespace != name.namespace);
        let namespaces = name.namespace.iter().chain(other).filter_map(|it| self.namespaces.get(it));
        let mut all = Vec::new();
        let mut passes_through = hosts.iter().any(|host| self.passes_through(host, waypoint));
        for rules in namespaces.flat_map(|it| &it.rules).filter(|rules| rules.parents.iter().any(is_parent)) {
            let mut backends = Vec::from_iter(&rules.backends);
            for delegate in rules.delegates.iter().filter_map(|key| self.routes.get(key)) {
                if let MeshRoute::Rules(rules) = delegate.as_ref() {
                    backends.extend(&rules.backends);
                }
            }
            for (host, written) in backends {
                let (host, written) = self.without_alias(host).unwrap_or((host, *written));
                passes_through |= self.passes_through(host, waypoint);
                all.extend(self.servers_of(host, written, used));
            }
        }
        if passes_through {
            all.push(Destination::Original(addresses.clone(), port));
        }
        all
    }

    /// Returns the host and the port that an XBackend stands for. A ServiceEntry may have the same host.
    fn without_alias(&self, host: &Host) -> Option<(&Host, Option<u16>)> {
        let entry = self.aliases.get(host)?;
        Some((entry.hosts.first()?, entry.ports.first().map(|port| port.number)))
    }

    /// Returns the servers of a route's destination. Without a port, that is its only one, or else the one that the client used.
    fn servers_of(
        &self,
        host: &Host,
        written: Option<u16>,
        (addresses, used): (&AddressRanges, u16),
    ) -> Vec<Destination> {
        let is_chosen = |port: u16, count: usize| written.map_or(count == 1 || port == used, |it| it == port);
        let mut all = Vec::new();
        if let Some((name, spec)) = host.service().and_then(|name| self.services.get(&name)) {
            for port in spec.ports.iter().filter(|port| is_chosen(port.port, spec.ports.len())) {
                all.extend(self.of_port(name, spec, port.port));
            }
        }
        for (name, entry) in self.by_host.get(host).into_iter().flatten() {
            for port in entry.ports.iter().filter(|port| is_chosen(port.number, entry.ports.len())) {
                if entry.servers == EntryServers::Original {
                    let port = if port.target_port == 0 { used } else { port.target_port };
                    all.push(Destination::Original(addresses.clone(), port));
                } else {
                    all.extend(self.entry_servers(name, entry, port));
                }
            }
        }
        all
    }

    /// Returns true if a waypoint may send the requests for a host to the address that the client has used. It does so for a
    /// headless Service too (Istio, `convertResolution`). It takes DestinationRules from three namespaces (`destinationRule`).
    fn passes_through(&self, host: &Host, waypoint: &ObjectName) -> bool {
        let service = host.service().and_then(|name| self.services.get(&name));
        if service.is_some_and(|(_, spec)| spec.no_address.as_deref() == Some("None")) {
            return true;
        }
        let entries = self.by_host.get(host).into_iter().flatten().map(|(name, _)| name);
        let owners = entries.chain(service.map(|(name, _)| name)).chain([waypoint]);
        let root = ROOT_NAMESPACE.parse::<Name>().ok();
        let namespaces = owners.flat_map(|owner| &owner.namespace).chain(&root);
        let mut rules = namespaces.filter_map(|it| self.namespaces.get(it)).flat_map(|it| &it.passthrough);
        rules.any(|rule| rule.overlaps(host))
    }

    /// Returns all servers of a Service's TCP port.
    fn of_port(&self, name: &ObjectName, spec: &ServiceSpec, number: u16) -> Vec<Destination> {
        let mut all = Vec::new();
        for port in spec.ports.iter().filter(|port| (port.protocol, port.port) == (Protocol::Tcp, number)) {
            all.extend(self.other_servers(name, spec, port));
            all.extend(pods(name, &spec.selector, ports(&port.target)));
        }
        all
    }

    /// Returns the servers of a Service's port, apart from the pods that its selector matches.
    fn other_servers(&self, name: &ObjectName, spec: &ServiceSpec, port: &ServicePort) -> Vec<Destination> {
        if spec.selector.is_empty() {
            return self.backends(name, port.port).map(Destination::Address).collect();
        }
        let (port_name, target_port) = match ports(&port.target) {
            Ports::Range(number, _) => (port.name.clone(), number),
            Ports::Named(name) => (name, 0),
        };
        // A backend does not record which port of the Service it belongs to.
        let is_target = |number: u16, of: &ServicePort| ports(&of.target) == Ports::Range(number, number);
        let servers = self.outside_backends(name, port.port).filter(|server| {
            is_target(server.port(), port) || !spec.ports.iter().any(|other| is_target(server.port(), other))
        });
        let mut all = Vec::from_iter(servers.map(Destination::Address));
        let port = EntryPort { name: port_name, number: port.port, target_port };
        all.extend(self.workloads(name, &spec.selector).flat_map(|server| self.listed(server, &port)));
        all
    }

    fn entry_servers(&self, name: &ObjectName, entry: &ServiceEntry, port: &EntryPort) -> Vec<Destination> {
        match &entry.servers {
            EntryServers::Original if entry.addresses.is_empty() => Vec::new(),
            EntryServers::Original => {
                vec![Destination::Original(AddressRanges::of(entry.addresses.iter().copied()), target(port))]
            }
            EntryServers::Listed(servers) => {
                servers.iter().flat_map(|server| self.listed(server, port)).collect()
            }
            EntryServers::Selected(labels) => {
                let others = self.workloads(name, labels).flat_map(|server| self.listed(server, port));
                others.chain(pods(name, labels, Ports::Range(target(port), target(port)))).collect()
            }
        }
    }

    /// Returns the WorkloadEntries with these labels in the namespace of `owner`.
    fn workloads(
        &self,
        owner: &ObjectName,
        labels: &BTreeMap<String, String>,
    ) -> impl Iterator<Item = &EntryServer> {
        let own = owner.namespace.as_ref().and_then(|namespace| self.namespaces.get(namespace));
        let all = own.into_iter().flat_map(|own| own.workloads.iter().copied());
        all.filter(|server| {
            !labels.is_empty() && labels.iter().all(|(key, value)| server.labels.get(key) == Some(value))
        })
    }

    fn backends(&self, service: &ObjectName, port: u16) -> impl Iterator<Item = SocketAddr> {
        let all = self.services.backends(service).unwrap_or_default().iter();
        let tcp = all.filter(|backend| backend.protocol == TCP);
        tcp.map(move |backend| SocketAddr::new(backend.address, backend.port.unwrap_or(port)))
    }

    /// Returns the endpoints that a Service's selector does not reveal: pods in their node's network, and those added by hand.
    fn outside_backends(&self, service: &ObjectName, port: u16) -> impl Iterator<Item = SocketAddr> {
        self.backends(service, port).filter(|server| !self.pools.contains(server.ip()))
    }

    /// Returns the servers at an address or a name that an entry lists. Unix sockets are skipped.
    fn listed(&self, server: &EntryServer, port: &EntryPort) -> Vec<Destination> {
        let port = server.ports.get(&port.name).copied().unwrap_or(target(port));
        let mut all = Vec::new();
        for (name, spec) in self.services_at(&server.address) {
            if spec.selector.is_empty() {
                all.extend(self.backends(name, port).map(Destination::Address));
                continue;
            }
            all.extend(self.outside_backends(name, port).map(Destination::Address));
            if spec.no_address.is_some() {
                all.extend(pods(name, &spec.selector, Ports::Range(port, port)));
            } else {
                let served = spec.ports.iter().filter(|it| it.port == port);
                all.extend(served.filter_map(|it| pods(name, &spec.selector, ports(&it.target))));
            }
        }
        if !all.is_empty() {
            return all.into_iter().map(Destination::plain).collect();
        }
        if let Some(address) = server.address.parse().ok().or_else(|| address_in_name(&server.address)) {
            return vec![Destination::Address(SocketAddr::new(address, port))];
        }
        // A wildcard stands for the names that rules tell apart, and for one that they do not mention.
        let mut names = vec![server.address.as_str()];
        if let Some(suffix) = server.address.strip_prefix('*') {
            names.extend(self.patterns.iter().filter(|pattern| pattern.ends_with(suffix)));
        }
        let names = names.into_iter().filter_map(|name| name.replace('*', "any-name").parse().ok());
        names.map(|name| Destination::Name(name, port)).collect()
    }

    /// Returns the Services with this cluster IP, or those that the cluster's DNS may find for this name or for one of their pods.
    fn services_at(&self, address: &str) -> Vec<(&'a ObjectName, &'a ServiceSpec)> {
        if let Ok(address) = address.parse::<IpAddr>() {
            return self.services.iter().filter(|(_, spec)| spec.addresses.contains(&address)).collect();
        }
        let labels = address.trim_end_matches('.').split('.').take_while(|label| *label != "svc");
        match Vec::from_iter(labels).as_slice() {
            [name] => self.services.iter().filter(|(own, _)| own.name.as_str() == *name).collect(),
            [name, namespace] | [_, name, namespace] => {
                let name = format!("{namespace}/{name}").parse().ok();
                name.and_then(|name| self.services.get(&name)).into_iter().collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Returns the address in a name such as `10-244-1-5.shop.pod.cluster.local`.
fn address_in_name(name: &str) -> Option<IpAddr> {
    let [address, _, "pod", ..] = Vec::from_iter(name.split('.'))[..] else { return None };
    [".", ":"].into_iter().find_map(|separator| address.replace('-', separator).parse().ok())
}

fn target(port: &EntryPort) -> u16 {
    if port.target_port == 0 { port.number } else { port.target_port }
}

/// Returns the pods with these labels in the namespace of `owner`. Without labels, there are none.
fn pods(owner: &ObjectName, labels: &BTreeMap<String, String>, port: Ports) -> Option<Destination> {
    let namespace = owner.namespace.clone().filter(|_| !labels.is_empty())?;
    Some(Destination::Pods { namespace, labels: labels.clone(), port, is_plain: false })
}
