//! Answers questions about Services, for commands and for the agent's components.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_api::container::NAMESPACE;
use tartan_api::services::{ServiceEndpointRow, ServicePortRow, ServiceRow};
use tartan_bgp::PeerReport;
use tartan_model::{Family, Names, ObjectName};
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_objects::service as stored;
use tartan_services::{Conflict, Readiness, Service, ServiceProxy, targets};

use crate::bgp::carried::Obstacle;
use crate::bgp::services::ranges;
use crate::query::announcements::accepting;
use crate::services::definitions::{preview, stored_services, time_of};
use crate::services::has_services;
use crate::services::node;
use crate::{World, bgp};

/// Returns a Service's `healthCheckNodePort` with the number of its ready endpoints on this node. A dual-stack Service has one
/// for each family. Another answers in both, because a load balancer may check an IPv6 Service by IPv4.
pub fn health_checks(world: &World, name: &ObjectName) -> Vec<((u16, Option<Family>), usize)> {
    let Some(service) = world.services.served(name) else { return Vec::new() };
    let port = service.spec.health_check_node_port.unwrap_or(0);
    if port == 0 || service.is_ignored || !service.spec.is_externally_local() {
        return Vec::new();
    }
    let endpoints = world.services.proxy().catalog().endpoints(name);
    let local = endpoints.filter(|endpoint| endpoint.is_ready_on(world.local.name().as_str()));
    let addresses: BTreeSet<IpAddr> = local.map(|endpoint| endpoint.address).collect();
    let is_dual_stack = service.spec.addresses.len() > 1;
    let mut checks = Vec::new();
    for family in service.spec.addresses.iter().copied().map(Family::of) {
        let only_family = if is_dual_stack { Some(family) } else { None };
        let count = addresses.iter().filter(|address| Family::of(**address) == family).count();
        checks.push(((port, only_family), count));
    }
    checks
}

/// Lists all Services. `holders` returns who answers for an address, or `None` if this node takes no part in its election.
/// `peers` are this node's BGP sessions.
pub fn report_services(
    world: &World,
    peers: &[PeerReport],
    holders: impl Fn(IpAddr) -> Option<Vec<String>>,
) -> Vec<ServiceRow> {
    let catalog = world.services.proxy().catalog();
    let nodes = Vec::from_iter(world.peers.with_local(&world.local));
    let by_bgp = if bgp::bgp_routers(world).next().is_some() { ranges(world) } else { Vec::new() };
    let is_in_subnet = |address: IpAddr| {
        world.services.proxy().settings().pool_of(address).is_none_or(|pool| pool.interfaces.is_none())
            && nodes.iter().flat_map(|node| &node.addresses).any(|it| it.network().contains(address))
    };
    let row = |service: &Service| {
        let external_addresses: Vec<IpAddr> =
            service.load_balancer_addresses().chain(service.external_ips()).collect();
        let mut announcers = BTreeSet::new();
        for &address in &external_addresses {
            if let Some(holders) = holders(address) {
                announcers.extend(holders);
            } else if by_bgp.iter().any(|it| it.contains(address)) && !is_in_subnet(address) {
                for node in accepting(world, service, address, nodes.iter()) {
                    if bgp::has_router(world, node)
                        && Obstacle::of(world, node, Family::of(address), peers).is_none()
                        && !world.services.proxy().is_silent(node.name.as_str())
                    {
                        announcers.insert(node.name.to_string());
                    }
                }
            }
        }
        let port = |it: &stored::ServicePort| ServicePortRow {
            port: it.port,
            protocol: it.protocol.to_string(),
            node_port: Some(it.node_port).filter(|port| *port != 0),
        };
        ServiceRow {
            namespace: service.namespace().into(),
            name: service.name.name.to_string(),
            kind: service.spec.kind.clone().unwrap_or_else(|| "ClusterIP".into()),
            addresses: service.spec.addresses.clone(),
            ports: service.spec.ports.iter().map(port).collect(),
            endpoints: endpoint_rows(world.services.proxy(), service),
            announced_by: announcers.into_iter().collect(),
            external_addresses,
        }
    };
    catalog.services().map(row).collect()
}

