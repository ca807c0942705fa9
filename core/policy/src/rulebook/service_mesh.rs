//! The rulebook's service mesh support: answers whether a client may send a given HTTP request to a server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_api::explain::{Explain, Party};
use tartan_api::workload::{stable_labels, workload_name};
use tartan_model::{Cidr, ObjectName};
use tartan_objects::istio::HBONE;
use tartan_objects::istio::routes::{MeshRoute, RouteKey};
use tartan_objects::label::texts;
use tartan_objects::object::PolicyObject;
use tartan_objects::policy::Protocol;

use super::{CacheInvalidation, PolicyWarning, Rulebook};
use crate::engine::{Changes, Key};
use crate::explain::Flow;
use crate::form::{Endpoint, PolicyId, TCP, Verdict};
use crate::index::Slot;
use crate::kubernetes::ports;
use crate::labels::POOLS;
use crate::mesh::asking::AskingWaypoints;
use crate::mesh::detour::{Destination, Detour, Detours, Origin};
use crate::mesh::detour_journey::DetourJourney;
use crate::mesh::hazards;
use crate::mesh::ports::target_ports;
use crate::mesh::role::Member;
use crate::mesh::route::pod_at;
use crate::mesh::routing::Routing;
use crate::mesh::{Addressing, Journey};
use crate::network_sets::{NetworkSet, SetKey};
use crate::ranges::AddressRanges;
use crate::request::Certificate;
use crate::request_rules::RequestRules;

/// Maximum number of policy-distinct kinds of backend that are evaluated for one Service.
const MAX_BACKEND_CLASSES: usize = 64;

impl<K: Key> Rulebook<K> {
    /// Enables or disables support for AuthorizationPolicies, client certificates, waypoints and proxies. The change
    /// takes effect at the next [`Rulebook::settle`].
    pub fn set_service_mesh(&mut self, is_on: bool) {
        if self.has_service_mesh != is_on {
            self.has_service_mesh = is_on;
            self.stale.service_mesh = true;
            self.engine.set_service_mesh(is_on);
        }
    }

    /// Sets the pod address pools, and the node addresses that lie within them. Nodes and clients outside the pools are
    /// not identified by their address, so a certificate may identify them instead.
    pub fn set_pools(&mut self, pools: &[Cidr], nodes: &[IpAddr]) -> Changes<K> {
        let nodes = AddressRanges::of(nodes.iter().copied().map(Cidr::host));
        self.set_pools_of_tunnels(pools);
        let pools = AddressRanges::of(pools.iter().copied()).without(&nodes);
        if pools == self.pools {
            return Changes::none();
        }
        self.pools = pools.clone();
        self.invalidation = CacheInvalidation::All;
        let set = NetworkSet {
            domains: Vec::new(),
            namespace: None,
            labels: Arc::default(),
            backends: Some(POOLS.into()),
            ports: Vec::new(),
            addresses: pools,
        };
        self.engine.set_network_set(&SetKey::Pools, Some(set).filter(|set| !set.addresses.is_empty()))
    }

    /// Sets the pod address pools only for the guards of Istio's tunnels, which do not need service mesh support. Takes effect
    /// at the next [`Rulebook::settle`].
    pub fn set_pools_of_tunnels(&mut self, pools: &[Cidr]) {
        let pools = AddressRanges::of(pools.iter().copied());
        self.are_detours_stale |= *self.engine.pools() != pools;
        self.engine.set_pools(pools);
    }

    /// Adds, replaces or removes a route or an entry of Istio. Takes effect at the next [`Rulebook::settle`].
    pub fn put_route(&mut self, key: &RouteKey, route: Option<Arc<MeshRoute>>) {
        self.are_detours_stale |= self.routes.get(key) != route.as_ref();
        match route {
            Some(route) => self.routes.insert(key.clone(), route),
            None => self.routes.remove(key),
        };
    }

    pub(super) fn settle_detours(&mut self) {
        if !std::mem::take(&mut self.are_detours_stale) {
            return;
        }
        let all = Routing::new(&self.engine, &self.routes, &self.services).detours(&self.engine);
        if !all.is_empty() || !self.engine.detours().all.is_empty() {
            self.invalidation = CacheInvalidation::All;
            self.engine.set_detours(Detours::new(&self.engine, all));
        }
    }

