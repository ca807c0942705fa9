//! Resolves Istio's routes and ServiceEntries to the [detours](super::detour) that they give to waypoints.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, Name, ObjectName};
use tartan_objects::istio::routes::{
    EntryPort, EntryServer, EntryServers, Host, MeshRoute, Parent, RouteKey, RouteRules, ServiceEntry,
};
use tartan_objects::label::Labels;
use tartan_objects::policy::Protocol;
use tartan_objects::service::{ServicePort, ServiceSpec};

use super::detour::{Destination, Detour, Origin};
use crate::Selector;
use crate::engine::{Engine, Key};
use crate::form::{Ports, TCP};
use crate::kubernetes::{ports, with_labels, within};
use crate::ranges::AddressRanges;
use crate::services::Services;

pub(crate) type Routes = BTreeMap<RouteKey, Arc<MeshRoute>>;

/// The objects of one namespace.
#[derive(Default)]
struct Namespace<'a> {
    rules: Vec<&'a RouteRules>,
    workloads: Vec<&'a EntryServer>,
}

pub(crate) struct Routing<'a> {
    routes: &'a Routes,
    services: &'a Services,
    namespaces: BTreeMap<&'a Name, Namespace<'a>>,
    entries: Vec<(ObjectName, &'a ServiceEntry)>,
}

