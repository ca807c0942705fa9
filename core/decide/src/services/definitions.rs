//! Derives Services and their endpoints outside Kubernetes, from stored objects and from the labels of containers. Every node
//! computes the same result from the same data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tartan_model::{Cidr, NetworkName, Node, ObjectName, ServiceRole};
use tartan_objects::calico::{IpPool, IpReservation, ReservedRange};
use tartan_objects::network::Network;
use tartan_objects::object::PolicyObject;
use tartan_objects::service as stored;
use tartan_services::assignment::{Space, assign};
use tartan_services::load_balancer::{Settings, plan};
use tartan_services::{Ingress, Service, labels};

use super::members::{self, Member};
use super::node::{families, infrastructure, service_ranges};
use super::selection::Selection;
use crate::World;

/// The last millisecond that RFC 3339 can express.
const LATEST_MS: u64 = 253_402_300_799_999;

/// What the last derivation found, apart from the Services themselves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Derived {
    /// Pairs the name of a Service with the reason why it is not served, or only in part.
    pub(crate) problems: Vec<(String, String)>,
    /// The network of each Service that has endpoints.
    pub(crate) networks: BTreeMap<ObjectName, NetworkName>,
    /// The [`tartan_model::ServiceDeclaration::since_ms`] of each Service that labels declare.
    pub(crate) declared_since: BTreeMap<ObjectName, u64>,
}

pub(crate) fn time_of(millis: u64) -> String {
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(millis.min(LATEST_MS)))
        .to_string()
}

pub(crate) fn stored_services(world: &World) -> impl Iterator<Item = &stored::Service> {
    world.policy.rulebook().objects().filter_map(|object| match object.as_ref() {
        PolicyObject::Service(service) => Some(service),
        _ => None,
    })
}

/// Updates the catalog. Returns true if [`Derived`] has changed.
pub(super) fn refresh(world: &mut World) -> bool {
    let is_enabled = super::has_services(world);
    let members = if is_enabled { members::all(world) } else { Vec::new() };
    let (mut services, mut derived) =
        if is_enabled { define(world, &members, &[]) } else { Default::default() };
    let mut by_label: BTreeMap<(&str, &str), Vec<&Member<'_>>> = BTreeMap::new();
    let keys: BTreeSet<String> =
        services.iter().filter_map(|it| it.spec.selector.keys().next()).cloned().collect();
    for member in &members {
        for key in &keys {
            if let Some(value) = member.own_label(key) {
                by_label.entry((key, value)).or_default().push(member);
            }
        }
    }
    let mut slices = Vec::new();
    for service in &mut services {
        let first = service.spec.selector.iter().next();
        let candidates =
            first.and_then(|(key, value)| by_label.get(&(key.as_str(), value.as_str()))).cloned();
        let is_declared = derived.declared_since.contains_key(&service.name);
        let Selection { members, problems } =
            Selection::new(service, is_declared, &candidates.unwrap_or_default());
        derived.problems.extend(problems.into_iter().map(|problem| (service.name.to_string(), problem)));
        if let Some(first) = members.first() {
            derived.networks.insert(service.name.clone(), first.network.clone());
        }
        slices.push(members::slice(service, &members));
    }
    let has_definitions =
        stored_services(world).next().is_some() || world.workloads.roles().any(ServiceRole::declares_service);
    let state = &mut world.services;
    let names: BTreeSet<&ObjectName> = services.iter().map(|service| &service.name).collect();
    let gone: Vec<ObjectName> =
        state.proxy.catalog().services().map(|it| it.name.clone()).filter(|it| !names.contains(it)).collect();
    for name in gone {
        state.proxy.set_service(&name, None);
        state.proxy.set_slice(&name.to_string(), None);
    }
    for (service, slice) in services.into_iter().zip(slices) {
        let name = service.name.clone();
        state.proxy.set_service(&name, Some(Arc::new(service)));
        state.proxy.set_slice(&name.to_string(), Some(Arc::new(slice)));
    }
    state.may_have_definitions = has_definitions;
    let has_changed = state.derived != derived;
    state.derived = derived;
    has_changed
}

/// Returns the Services as they would be after these objects are stored, and their problems.
pub(crate) fn preview(world: &World, proposed: &[stored::Service]) -> (Vec<Service>, Derived) {
    define(world, &members::all(world), proposed)
}

