//! Derives how one node treats the frontends of each Service, and tracks which Services a change affects.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_dataplane::services::{Affinity, Balancer, Frontend, Host, MAX_ENDPOINTS, stable_hash};
use tartan_model::{Cidr, ObjectName, Protocol};
use tartan_objects::calico::LoadBalancerPool;
use tartan_objects::service::ServicePort;
use thiserror::Error;

use crate::selection::{nearest, usable};
use crate::{Catalog, EndpointSlice, Exposure, Infrastructure, Readiness, Service, Target, targets};

/// Maximum number of distinct affinity timeouts. Each needs rules of its own.
const MAX_TIMEOUTS: usize = 32;

/// The properties of a node that affect all Services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeSettings {
    pub node: String,
    pub zone: Option<String>,
    /// The ports of agents and tunnels, which no Service may take from a node.
    pub own_ports: BTreeSet<(Protocol, u16)>,
    /// The node ports that other programs of this node use.
    pub busy_ports: BTreeSet<(Protocol, u16)>,
    /// The ranges that `externalIPs` must be in. `None` allows any address.
    pub external_ip_ranges: Option<Vec<Cidr>>,
    /// The pools from which Tartan assigns LoadBalancer addresses.
    pub pools: Vec<LoadBalancerPool>,
    /// The ranges from which cluster IPs are assigned.
    pub service_ranges: Vec<Cidr>,
    pub infrastructure: Infrastructure,
}

impl NodeSettings {
    /// Returns the smallest pool that contains an address.
    pub fn pool_of(&self, address: IpAddr) -> Option<&LoadBalancerPool> {
        self.pools.iter().filter(|pool| pool.range.contains(address)).max_by_key(|pool| pool.range.length())
    }
}

/// The reason why a frontend is not served, or only in part.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Conflict {
    #[error("{0} belongs to Service {1}; choose another address or port")]
    Taken(Frontend, ObjectName),
    #[error(
        "another program or container of this node uses port {1}/{0}, or did so within 5 minutes, so only other nodes serve this node port; `docker ps` or `ss -lntup` shows which"
    )]
    PortInUse(Protocol, u16),
    #[error(
        "port {1}/{0} is one of Tartan's own, so it is not served on the addresses of nodes; choose another port"
    )]
    OwnPort(Protocol, u16),
    #[error("{0} is not served, because the address is outside the agent's external_ip_ranges")]
    Forbidden(Frontend),
    #[error(
        "{0} is not served, because it is {1}; choose another address, or delete the Service and create it again"
    )]
    Infrastructure(Frontend, &'static str),
    #[error("only the first {MAX_ENDPOINTS} endpoints of {0} get connections")]
    TooManyEndpoints(Frontend),
}

/// One node's view of all Services. The result does not depend on the order of changes.
#[derive(Debug, Clone, Default)]
pub struct ServiceProxy {
    catalog: Catalog,
    settings: NodeSettings,
    /// The nodes that do not answer probes.
    silent: BTreeSet<String>,
    /// Pairs each frontend with the Services that have it.
    claims: BTreeSet<(Frontend, Option<ObjectName>)>,
    /// The affinity timeouts of the Services that have one.
    sticky: BTreeMap<ObjectName, u32>,
    /// The affinity ID of each port of the Services with session affinity. The ID is even, and ID + 1 is used for local
    /// endpoints.
    affinity_ids: BTreeMap<(ObjectName, Protocol, u16), u32>,
    timeouts: Vec<u32>,
    are_affinities_stale: bool,
    changed: BTreeSet<ObjectName>,
}

impl ServiceProxy {
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub fn settings(&self) -> &NodeSettings {
        &self.settings
    }

    pub fn is_silent(&self, node: &str) -> bool {
        self.silent.contains(node)
    }

    /// Returns the affinity timeouts in use, in seconds.
    pub fn timeouts(&self) -> &[u32] {
        &self.timeouts
    }

    /// Returns the Services with session affinity.
    pub fn sticky(&self) -> impl Iterator<Item = &ObjectName> {
        self.sticky.keys()
    }

    pub fn has_frontends(&self) -> bool {
        !self.claims.is_empty()
    }

    /// Returns the node ports of all Services. A port can occur more than once.
    pub fn node_ports(&self) -> impl Iterator<Item = Frontend> {
        let first =
            Frontend { host: Host::Node(tartan_model::Family::Ipv4), protocol: Protocol::Tcp, port: 0 };
        self.claims.range((first, None)..).map(|(frontend, _)| *frontend)
    }

