//! Finds the pods and containers that can be endpoints of Services outside Kubernetes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{NetworkName, PodName, SERVICE_LABEL, ServiceDeclaration, ServiceRole, ServiceState};
use tartan_objects::core_v1::NamedPort;
use tartan_objects::label::Labels;
use tartan_objects::policy::Ports;
use tartan_services::{Endpoint, EndpointGroup, EndpointPort, EndpointSlice, Readiness, Service};

use crate::{Phase, World};

/// A pod or container with one of its interfaces.
#[derive(Clone)]
pub(super) struct Member<'a> {
    pub(super) pod: &'a PodName,
    pub(super) node: &'a str,
    pub(super) network: &'a NetworkName,
    pub(super) declaration: Option<ServiceDeclaration>,
    pub(super) is_internal: bool,
    /// True if the member is also in a network that is not Tartan's.
    pub(super) has_foreign_network: bool,
    /// True if the member's node does not answer probes.
    pub(super) is_silent: bool,
    /// The labels and the inherited keys among them, or `None` for a [`tartan_model::Replica`].
    labels: Option<(Arc<Labels>, &'a [String])>,
    state: ServiceState,
    since_ms: u64,
    addresses: Arc<[IpAddr]>,
    ports: &'a [NamedPort],
    is_unhealthy: bool,
}

/// Returns the members in networks that have Services: first the reachable ones, and among them the oldest.
pub(super) fn all(world: &World) -> Vec<Member<'_>> {
    let mut all = Vec::new();
    for endpoint in
        world.workloads.endpoints().filter(|it| it.phase == Phase::InService).map(|it| &it.endpoint)
    {
        let container = endpoint.container.as_ref();
        let pod = world.workloads.local_pod(&endpoint.pod, endpoint.uid.as_deref());
        let member = Member {
            pod: &endpoint.pod,
            node: world.local.name().as_str(),
            network: &endpoint.network,
            declaration: None,
            is_internal: false,
            has_foreign_network: crate::containers::has_foreign_network(endpoint),
            is_silent: false,
            labels: Some((
                world.workloads.labels_of(endpoint),
                container.map_or(&[], |it| &it.role.inherited),
            )),
            state: ServiceState::Running,
            since_ms: endpoint.since_ms,
            addresses: endpoint.addresses.as_slice().into(),
            ports: pod.map_or(&[], |pod| &pod.ports),
            is_unhealthy: container.is_some_and(|container| container.is_unhealthy),
        };
        member.add_with_role(container.map(|it| it.effective_role()).as_deref(), &mut all);
    }
    for remote in world.workloads.remote_endpoints(&world.networks, &world.ipam) {
        let Some(node) = world.peers.get(&remote.node) else {
            continue;
        };
        let Some(published) = world.workloads.published_at(&remote.node, remote.key) else { continue };
        let role = published.role.as_deref();
        let member = Member {
            pod: remote.pod,
            node: node.name.as_str(),
            network: remote.network,
            declaration: None,
            is_internal: false,
            has_foreign_network: published.foreign_network,
            is_silent: world.services.silent.contains(&node.id),
            labels: Some((remote.labels.clone(), role.map_or(&[], |it| &it.inherited))),
            state: ServiceState::Running,
            since_ms: published.since_ms,
            addresses: remote.addresses,
            ports: remote.ports,
            is_unhealthy: published.unhealthy,
        };
        member.add_with_role(role, &mut all);
    }
    all.retain(|it| {
        it.state != ServiceState::Unknown && world.networks.get(it.network).is_some_and(|it| it.services)
    });
    all.sort_by_cached_key(|it| (it.is_silent, it.is_internal, it.since_ms, it.addresses.clone()));
    all
}

impl Member<'_> {
    /// Adds this member, and one for each further container that uses its interface.
    fn add_with_role(mut self, role: Option<&ServiceRole>, all: &mut Vec<Self>) {
        if let Some(role) = role {
            self.is_internal = role.is_internal;
            for replica in &role.replicas {
                all.push(Member {
                    declaration: Some(replica.declaration.clone()),
                    labels: None,
                    state: replica.state,
                    is_unhealthy: replica.is_unhealthy,
                    ..self.clone()
                });
            }
            self.declaration.clone_from(&role.declaration);
            self.state = role.state;
        }
        all.push(self);
    }

    /// Returns the value of a label, unless it comes from the container's image.
    pub(super) fn own_label(&self, key: &str) -> Option<&str> {
        match &self.labels {
            Some((_, inherited)) if inherited.iter().any(|other| other == key) => None,
            Some((labels, _)) => labels.get(key).map(|value| value.as_str()),
            None if key == SERVICE_LABEL => Some(&self.declaration.as_ref()?.name),
            None => None,
        }
    }

    pub(super) fn is_same_container(&self, other: &Member<'_>) -> bool {
        (self.node, self.pod) == (other.node, other.pod)
    }
}

impl fmt::Display for Member<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.pod, self.node)
    }
}

/// Returns the slice with the addresses of a Service's members.
pub(super) fn slice(service: &Service, members: &[&Member<'_>]) -> EndpointSlice {
    let mut groups: BTreeMap<Vec<EndpointPort>, Vec<Endpoint>> = BTreeMap::new();
    for member in members {
        let ports = service.spec.ports.iter().filter_map(|port| {
            let number = match &port.target {
                Ports::Named(name) => {
                    member.ports.iter().find(|it| it.name == *name && it.protocol == port.protocol)?.port
                }
                Ports::Range(number, _) => *number,
                Ports::All => port.port,
            };
            Some(EndpointPort {
                name: Some(port.name.clone()),
                protocol: Some(port.protocol),
                port: Some(number),
            })
        });
        let readiness = match member.state {
            ServiceState::Stopping => Readiness::Serving,
            _ if member.is_unhealthy && service.spec.publish_not_ready_addresses != Some(true) => {
                Readiness::NotReady
            }
            _ => Readiness::Ready,
        };
        groups.entry(ports.collect()).or_default().extend(member.addresses.iter().map(|address| Endpoint {
            address: *address,
            readiness,
            node: Some(member.node.into()),
            pod: Some(member.pod.name.as_str().into()),
            for_nodes: Box::default(),
            for_zones: Box::default(),
        }));
    }
    let groups = groups.into_iter().map(|(ports, endpoints)| EndpointGroup { ports, endpoints });
    EndpointSlice { service: Some(service.name.clone()), groups: groups.collect() }
}
