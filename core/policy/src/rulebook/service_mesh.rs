//! The rulebook's service mesh support: answers whether a client may send a given HTTP request to a server.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_model::{Cidr, ObjectName};
use tartan_objects::object::PolicyObject;

use super::{CacheInvalidation, Rulebook};
use crate::engine::{Changes, IdentityCacheKey, Key};
use crate::explain::{Explanation, Flow};
use crate::form::{Direction, Endpoint, Ports, TCP};
use crate::index::Slot;
use crate::labels::POOLS;
use crate::network_sets::{NetworkSet, SetKey};
use crate::ranges::AddressRanges;
use crate::request::{Certificate, ProxyRequest};
use crate::request_rules::RequestRules;
use crate::waypoint::AskingWaypoints;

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

    /// Returns the rules that remain to be evaluated for each HTTP request on a connection. Only the server's ingress
    /// rules are included, because the kernel has already enforced the client's egress rules.
    pub fn request_rules(&self, flow: &Flow, certificate: &Certificate) -> RequestRules {
        self.engine.request_rules(flow, certificate)
    }

    /// Returns the verdict for an HTTP request and the rules that led to it, using the policies of both ends.
    pub fn explain_request(
        &self,
        flow: &Flow,
        certificate: &Certificate,
        call: &ProxyRequest,
    ) -> Explanation {
        self.engine.explain_request(flow, certificate, call)
    }

    /// Returns backend addresses and target ports for a Service's TCP address. Backends that the policies treat alike
    /// are represented by a single entry. Returns None if there is no such Service, if it has no backends, or if more
    /// than 64 entries would be needed.
    pub fn service_backends(&self, service: SocketAddr) -> Option<Vec<SocketAddr>> {
        let (name, target) = self.services.find_by_address(service)?;
        let mut servers: BTreeMap<(Option<IdentityCacheKey>, u16), SocketAddr> = BTreeMap::new();
        let mut add = |pod: Option<Slot>, address: IpAddr, port: u16| {
            let likeness = pod.and_then(|slot| self.engine.identity_cache_key(slot, Direction::Ingress));
            if address.is_ipv4() == service.is_ipv4() {
                servers.entry((likeness, port)).or_insert(SocketAddr::new(address, port));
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
                            for (slot, _) in pods.iter().filter(|(_, pod)| is_target(pod)) {
                                add(Some(*slot), backend.address, port);
                            }
                        }
                    }
                }
            }
            None => {
                let selector = self.services.selector(name)?;
                for (slot, pod) in self.engine.pods_in(name.namespace.as_ref()?, &selector) {
                    for port in target_ports(pod, &target) {
                        pod.addresses.iter().for_each(|address| add(Some(slot), *address, port));
                    }
                }
            }
        }
        let servers: Vec<SocketAddr> = servers.into_values().collect();
        Some(servers).filter(|servers| (1..=MAX_BACKEND_CLASSES).contains(&servers.len()))
    }

    /// Returns the waypoint proxy through which a pod receives requests.
    pub fn waypoint(&self, key: &K) -> Option<ObjectName> {
        self.engine.mesh_role(self.engine.endpoint(key)?).waypoint
    }

    /// Returns true if a pod's own proxy or its waypoint checks incoming requests with the agent.
    pub fn is_proxied(&self, key: &K) -> bool {
        self.engine.endpoint(key).is_some_and(|pod| self.engine.mesh_role(pod).is_proxied())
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

/// Resolves a Service's target port, which may be a name, to the pod's port numbers.
fn target_ports(pod: &Endpoint, target: &Ports) -> Vec<u16> {
    match target {
        Ports::Range(port, _) => vec![*port],
        Ports::Named(name) => {
            let named = pod.ports.iter().filter(|port| port.name == *name && port.protocol == TCP);
            named.map(|port| port.port).collect()
        }
    }
}