    pub fn set_service(&mut self, name: &ObjectName, service: Option<Arc<Service>>) {
        let old = self.catalog.set_service(name, service.clone());
        if old == service {
            return;
        }
        let frontends = |service: Option<&Service>| {
            Vec::from_iter(service.iter().flat_map(|it| it.frontends().into_keys()))
        };
        let (before, after) = (frontends(old.as_deref()), frontends(service.as_deref()));
        for frontend in &before {
            self.claims.remove(&(*frontend, Some(name.clone())));
        }
        self.claims.extend(after.iter().map(|frontend| (*frontend, Some(name.clone()))));
        let rivals: Vec<ObjectName> =
            before.iter().chain(&after).flat_map(|it| self.claimants(*it)).cloned().collect();
        self.changed.extend(rivals.into_iter().chain([name.clone()]));
        let timeout = service.and_then(|service| service.spec.affinity_seconds());
        self.are_affinities_stale |= self.sticky.remove(name).or(timeout).is_some();
        self.sticky.extend(timeout.map(|seconds| (name.clone(), seconds)));
    }

    pub fn set_slice(&mut self, name: &str, slice: Option<Arc<EndpointSlice>>) {
        self.changed.extend(self.catalog.set_slice(name, slice));
    }

    pub fn set_settings(&mut self, settings: NodeSettings) {
        if mem::replace(&mut self.settings, settings) != self.settings {
            self.changed.extend(self.catalog.services().map(|service| service.name.clone()));
        }
    }

    /// Records whether a node has stopped answering probes. Returns true if that is a change.
    pub fn set_silent(&mut self, node: &str, is_silent: bool) -> bool {
        let is_change = if is_silent { self.silent.insert(node.into()) } else { self.silent.remove(node) };
        let names = self.catalog.services().map(|service| &service.name).take_while(|_| is_change);
        let is_there =
            |name: &&ObjectName| self.catalog.endpoints(name).any(|it| it.node.as_deref() == Some(node));
        self.changed.extend(names.filter(is_there).cloned());
        is_change
    }

    /// Ends a batch of changes. Returns the Services whose [`ServiceProxy::balancers`] may have changed.
    pub fn take_changed(&mut self) -> BTreeSet<ObjectName> {
        if mem::take(&mut self.are_affinities_stale) {
            self.number_affinities();
        }
        mem::take(&mut self.changed)
    }

    /// Assigns affinity IDs. They are derived from names, so that the kernel's affinity entries stay valid when the agent
    /// restarts.
    fn number_affinities(&mut self) {
        let (mut ids, mut used) = (BTreeMap::new(), BTreeSet::from([0]));
        for service in self.sticky.keys().filter_map(|name| self.catalog.service(name)) {
            for port in &service.spec.ports {
                let (name, protocol) = (service.name.to_string(), Protocol::from(port.protocol));
                let mut id = stable_hash(&[name.as_bytes(), &[protocol.number()], &port.port.to_be_bytes()])
                    as u32
                    & !1;
                while !used.insert(id) {
                    id = id.wrapping_add(2);
                }
                ids.insert((service.name.clone(), protocol, port.port), id);
            }
        }
        let mut timeouts = Vec::from_iter(self.sticky.values().copied().collect::<BTreeSet<u32>>());
        // Keep the longest timeouts, so that a timeout is only ever rounded up.
        timeouts.drain(..timeouts.len().saturating_sub(MAX_TIMEOUTS));
        let is_changed = |(key, id): &(&(ObjectName, Protocol, u16), &u32)| {
            timeouts != self.timeouts || self.affinity_ids.get(*key) != Some(*id)
        };
        self.changed.extend(ids.iter().filter(is_changed).map(|((name, ..), _)| name.clone()));
        (self.affinity_ids, self.timeouts) = (ids, timeouts);
    }

    fn claimants(&self, frontend: Frontend) -> impl Iterator<Item = &ObjectName> {
        let claims = self.claims.range((frontend, None)..).take_while(move |(other, _)| *other == frontend);
        claims.filter_map(|(_, name)| name.as_ref())
    }

    /// Returns the Service that gets a frontend: the one that has it as its cluster IP, or else the oldest.
    pub fn owner(&self, frontend: Frontend) -> Option<&Service> {
        let mut services = self.claimants(frontend).filter_map(|name| self.catalog.service(name));
        let first = services.next()?;
        let exposure = |service: &Service| service.frontends().get(&frontend).map(|(exposure, _)| *exposure);
        let is_before = |one: &Service, other: &Service| {
            (exposure(one), &one.created) < (exposure(other), &other.created)
        };
        Some(services.fold(first, |best, next| if is_before(next, best) { next } else { best }))
    }

