//! Finds the pods and containers that can be endpoints of Services outside Kubernetes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Feature, NetworkName, PodName, ServiceRole, ServiceState};
use tartan_objects::core_v1::NamedPort;
use tartan_objects::label::Labels;
use tartan_objects::policy::Ports;
use tartan_services::{Endpoint, EndpointGroup, EndpointPort, EndpointSlice, Readiness, Service};

use crate::{Phase, World};

/// An interface of a pod or container.
pub(super) struct Member<'a> {
    pub(super) pod: &'a PodName,
    pub(super) network: &'a NetworkName,
    pub(super) labels: Arc<Labels>,
    pub(super) role: Option<&'a ServiceRole>,
    pub(super) since_ms: u64,
    node: &'a str,
    addresses: Arc<[IpAddr]>,
    ports: &'a [NamedPort],
    is_unhealthy: bool,
}

/// Returns the interfaces in networks that have Services. Older agents do not reveal inherited labels, so their pods are
/// left out.
pub(super) fn all(world: &World) -> Vec<Member<'_>> {
    let own =
        world.workloads.endpoints().filter(|it| it.phase == Phase::InService && !it.endpoint.is_internal());
    let own = own.map(|attached| &attached.endpoint).map(|endpoint| Member {
        pod: &endpoint.pod,
        network: &endpoint.network,
        labels: world.workloads.labels_of(endpoint),
        role: endpoint.container.as_ref().map(|container| &container.role),
        since_ms: endpoint.since_ms,
        node: world.local.name().as_str(),
        addresses: endpoint.addresses.as_slice().into(),
        ports: world
            .workloads
            .local_pod(&endpoint.pod, endpoint.uid.as_deref())
            .map_or(&[], |pod| &pod.ports),
        is_unhealthy: endpoint.container.as_ref().is_some_and(|container| container.is_unhealthy),
    });
    let remote = world.workloads.remote_endpoints(&world.networks, &world.ipam).filter_map(|remote| {
        let node = world.peers.get(&remote.node).filter(|node| node.supports(Feature::Services))?;
        let published = world.workloads.published_at(&remote.node, remote.key)?;
        Some(Member {
            pod: remote.pod,
            network: remote.network,
            labels: remote.labels.clone(),
            role: published.role.as_deref(),
            since_ms: published.since_ms,
            node: node.name.as_str(),
            addresses: remote.addresses,
            ports: remote.ports,
            is_unhealthy: published.unhealthy,
        })
    });
    let is_eligible = |member: &Member<'_>| {
        !member.role.is_some_and(ServiceRole::is_unknown)
            && world.networks.get(member.network).is_some_and(|it| it.services)
    };
    let mut all: Vec<Member<'_>> = own.chain(remote).filter(is_eligible).collect();
    all.sort_by(|one, other| (one.since_ms, &one.addresses).cmp(&(other.since_ms, &other.addresses)));
    all
}

impl Member<'_> {
    /// Returns the value of a label, unless it comes from the container's image.
    pub(super) fn own_label(&self, key: &str) -> Option<&str> {
        let is_inherited = self.role.is_some_and(|role| role.inherited.iter().any(|other| other == key));
        if is_inherited {
            return None;
        }
        self.labels.get(key).map(|value| value.as_str())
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
        let readiness = match member.role.map(|role| role.state) {
            Some(ServiceState::Stopping) => Readiness::Serving,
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