fn endpoint_rows(proxy: &ServiceProxy, service: &Service) -> Vec<ServiceEndpointRow> {
    let mut rows = BTreeSet::new();
    for port in &service.spec.ports {
        for family in Family::ALL {
            for target in targets(proxy.catalog(), service, port, family) {
                let is_silent = target.endpoint.node.as_deref().is_some_and(|node| proxy.is_silent(node));
                rows.insert(ServiceEndpointRow {
                    address: target.address.ip(),
                    port: target.address.port(),
                    pod: target.endpoint.pod.as_deref().map(Into::into),
                    node: target.endpoint.node.as_deref().map(Into::into),
                    ready: target.endpoint.readiness == Readiness::Ready && !is_silent,
                });
            }
        }
    }
    rows.into_iter().collect()
}

/// Returns the addresses of the Service with the DNS name `NAME` or `NAME.NAMESPACE`, unless the client cannot reach it.
pub fn service_addresses(world: &World, name: &str, client: IpAddr) -> Vec<IpAddr> {
    let client = world.workloads.with_address(client);
    let own = client.map_or(NAMESPACE, |client| client.pod.namespace.as_str());
    let (name, namespace) = name.split_once('.').unwrap_or((name, own));
    let Ok(name) = format!("{namespace}/{name}").to_ascii_lowercase().parse::<ObjectName>() else {
        return Vec::new();
    };
    let is_reachable = client.is_none_or(|client| {
        let network = world.services.derived().networks.get(&name);
        let mut interfaces = world.workloads.siblings(&client.key).chain([client]);
        interfaces.any(|it| network.map_or(!it.is_internal(), |network| *network == it.network))
    });
    match world.services.served(&name) {
        Some(service) if is_reachable => service.spec.addresses.clone(),
        _ => Vec::new(),
    }
}