    /// Returns how this node treats each frontend of a Service, and the reasons why some are missing.
    pub fn balancers(&self, name: &ObjectName) -> (Vec<Balancer>, Vec<Conflict>) {
        let (mut balancers, mut conflicts) = (Vec::new(), Vec::new());
        let Some(service) = self.catalog.service(name) else { return (balancers, conflicts) };
        for (frontend, (exposure, port)) in service.frontends() {
            let conflict = self.conflict(service, frontend, exposure).or_else(|| {
                let balancer = self.balancer(service, frontend, (exposure, port), &self.settings);
                let is_cut = balancer.endpoints.len() > MAX_ENDPOINTS;
                balancers.push(balancer);
                is_cut.then_some(Conflict::TooManyEndpoints(frontend))
            });
            conflicts.extend(conflict.filter(|conflict| !conflicts.contains(conflict)));
        }
        (balancers, conflicts)
    }

    /// Returns how this node treats a frontend, or `None` if it does not serve it.
    pub fn balancer_at(&self, frontend: Frontend) -> Option<Balancer> {
        self.balancer_on(frontend, &self.settings)
    }

    /// Like [`ServiceProxy::balancer_at`], for a node with the name and the zone in `settings`.
    pub fn balancer_on(&self, frontend: Frontend, settings: &NodeSettings) -> Option<Balancer> {
        let service = self.owner(frontend)?;
        let (exposure, port) = service.frontends().remove(&frontend)?;
        self.conflict(service, frontend, exposure)
            .is_none()
            .then(|| self.balancer(service, frontend, (exposure, port), settings))
    }

    fn conflict(&self, service: &Service, frontend: Frontend, exposure: Exposure) -> Option<Conflict> {
        let (Frontend { host, protocol, port }, settings) = (frontend, &self.settings);
        let is_allowed =
            |ranges: &[Cidr]| host.address().is_some_and(|it| ranges.iter().any(|range| range.contains(it)));
        if let Some(owner) = self.owner(frontend).filter(|owner| owner.name != service.name) {
            Some(Conflict::Taken(frontend, owner.name.clone()))
        } else if let Some(conflict) = self.infrastructure_conflict(service, frontend, exposure) {
            Some(conflict)
        } else if settings.own_ports.contains(&(protocol, port))
            && exposure != Exposure::ClusterIp
            && !self.owns_address(service, frontend, exposure)
        {
            Some(Conflict::OwnPort(protocol, port))
        } else if exposure == Exposure::NodePort && settings.busy_ports.contains(&(protocol, port)) {
            Some(Conflict::PortInUse(protocol, port))
        } else if exposure == Exposure::ExternalIp
            && !settings.external_ip_ranges.as_deref().is_none_or(is_allowed)
        {
            Some(Conflict::Forbidden(frontend))
        } else {
            None
        }
    }

    /// Returns the conflict of a frontend that would take traffic from a router or from the store.
    pub fn infrastructure_conflict(
        &self,
        service: &Service,
        frontend: Frontend,
        exposure: Exposure,
    ) -> Option<Conflict> {
        let address = frontend.host.address()?;
        let infrastructure = &self.settings.infrastructure;
        if let Some(description) = infrastructure.forbids(address) {
            return Some(Conflict::Infrastructure(frontend, description));
        }
        let is_store_port = infrastructure.store.contains(&SocketAddr::new(address, frontend.port));
        let is_assigned = match exposure {
            Exposure::ClusterIp => true,
            Exposure::LoadBalancer => {
                self.settings.pool_of(address).is_some() && !infrastructure.nodes.contains(&address)
            }
            Exposure::NodePort | Exposure::ExternalIp => false,
        };
        // The store's host may be a node or a floating address, whose other ports Services can use.
        if (is_store_port || is_assigned)
            && infrastructure.is_store_host(address)
            && !self.leads_to_store(service, address)
        {
            return Some(Conflict::Infrastructure(
                frontend,
                "the address of the cluster's store or API server",
            ));
        }
        if is_store_port
            && !infrastructure.is_store_host(address)
            && !self.owns_address(service, frontend, exposure)
        {
            return Some(Conflict::Infrastructure(
                frontend,
                "the DNS resolver by which this node finds its store",
            ));
        }
        None
    }