    /// Returns the rules that remain to be evaluated for each HTTP request on a connection. Only the server's ingress
    /// rules are included, because the kernel has already enforced the client's egress rules.
    pub fn request_rules(&self, flow: &Flow, certificate: &Certificate) -> RequestRules {
        self.engine.request_rules(flow, certificate)
    }

    /// Returns the rules for a request that a waypoint at this address forwards. The kernel has seen neither the server in the
    /// client's packets, nor the client in the server's, so they include the policies of both ends.
    pub fn waypoint_rules(&self, flow: &Flow, waypoint: IpAddr, certificate: &Certificate) -> RequestRules {
        let of_client = Journey::new(&self.engine, Addressing::Packet, None).of_client(flow, waypoint);
        match of_client.decisive.filter(|_| of_client.verdict == Verdict::Deny) {
            Some(step) => RequestRules::denying(step),
            None => self.engine.rules_for_proxy(flow, certificate, true),
        }
    }

    /// Returns the rules for the servers to which routes and ServiceEntries may lead a waypoint's request.
    pub fn detour_rules(&self, flow: &Flow, waypoint: IpAddr, certificate: &Certificate) -> RequestRules {
        let journey = Journey::new(&self.engine, Addressing::Packet, None);
        let (mut all, mut known) = (RequestRules::default(), BTreeSet::new());
        for detour in self.detours_of(waypoint, SocketAddr::new(flow.server, flow.port)) {
            if let Some(step) =
                (DetourJourney { engine: &self.engine, detour, flow, waypoint }).denial_of_names(&journey)
            {
                return RequestRules::denying(step);
            }
            for server in detour.servers(&self.engine, flow.server) {
                if known.insert((self.criteria().address_signature(self, server.ip()), server.port())) {
                    let other = Flow { server: server.ip(), port: server.port(), ..*flow };
                    all.extend(self.waypoint_rules(&other, waypoint, certificate));
                }
            }
        }
        all
    }

    /// Returns true if a route or a ServiceEntry leads a waypoint's requests for this address to other servers.
    pub fn has_detour(&self, waypoint: IpAddr, server: SocketAddr) -> bool {
        self.detours_of(waypoint, server).next().is_some()
    }

    /// Returns the cluster IPs of a Service, if a waypoint can lead this port to a server that is not one of the Service's endpoints.
    pub fn routed_addresses(&self, service: &ObjectName, port: u16) -> &[IpAddr] {
        let detour = self.engine.detours().of(&Addressing::Service(service.clone(), port), port);
        let Some((detour, (_, spec))) = detour.zip(self.services.get(service)) else { return &[] };
        let has_other_servers = |destination: &Destination| match destination {
            Destination::Pods { namespace, labels, .. } => {
                let is_own = service.namespace.as_ref() == Some(namespace) && *labels == spec.selector;
                !is_own && spec.addresses.iter().any(|it| !destination.servers(&self.engine, *it).is_empty())
            }
            Destination::Address(server) => self
                .services
                .backends(service)
                .unwrap_or_default()
                .iter()
                .all(|own| own.address != server.ip()),
            Destination::Original(..) | Destination::Name(..) => true,
        };
        if detour.destinations.iter().any(has_other_servers) { &spec.addresses } else { &[] }
    }

    fn detours_of(&self, waypoint: IpAddr, server: SocketAddr) -> impl Iterator<Item = &Detour> {
        let name = pod_at(&self.engine, waypoint).and_then(|(slot, _)| self.engine.role_at(slot).gateway);
        self.detours_at(server).filter(move |detour| Some(&detour.waypoint) == name.as_ref())
    }

    /// A ServiceEntry cannot take the address of a Service.
    fn detours_at(&self, server: SocketAddr) -> impl Iterator<Item = &Detour> {
        let is_chosen = move |detour: &&Detour| {
            matches!(detour.origin, Origin::Service(_)) || self.services.find_by_address(server).is_none()
        };
        self.engine.detours().at(server).filter(is_chosen)
    }