/// Returns all Services, with their addresses and ports.
fn define(world: &World, members: &[Member<'_>], proposed: &[stored::Service]) -> (Vec<Service>, Derived) {
    let mut all = BTreeMap::new();
    let mut derived = Derived::default();
    // An object that was stored before Services were enabled keeps its meaning if only a further network enables them.
    let takes_older =
        world.networks.iter().all(|network| network.services || network.name.as_str() != "default");
    let objects: BTreeMap<ObjectName, &stored::Service> = stored_services(world)
        .chain(proposed)
        .map(|object| (object.metadata.object_name(), object))
        .collect();
    for (name, object) in &objects {
        if object.spec.selector.is_empty() || !takes_older && object.metadata.annotations.created.is_none() {
            continue;
        }
        if let Some(problem) = object.spec.problem() {
            derived.problems.push((name.to_string(), problem));
        } else {
            all.insert(name.clone(), Service::from(*object));
        }
    }
    for member in members {
        let Some(declared) = &member.declaration else { continue };
        let name = labels::name(&member.pod.namespace, declared);
        if let Ok(name) = &name
            && let Some(since_ms) = derived.declared_since.get_mut(name)
        {
            *since_ms = declared.since_ms.min(*since_ms);
        } else if !name.as_ref().is_ok_and(|name| objects.contains_key(name)) {
            match name.and_then(|name| labels::declared(name, declared)) {
                Ok(mut service) => {
                    // Remove an internal Service's published ports first, so that they conflict with no other Service's.
                    if let Some(problem) = super::selection::confine_internal(&mut service, member) {
                        derived.problems.push((service.name.to_string(), problem));
                    }
                    derived.declared_since.insert(service.name.clone(), declared.since_ms);
                    all.insert(service.name.clone(), service);
                }
                Err(error) => derived.problems.push((format!("of container {member}"), error.to_string())),
            }
        }
    }
    for (name, since_ms) in &derived.declared_since {
        all.entry(name.clone()).and_modify(|service| service.created = time_of(*since_ms));
    }
    let mut all: Vec<Service> = all.into_values().collect();
    let nodes: Vec<Node> =
        if all.is_empty() { Vec::new() } else { world.peers.with_local(&world.local).collect() };
    let of_nodes = || nodes.iter().flat_map(Node::all_addresses);
    let further = nodes.iter().flat_map(|node| node.interfaces.addresses());
    for service in &mut all {
        let is_of_node = |text: &mut String| {
            text.parse().is_ok_and(|address: std::net::IpAddr| of_nodes().any(|it| it == address))
        };
        for address in service.spec.external_ips.extract_if(.., is_of_node) {
            let problem = format!(
                "the external IP {address} is not served, because it belongs to a node; use a node port"
            );
            derived.problems.push((service.name.to_string(), problem));
        }
    }
    let occupied = world
        .networks
        .iter()
        .flat_map(Network::ranges)
        .chain(of_nodes().chain(further).map(Cidr::host))
        .collect();
    let space = Space { ranges: service_ranges(world), occupied, families: families(world) };
    for (name, problem) in assign(&space, &mut all) {
        derived.problems.push((name.to_string(), problem.to_string()));
    }
    add_load_balancers(world, proposed, &mut all, &mut derived);
    (all, derived)
}

fn add_load_balancers(
    world: &World,
    proposed: &[stored::Service],
    all: &mut [Service],
    derived: &mut Derived,
) {
    let reserved =
        |it: &IpReservation| it.spec.reserved_cidrs.iter().map(|ReservedRange(range)| *range).collect();
    let infrastructure = infrastructure(world);
    let settings = Settings {
        pools: world.objects.all::<IpPool>().map(|it| (it.metadata.name.to_string(), it.clone())).collect(),
        reserved: world
            .objects
            .all::<IpReservation>()
            .map(|it| (it.metadata.name.to_string(), reserved(it)))
            .collect(),
        networks: world.networks.iter().map(|it| (it.name.to_string(), it.ranges().collect())).collect(),
        being_stored: Some(proposed.iter().map(|it| it.metadata.object_name()).collect()),
        infrastructure: infrastructure.addresses(),
        resolvers: infrastructure.resolvers(),
        only_on_request: false,
    };
    let text = |labels: &tartan_objects::label::Labels| {
        labels.iter().map(|(key, it)| (key.as_str().into(), it.as_str().into())).collect()
    };
    let namespaces =
        world.workloads.namespaces().map(|(name, labels)| (name.to_string(), text(labels))).collect();
    for service in all.iter_mut() {
        if settings.being_stored.as_ref().is_some_and(|names| names.contains(&service.name)) {
            service.ingress.retain(|it| {
                it.address.is_some_and(|it| settings.contains(it) && !settings.infrastructure.contains(&it))
            });
        }
    }
    let mut assigned = BTreeMap::new();
    for assignment in plan(&settings, all, &namespaces) {
        let name = &assignment.service.name;
        for problem in &assignment.problems {
            derived.problems.push((name.to_string(), problem.to_string()));
        }
        for address in assignment.addresses.values().filter(|address| !settings.contains(**address)) {
            let problem = format!(
                "nobody announces {address}, because it is in no IPPool; apply the Service again to get another address"
            );
            derived.problems.push((name.to_string(), problem));
        }
        assigned.insert(name.clone(), assignment.addresses);
    }
    for service in all {
        let addresses = assigned.remove(&service.name).unwrap_or_default().into_values();
        service.ingress =
            addresses.map(|address| Ingress { address: Some(address), is_proxy: false }).collect();
    }
}