    /// Returns true if a Service is the API server's own, or forwards the agents' port at an address to an API server.
    fn leads_to_store(&self, service: &Service, address: IpAddr) -> bool {
        if service.is_from_kubernetes()
            && service.namespace() == "default"
            && service.name.name.as_str() == "kubernetes"
        {
            return true;
        }
        let is_server = |it: SocketAddr| self.settings.infrastructure.is_store_server(it);
        let is_agents_port = |it: &&ServicePort| {
            Protocol::from(it.protocol) == Protocol::Tcp && is_server(SocketAddr::new(address, it.port))
        };
        let Some(port) = service.spec.ports.iter().find(is_agents_port) else { return false };
        // One is enough, because the agent may not know a new API server yet, and needs the Service to learn of it.
        targets(&self.catalog, service, port, tartan_model::Family::of(address))
            .iter()
            .any(|it| is_server(it.address))
    }

    /// Returns true if nodes may attract the traffic for one of a Service's addresses, by ARP, NDP or BGP.
    pub fn may_announce(&self, service: &Service, address: IpAddr) -> bool {
        let infrastructure = &self.settings.infrastructure;
        infrastructure.forbids(address).is_none()
            && !infrastructure.nodes.contains(&address)
            && (!infrastructure.is_store_host(address) || self.leads_to_store(service, address))
    }

    /// Returns true if no host can have a frontend's address, so that its other ports are refused.
    fn owns_address(&self, service: &Service, frontend: Frontend, exposure: Exposure) -> bool {
        let Some(address) = frontend.host.address() else { return false };
        match exposure {
            // A stored Service can have a cluster IP outside the ranges.
            Exposure::ClusterIp => {
                service.is_from_kubernetes()
                    || self.settings.service_ranges.iter().any(|it| it.contains(address))
            }
            Exposure::LoadBalancer => {
                self.settings.pool_of(address).is_some() && self.may_announce(service, address)
            }
            Exposure::NodePort | Exposure::ExternalIp => false,
        }
    }