impl<'a> Routing<'a> {
    pub(crate) fn new(routes: &'a Routes, services: &'a Services) -> Routing<'a> {
        let mut routing = Routing { routes, services, namespaces: BTreeMap::new(), entries: Vec::new() };
        for (RouteKey { namespace, name, .. }, route) in routes {
            let own = routing.namespaces.entry(namespace).or_default();
            match route.as_ref() {
                MeshRoute::Rules(rules) => own.rules.push(rules),
                MeshRoute::Workload(server) => own.workloads.push(server),
                MeshRoute::Entry(entry) => {
                    let name = ObjectName { namespace: Some(namespace.clone()), name: name.clone() };
                    routing.entries.push((name, entry));
                }
            }
        }
        routing
    }

    pub(crate) fn detours<K: Key>(&self, engine: &Engine<K>) -> Vec<Detour> {
        let mut all = Vec::new();
        if self.routes.is_empty() && !self.services.has_backends() {
            return all;
        }
        for (name, spec) in self.services.iter().filter(|(_, spec)| spec.no_address.is_none()) {
            let Some((waypoint, namespace)) = engine.binding_of(name).waypoint.zip(name.namespace.as_ref())
            else {
                continue;
            };
            let hosts = [Host::new(name.name.as_str(), namespace.as_str())];
            let addresses = AddressRanges::of(spec.addresses.iter().copied().map(Cidr::host));
            for port in spec.ports.iter().filter(|port| port.protocol == Protocol::Tcp) {
                let mut destinations = self.other_servers(name, spec, port);
                destinations.extend(self.routed((name, &hosts), port.port, &waypoint));
                let (origin, waypoint, addresses) =
                    (Origin::Service(name.clone()), waypoint.clone(), addresses.clone());
                all.push(Detour { origin, waypoint, addresses, port: port.port, destinations });
            }
        }
        for (name, entry) in &self.entries {
            let Some(waypoint) = waypoint_of(engine, name, &entry.labels) else { continue };
            for port in &entry.ports {
                let mut destinations = self.entry_servers(name, entry, port);
                destinations.extend(self.routed((name, &entry.hosts), port.number, &waypoint));
                all.push(Detour {
                    origin: Origin::Entry(name.clone(), entry.hosts.clone()),
                    waypoint: waypoint.clone(),
                    addresses: AddressRanges::of(entry.addresses.iter().copied()),
                    port: port.number,
                    destinations,
                });
            }
        }
        all.retain(|detour| !detour.destinations.is_empty());
        all
    }

    /// Returns where routes lead the requests for a Service or ServiceEntry. A waypoint uses only those of that object's
    /// namespace and of its own, and does not apply the destination's routes again (Istio, `listener_waypoint.go`).
    fn routed(
        &self,
        (name, hosts): (&ObjectName, &[Host]),
        port: u16,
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
        for rules in namespaces.flat_map(|it| &it.rules).filter(|rules| rules.parents.iter().any(is_parent)) {
            let mut backends = Vec::from_iter(&rules.backends);
            for delegate in rules.delegates.iter().filter_map(|key| self.routes.get(key)) {
                if let MeshRoute::Rules(rules) = delegate.as_ref() {
                    backends.extend(&rules.backends);
                }
            }
            for (host, written) in backends {
                all.extend(self.servers_of(host, *written, port));
            }
        }
        all
    }

    /// Returns the servers of a route's destination. Without a port, that is its only one, or else the one that the client used.
    fn servers_of(&self, host: &Host, written: Option<u16>, used: u16) -> Vec<Destination> {
        let is_chosen = |port: u16, count: usize| written.map_or(count == 1 || port == used, |it| it == port);
        let mut all = Vec::new();
        if let Some(name) = host.service()
            && let Some(spec) = self.services.get(&name)
        {
            for port in spec.ports.iter().filter(|port| is_chosen(port.port, spec.ports.len())) {
                all.extend(self.other_servers(&name, spec, port));
                all.extend(pods(&name, &spec.selector, ports(&port.target)));
            }
        }
        for (name, entry) in
            self.entries.iter().filter(|(_, it)| it.hosts.iter().any(|own| own.overlaps(host)))
        {
            for port in entry.ports.iter().filter(|port| is_chosen(port.number, entry.ports.len())) {
                all.extend(self.entry_servers(name, entry, port));
            }
        }
        all
    }

    /// Returns the servers of a Service's port, apart from the pods that its selector matches.
    fn other_servers(&self, name: &ObjectName, spec: &ServiceSpec, port: &ServicePort) -> Vec<Destination> {
        if spec.selector.is_empty() {
            let backends = self.services.backends(name).unwrap_or_default().iter();
            let tcp = backends.filter(|backend| backend.protocol == TCP);
            return tcp.map(|backend| at(backend.address, backend.port.unwrap_or(port.port))).collect();
        }
        let (port_name, target_port) = match ports(&port.target) {
            Ports::Range(number, _) => (port.name.clone(), number),
            Ports::Named(name) => (name, 0),
        };
        let port = EntryPort { name: port_name, number: port.port, target_port };
        self.workloads(name, &spec.selector).flat_map(|server| self.listed(server, &port)).collect()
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

    fn listed(&self, server: &EntryServer, port: &EntryPort) -> Vec<Destination> {
        let port = server.ports.get(&port.name).copied().unwrap_or(target(port));
        if let Ok(address) = server.address.parse() {
            return vec![at(address, port)];
        }
        if let Some(name) = Host::new(&server.address, "default").service()
            && let Some(spec) = self.services.get(&name)
        {
            let served = spec.ports.iter().filter(|it| it.port == port);
            return served.filter_map(|it| pods(&name, &spec.selector, ports(&it.target))).collect();
        }
        // Only a rule with a wildcard allows all names that a wildcard host stands for. A Unix socket is no name.
        let name = server.address.replace('*', "any-name").parse().ok();
        name.map(|name| Destination::Name(name, port)).into_iter().collect()
    }
}

fn waypoint_of<K: Key>(engine: &Engine<K>, name: &ObjectName, labels: &Labels) -> Option<ObjectName> {
    let namespace = name.namespace.as_ref()?;
    super::waypoint::used_by(labels, namespace, engine.namespace(namespace))
}

fn target(port: &EntryPort) -> u16 {
    if port.target_port == 0 { port.number } else { port.target_port }
}

fn at(address: IpAddr, port: u16) -> Destination {
    Destination::Address((address, port).into())
}

/// Returns the pods with these labels in the namespace of `owner`. Without labels, there are none.
fn pods(owner: &ObjectName, labels: &BTreeMap<String, String>, port: Ports) -> Option<Destination> {
    let namespace = owner.namespace.clone().filter(|_| !labels.is_empty())?;
    let selector = with_labels(labels, within(&namespace, Selector::All));
    Some(Destination::Pods { namespace, selector, port })
}