    /// Returns what a user's query means. A pod's name stands for the way in which clients usually reach its port.
    pub fn addressing(&self, query: &Explain, flow: &Flow) -> Addressing {
        let server = SocketAddr::new(flow.server, flow.port);
        let name = match &query.destination {
            _ if flow.port == HBONE => return Addressing::Packet,
            Party::Pod(_) => return self.usual_addressing(server),
            Party::Name(name) => Some(name),
            Party::Address(_) | Party::Node(_) => None,
        };
        let home = pod_at(&self.engine, flow.client).and_then(|(_, pod)| pod.namespace.as_ref());
        let entry = self
            .engine
            .detours()
            .entry(home, server, name)
            .filter(|_| pod_at(&self.engine, flow.server).is_none());
        entry.map_or(Addressing::Pod, |entry| Addressing::Entry(entry.clone()))
    }

    /// Returns a Service that serves a port of a pod, or else the pod's own address. If no Service of its namespace is known,
    /// one is assumed.
    fn usual_addressing(&self, server: SocketAddr) -> Addressing {
        let Some((slot, pod)) = pod_at(&self.engine, server.ip()) else { return Addressing::Pod };
        if pod.namespace.iter().flat_map(|namespace| self.services.within(namespace)).next().is_none() {
            return Addressing::AnyService;
        }
        let served = self.served_ports(slot, pod).into_iter().find(|(target, _)| *target == server.port());
        served.map_or(Addressing::Pod, |(_, addressing)| addressing)
    }

    /// Returns the TCP ports of a pod that Services lead to.
    fn served_ports(&self, slot: Slot, pod: &Endpoint) -> Vec<(u16, Addressing)> {
        let mut all = Vec::new();
        for (name, spec) in pod.namespace.iter().flat_map(|namespace| self.services.within(namespace)) {
            let both = self.services.selector(name).zip(self.engine.labels_of(slot));
            if !both.is_some_and(|(selector, labels)| labels.matches(&selector)) {
                continue;
            }
            for port in spec.ports.iter().filter(|port| port.protocol == Protocol::Tcp) {
                let is_headless = spec.no_address.is_some();
                let addressing =
                    if is_headless { Addressing::Pod } else { Addressing::Service(name.clone(), port.port) };
                all.extend(
                    target_ports(pod, &ports(&port.target))
                        .into_iter()
                        .map(|target| (target, addressing.clone())),
                );
            }
        }
        all.sort_by_key(|(_, addressing)| *addressing == Addressing::Pod);
        all
    }

    /// For a tunnel whose ports nothing checks, returns the server's ports that have a name or a Service.
    pub fn ports_in_tunnel(&self, flow: &Flow) -> Option<BTreeSet<u16>> {
        if (flow.protocol, flow.port) != (TCP, HBONE) {
            return None;
        }
        let (slot, pod) = pod_at(&self.engine, flow.server)?;
        let role = self.engine.mesh_role(pod);
        let is_asking =
            pod_at(&self.engine, flow.client).is_some_and(|(slot, _)| self.engine.role_at(slot).asks);
        if !role.accepts_tunnels || role.member == Member::Waypoint || role.has_proxy || is_asking {
            return None;
        }
        let named = pod.ports.iter().filter(|port| port.protocol == TCP).map(|port| port.port);
        Some(self.served_ports(slot, pod).into_iter().map(|(port, _)| port).chain(named).collect())
    }

    /// Returns backend addresses and target ports for a Service's TCP address. Backends that the policies treat alike
    /// are represented by a single entry. Returns None if there is no such Service, if it has no backends, or if more
    /// than 64 entries would be needed.
    pub fn service_backends(&self, service: SocketAddr) -> Option<Vec<SocketAddr>> {
        let criteria = self.criteria();
        let servers = self.backends_by(service, |address, _| criteria.address_signature(self, address))?;
        Some(servers).filter(|servers| (1..=MAX_BACKEND_CLASSES).contains(&servers.len()))
    }

    /// Returns true if a Service's TCP address has backends of its own.
    pub fn has_backends(&self, service: SocketAddr) -> bool {
        self.backends_by(service, |_, _| ()).is_some_and(|servers| !servers.is_empty())
    }

    /// Returns one server of each workload to which a waypoint may forward the requests for an address.
    pub fn service_workloads(&self, service: SocketAddr) -> Vec<SocketAddr> {
        let workload = |_, pod: Option<&Endpoint>| {
            let labels = texts(&pod?.labels);
            Some((workload_name(pod?.name.as_str(), &labels), stable_labels(&labels)))
        };
        let mut servers = self.backends_by(service, workload).unwrap_or_default();
        let class = |server: &SocketAddr| {
            let pod = pod_at(&self.engine, server.ip()).map(|(_, pod)| pod);
            (pod.map(|pod| &pod.namespace).ok_or(server.ip()), workload(server.ip(), pod), server.port())
        };
        let mut known = BTreeSet::from_iter(servers.iter().map(class));
        for detour in self.detours_at(service) {
            let others = detour.servers(&self.engine, service.ip()).into_iter();
            servers.extend(others.filter(|server| known.insert(class(server))));
        }
        servers
    }