    fn balancer(
        &self,
        service: &Service,
        frontend: Frontend,
        (exposure, port): (Exposure, &ServicePort),
        settings: &NodeSettings,
    ) -> Balancer {
        let (spec, family) = (&service.spec, frontend.host.family());
        let mut all = targets(&self.catalog, service, port, family);
        let is_alive =
            |target: &Target<'_>| target.endpoint.node.as_deref().is_none_or(|node| !self.is_silent(node));
        // Probe results can be wrong, so ignore them if they would leave the Service without usable endpoints.
        if !self.silent.is_empty() && !usable(all.iter().copied().filter(is_alive)).is_empty() {
            all.retain(is_alive);
        }
        let addresses = |targets: Vec<Target<'_>>| targets.iter().map(|target| target.address).collect();
        let is_local = |target: &Target<'_>| target.endpoint.node.as_deref() == Some(&settings.node);
        let local = || addresses(usable(all.iter().copied().filter(is_local)));
        let anywhere = usable(all.iter().copied());
        let is_external = exposure != Exposure::ClusterIp;
        let is_node_local = !is_external && spec.is_internally_local();
        let affinity =
            self.affinity_ids.get(&(service.name.clone(), frontend.protocol, port.port)).and_then(|id| {
                let wanted = spec.affinity_seconds()?;
                let seconds = *self.timeouts.iter().find(|seconds| **seconds >= wanted)?;
                Some(Affinity { id: id + u32::from(is_node_local), outside_id: id + 1, seconds })
            });
        let sources = spec
            .source_ranges()
            .filter(|range| exposure == Exposure::LoadBalancer && range.family() == family);
        let serving = all.iter().filter(|target| target.endpoint.readiness != Readiness::NotReady);
        Balancer {
            frontend,
            is_refused: anywhere.is_empty(),
            endpoints: match is_node_local {
                true => local(),
                false => addresses(nearest(anywhere, &settings.node, settings.zone.as_deref())),
            },
            for_outside: (is_external && spec.is_externally_local()).then(local),
            serving: serving.map(|target| target.address).collect(),
            masquerades_pods: is_external && !spec.is_externally_local(),
            owns_address: self.owns_address(service, frontend, exposure),
            sources: Cidr::aggregate(sources),
            affinity,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn add(proxy: &mut ServiceProxy, name: &str, created: &str, mut spec: Value, endpoints: &Value) {
        spec["ports"] = json!([{"port": 80}]);
        let labels = json!({"kubernetes.io/service-name": name});
        let metadata =
            json!({"name": name, "namespace": "shop", "creationTimestamp": created, "labels": labels});
        let service: Service = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
        let slice = json!({"metadata": metadata, "ports": [{"port": 8080}], "endpoints": endpoints});
        proxy.set_service(&service.name.clone(), Some(Arc::new(service)));
        proxy.set_slice(name, Some(Arc::new(serde_json::from_value(slice).unwrap())));
    }

    fn of(proxy: &ServiceProxy, name: &str) -> (Vec<Balancer>, Vec<Conflict>) {
        proxy.balancers(&format!("shop/{name}").parse().unwrap())
    }

    #[test]
    fn silent_nodes_lose_their_endpoints_but_never_the_last_ones() {
        let mut proxy = ServiceProxy::default();
        let endpoints = json!([{"addresses": ["10.1.0.1"], "nodeName": "n1"}, {"addresses": ["10.2.0.1"], "nodeName": "n2"}]);
        add(&mut proxy, "web", "1", json!({"clusterIP": "10.96.0.1"}), &endpoints);
        proxy.take_changed();
        for (node, is_silent, count) in [("n1", true, 1), ("n2", true, 2), ("n1", false, 1)] {
            proxy.set_silent(node, is_silent);
            assert_eq!((proxy.take_changed().len(), of(&proxy, "web").0[0].endpoints.len()), (1, count));
        }
        proxy.set_silent("n3", true);
        assert!(proxy.take_changed().is_empty());
    }

    #[test]
    fn the_api_servers_port_is_served_only_by_a_service_that_leads_to_it() {
        let mut settings = NodeSettings::default();
        settings.infrastructure.store.extend(["192.0.2.1:80", "192.0.2.2:8080"].map(crate::fixtures::socket));
        for (address, endpoint, conflicts) in
            [("192.0.2.1", "10.1.0.1", 1), ("192.0.2.1", "192.0.2.2", 0), ("192.0.2.2", "10.1.0.1", 0)]
        {
            let mut proxy = ServiceProxy::default();
            proxy.set_settings(settings.clone());
            let spec = json!({"clusterIP": "10.96.0.2", "externalIPs": [address]});
            add(&mut proxy, "api", "1", spec, &json!([{"addresses": [endpoint]}]));
            assert_eq!(of(&proxy, "api").1.len(), conflicts, "{address} to {endpoint}");
        }
    }

    #[test]
    fn an_external_ip_takes_neither_a_cluster_ip_nor_the_address_of_an_older_service() {
        let (mut proxy, none) = (ServiceProxy::default(), json!([]));
        add(
            &mut proxy,
            "thief",
            "2",
            json!({"clusterIP": "10.96.0.2", "externalIPs": ["10.96.0.1", "192.0.2.1"]}),
            &none,
        );
        add(&mut proxy, "web", "3", json!({"clusterIP": "10.96.0.1"}), &none);
        add(&mut proxy, "old", "1", json!({"clusterIP": "10.96.0.3", "externalIPs": ["192.0.2.1"]}), &none);
        let counts = |proxy: &ServiceProxy, name| (of(proxy, name).0.len(), of(proxy, name).1.len());
        assert_eq!(["thief", "web", "old"].map(|name| counts(&proxy, name)), [(1, 2), (1, 0), (2, 0)]);
        proxy.take_changed();
        proxy.set_service(&"shop/old".parse().unwrap(), None);
        assert_eq!((proxy.take_changed().len(), counts(&proxy, "thief")), (2, (2, 1)));
        proxy.set_settings(NodeSettings { external_ip_ranges: Some(Vec::new()), ..NodeSettings::default() });
        assert_eq!(counts(&proxy, "thief"), (1, 2));
        proxy.set_settings(NodeSettings {
            own_ports: [(Protocol::Tcp, 80)].into(),
            ..NodeSettings::default()
        });
        assert!(of(&proxy, "thief").1.contains(&Conflict::OwnPort(Protocol::Tcp, 80)));
    }

    #[test]
    fn timeouts_beyond_the_limit_are_rounded_up() {
        let mut proxy = ServiceProxy::default();
        for seconds in 1..=40 {
            let config = json!({"clientIP": {"timeoutSeconds": seconds}});
            let spec = json!({"clusterIP": format!("10.96.0.{seconds}"), "sessionAffinity": "ClientIP", "sessionAffinityConfig": config});
            add(&mut proxy, &format!("s{seconds}"), "1", spec, &json!([]));
        }
        proxy.take_changed();
        assert_eq!(
            ["s1", "s9", "s40"].map(|name| of(&proxy, name).0[0].affinity.unwrap().seconds),
            [9, 9, 40]
        );
    }
}