/// Writes addresses and node ports into Services that are about to be stored, so that they never change. What a stored
/// version has is kept. `now_ms` is the time since the Unix epoch.
///
/// # Errors
/// Fails with a message if a Service is invalid, or requests something that is taken.
pub fn complete_services(world: &World, objects: &mut [stored::Service], now_ms: u64) -> Result<(), String> {
    if !has_services(world) || world.workloads.reports_own_pods() {
        return Ok(());
    }
    let ranges = node::service_ranges(world);
    for (object, created) in objects.iter_mut().zip(now_ms..).filter(|(it, _)| !it.spec.selector.is_empty()) {
        let name = object.metadata.object_name();
        // A copy of another Service must not inherit its age.
        let was_stored = object.metadata.annotations.created.take().is_some();
        let served = world.services.proxy().catalog().service(&name).map(|it| &it.spec.addresses);
        for address in
            object.spec.addresses.iter().filter(|it| served.is_none_or(|served| !served.contains(it)))
        {
            // A backup must be restored whole.
            if !was_stored && !ranges.iter().any(|range| range.contains(*address)) {
                return Err(format!(
                    "Service {name}: clusterIP {address} is outside the Service ranges ({}); omit it, or add its range to \
                     spec.serviceRanges of the ClusterNetwork",
                    Names::of(&ranges)
                ));
            }
        }
        if let Some(PolicyObject::Service(old)) =
            world.policy.object(PolicyObjectKind::Service, &name).map(Arc::as_ref)
        {
            keep_assigned(object, old);
        }
        let declared = world.services.derived().declared_since.get(&name).copied();
        object.metadata.annotations.created.get_or_insert_with(|| time_of(declared.unwrap_or(created)));
    }
    let (services, derived) = preview(world, objects);
    let proposed: BTreeSet<ObjectName> = objects.iter().map(|it| it.metadata.object_name()).collect();
    for after in services.iter().filter(|it| !proposed.contains(&it.name)) {
        let Some(before) = world.services.proxy().catalog().service(&after.name) else { continue };
        let kept = after.frontends();
        if let Some(lost) = before.frontends().into_keys().find(|it| !kept.contains_key(it)) {
            return Err(format!(
                "{lost} belongs to Service {}; choose another address or port, or change that Service first",
                after.name
            ));
        }
    }
    let mut proxy = ServiceProxy::default();
    proxy.set_settings(node::settings(world));
    for object in objects {
        let name = object.metadata.object_name();
        let service = services.iter().find(|service| service.name == name);
        let problem = derived.problems.iter().find(|(other, _)| *other == name.to_string());
        // A LoadBalancer address may arrive later, together with its pool.
        let is_incomplete = |service: &Service| {
            let lost_port = service
                .spec
                .ports
                .iter()
                .zip(&object.spec.ports)
                .any(|(got, wanted)| got.node_port == 0 && wanted.node_port != 0);
            let is_dual = object.spec.ip_family_policy.as_deref() == Some("RequireDualStack");
            lost_port
                || service.spec.external_ips != object.spec.external_ips
                || object.spec.addresses.iter().any(|wanted| !service.spec.addresses.contains(wanted))
                || service.spec.addresses.len() < object.spec.ip_families.len().max(1 + usize::from(is_dual))
        };
        if let Some((_, reason)) = problem
            && service.is_none_or(is_incomplete)
        {
            return Err(format!("Service {name}: {reason}"));
        }
        if let Some(service) = service {
            for (frontend, (exposure, _)) in service.frontends() {
                if let Some(Conflict::Infrastructure(_, kind)) =
                    proxy.infrastructure_conflict(service, frontend, exposure)
                {
                    return Err(format!("Service {name}: {frontend} is {kind}; choose another address"));
                }
            }
            let assigned = Vec::from_iter(service.load_balancer_addresses());
            object.metadata.annotations.load_balancer_addresses =
                (!assigned.is_empty()).then(|| serde_json::json!(assigned).to_string());
            object.spec.clone_from(&service.spec);
        }
    }
    Ok(())
}

/// Returns the stored Services that lack a LoadBalancer address.
pub fn waiting_services(world: &World) -> Vec<stored::Service> {
    let is_waiting = |it: &Service| it.spec.is_load_balancer() && it.ingress.len() < it.spec.addresses.len();
    let catalog = world.services.proxy().catalog();
    stored_services(world)
        .filter(|it| catalog.service(&it.metadata.object_name()).is_some_and(is_waiting))
        .cloned()
        .collect()
}

fn keep_assigned(new: &mut stored::Service, old: &stored::Service) {
    let annotations = &mut new.metadata.annotations;
    let spec = &mut new.spec;
    annotations.created.clone_from(&old.metadata.annotations.created);
    annotations.load_balancer_addresses.clone_from(&old.metadata.annotations.load_balancer_addresses);
    if spec.addresses.is_empty() && !spec.is_headless() {
        let families = spec.families();
        let kept = old
            .spec
            .addresses
            .iter()
            .filter(|it| families.is_empty() || families.contains(&Family::of(**it)));
        let is_single = spec.ip_family_policy.as_deref() == Some("SingleStack");
        spec.addresses = kept.take(if is_single { 1 } else { 2 }).copied().collect();
    }
    if !spec.needs_node_ports() {
        return;
    }
    let requested = Vec::from_iter(spec.ports.iter().map(|port| port.node_port));
    for port in spec.ports.iter_mut().filter(|port| port.node_port == 0) {
        let same = old.spec.ports.iter().find(|it| (it.protocol, it.port) == (port.protocol, port.port));
        if let Some(same) = same
            && !requested.contains(&same.node_port)
        {
            port.node_port = same.node_port;
        }
    }
}