    /// Returns one backend for each target port and class.
    fn backends_by<C: Ord>(
        &self,
        service: SocketAddr,
        class: impl Fn(IpAddr, Option<&Endpoint>) -> C,
    ) -> Option<Vec<SocketAddr>> {
        let (name, target) = self.services.find_by_address(service)?;
        let mut servers: BTreeMap<(C, u16), SocketAddr> = BTreeMap::new();
        let mut add = |pod: Option<&Endpoint>, address: IpAddr, port: u16| {
            if address.is_ipv4() == service.is_ipv4() {
                servers.entry((class(address, pod), port)).or_insert(SocketAddr::new(address, port));
            }
        };
        match self.services.backends(name) {
            Some(backends) => {
                for backend in backends.iter().filter(|backend| backend.protocol == TCP) {
                    let at = self.engine.endpoints_at(backend.address).filter(|(_, pod)| !pod.is_host());
                    let pods: Vec<(Slot, &Endpoint)> = at.collect();
                    let port = backend.port.unwrap_or(service.port());
                    // A backend does not record which Service port it belongs to, so compare its port with the target
                    // port.
                    let is_target = |pod: &Endpoint| target_ports(pod, &target).contains(&port);
                    match pods.as_slice() {
                        [] => add(None, backend.address, port),
                        pods => {
                            for (_, pod) in pods.iter().filter(|(_, pod)| is_target(pod)) {
                                add(Some(pod), backend.address, port);
                            }
                        }
                    }
                }
            }
            None => {
                let selector = self.services.selector(name)?;
                for (_, pod) in self.engine.pods_in(name.namespace.as_ref()?, &selector) {
                    for port in target_ports(pod, &target) {
                        pod.addresses.iter().for_each(|address| add(Some(pod), *address, port));
                    }
                }
            }
        }
        Some(servers.into_values().collect())
    }

    /// Returns the waypoints through which a pod may receive requests.
    pub fn waypoints(&self, key: &K) -> Vec<ObjectName> {
        let role = self.engine.endpoint(key).map(|pod| self.engine.mesh_role(pod));
        role.unwrap_or_default().waypoints.into_keys().collect()
    }

    /// Returns true if a network policy restricts the ingress of a pod that uses this waypoint.
    pub fn protects_users_of(&self, waypoint: &ObjectName) -> bool {
        let policies =
            self.enforced_policies().filter(|policy| !policy.is_istios() && policy.ingress.is_some());
        let mut pods = policies.flat_map(|policy| self.engine.pods_of(policy));
        pods.any(|pod| self.engine.mesh_role(pod).waypoints.contains_key(waypoint))
    }

    /// Returns true if a pod's own proxy or its waypoint checks incoming requests with the agent.
    pub fn is_proxied(&self, key: &K) -> bool {
        self.engine.endpoint(key).is_some_and(|pod| self.engine.mesh_role(pod).is_proxied())
    }

    /// Returns the warnings about policies that a mesh keeps from working as written for the pods of this node.
    pub(super) fn mesh_hazards(&self) -> impl Iterator<Item = PolicyWarning> {
        let all = self.engine.local_pods().flat_map(|pod| hazards::of_pod(&self.engine, pod));
        let distinct: BTreeSet<(PolicyId, &str)> = all.collect();
        distinct.into_iter().map(|(object, reason)| PolicyWarning::Hazard { object, reason: reason.into() })
    }

    pub(super) fn asking_waypoints(&self) -> AskingWaypoints {
        let mut asking = AskingWaypoints::default();
        for object in self.objects() {
            if let PolicyObject::AuthorizationPolicy(policy) = object.as_ref() {
                asking.add(policy);
            }
        }
        asking
    }

    /// Returns the connections whose requests may have a different verdict since the last call, and resets that record.
    pub fn take_invalidation(&mut self) -> CacheInvalidation {
        std::mem::take(&mut self.invalidation)
    }
}
