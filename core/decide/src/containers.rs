//! Support for Docker and podman containers: the subnets of the Docker network, options of interfaces, and labels that arrive late.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use tartan_model::{
    AttachmentKey, Cidr, Container, Direction, Endpoint, Family, KEEP_CLIENT_LABEL, OtherNetworks, PodName,
    Pool, PoolAccess, Runtime, SERVICE_LABEL, SERVICE_NETWORK_LABEL, SERVICE_PORTS_LABEL,
};
use tartan_objects::istio::PROXY_LABEL;
use tartan_objects::label::POD_NAME_LABEL;
use tartan_objects::network::Network;

use crate::ipam::request::has_pool;
use crate::policy::endpoints::EndpointId;
use crate::{Condition, Refused, World};

/// The ClusterNetwork behind the Docker network `tartan`.
const DOCKER_NETWORK: &str = "default";

const LABEL_PREFIX: &str = "tartan.dev/";
const KNOWN_LABELS: [&str; 6] = [
    SERVICE_LABEL,
    SERVICE_PORTS_LABEL,
    KEEP_CLIENT_LABEL,
    SERVICE_NETWORK_LABEL,
    POD_NAME_LABEL,
    PROXY_LABEL,
];

/// Returns the network that has a pool equal to this subnet.
///
/// # Errors
/// Fails if no network has such a pool, or if the initial sync is not complete.
pub fn subnet_network<'a>(world: &'a World, subnet: &Cidr) -> Result<&'a Network, Refused> {
    if !world.local.in_sync() {
        return Err(Refused::NotInSync);
    }
    let found = world.networks.iter().find(|network| has_pool(network, subnet));
    found.ok_or_else(|| Refused::NoSubnet { subnet: *subnet, subnets: docker_subnets(world) })
}

/// Returns the subnets for the Docker network `tartan`: the first pool of each family that is open to all pods. The
/// list is empty before the initial sync, and also without an IPv4 pool, because every Docker network needs IPv4.
pub fn docker_subnets(world: &World) -> Vec<Cidr> {
    let is_served = |network: &&Network| {
        network.name.as_str() == DOCKER_NETWORK && world.networks.conflict(network, &world.local).is_none()
    };
    let network = world.networks.iter().find(is_served).filter(|_| world.local.in_sync());
    let of_family = |family: Family| {
        let mut pools = network?.pools.iter().filter(|pool| pool.access() == PoolAccess::All);
        pools.find(|pool| pool.family() == family).map(Pool::cidr)
    };
    let subnets: Vec<Cidr> = Family::ALL.into_iter().filter_map(of_family).collect();
    if subnets.iter().any(|subnet| subnet.family() == Family::Ipv4) { subnets } else { Vec::new() }
}

/// Returns true if an interface is blocked because the labels that policies or egress gateways need have not been reported yet.
pub fn awaits_labels(world: &World, endpoint: &Endpoint) -> bool {
    endpoint.container.as_ref().is_some_and(|container| container.awaits_labels)
        && (world.networks.has_policy(&endpoint.network) || world.objects.has_gateways())
}

pub(crate) fn has_foreign_network(endpoint: &Endpoint) -> bool {
    endpoint.container.as_ref().is_some_and(|container| container.other_networks == OtherNetworks::Foreign)
}

/// Returns this node's containers that a policy isolates or an egress gateway selects, although they are also in a
/// network of another driver.
pub fn bypassing_containers(world: &World) -> BTreeSet<&PodName> {
    let mut found = BTreeSet::new();
    for endpoint in world.workloads.in_service().filter(|endpoint| has_foreign_network(endpoint)) {
        let identities =
            world.policy.engine().identities_of(&EndpointId::pod(world.local.id(), &endpoint.key));
        if identities.iter().any(Option::is_some) || world.gateways.of_interface(&endpoint.key).is_some() {
            found.insert(&endpoint.pod);
        }
    }
    found
}

/// Returns each label that has Tartan's prefix but no meaning, with the containers of this node that set it themselves.
pub fn unknown_labels(world: &World) -> BTreeMap<&str, BTreeSet<&PodName>> {
    let mut found: BTreeMap<&str, BTreeSet<&PodName>> = BTreeMap::new();
    for endpoint in world.workloads.in_service() {
        let Some(container) = &endpoint.container else { continue };
        for key in endpoint.labels.keys() {
            let is_unknown = key.starts_with(LABEL_PREFIX) && !KNOWN_LABELS.contains(&key.as_str());
            if is_unknown && !container.role.inherited.contains(key) {
                found.entry(key).or_default().insert(&endpoint.pod);
            }
        }
    }
    found
}

/// Returns whether an interface is the primary one (`eth0`) of a podman container, or `None` for other runtimes.
///
/// podman sets up a container's networks in a different order at each start. Only the interface names are stable: the
/// user chooses them (`interface_name`), or podman numbers them from `eth0`.
pub(crate) fn is_podman_primary(key: &AttachmentKey, container: Option<&Container>) -> Option<bool> {
    let is_of_podman = container.is_some_and(|container| container.runtime == Runtime::Podman);
    is_of_podman.then(|| key.interface.as_str() == "eth0")
}

/// Returns the ranges with which one address of an internal interface may exchange packets: those that the interface has routes
/// to, and those that never leave a link. The ranges do not overlap.
pub(crate) fn internal_ranges(endpoint: &Endpoint, address: IpAddr) -> Vec<Cidr> {
    let family = Family::of(address);
    let on_link = match family {
        Family::Ipv4 => Some(Cidr::host(Ipv4Addr::BROADCAST.into())),
        Family::Ipv6 => Cidr::containing([0xfe80, 0, 0, 0, 0, 0, 0, 0].into(), 10),
    };
    let ranges = endpoint.routes.iter().copied().filter(|range| range.family() == family);
    Cidr::aggregate(ranges.chain(on_link).chain([Cidr::multicast(family), Cidr::host(address)]))
}

/// Returns the extra ranges from which an interface may send. They never include the pools of other networks or this node's addresses.
///
/// # Errors
/// Policies identify a sender by its assigned address, so packets from another address would evade an egress policy. An interface
/// that such a policy or an egress gateway selects therefore loses its extra addresses.
pub(crate) fn extra_sources(world: &World, endpoint: &Endpoint) -> Result<Vec<Cidr>, Box<Condition>> {
    let ranges = endpoint.container.as_ref().map(|it| it.extra_addresses.as_slice()).unwrap_or_default();
    if ranges.is_empty() || !world.local.is_ready() {
        return Ok(Vec::new());
    }
    let identities = world.policy.engine().identities_of(&EndpointId::pod(world.local.id(), &endpoint.key));
    let mut directions = Direction::ALL.into_iter().zip(identities);
    let has_policy =
        directions.any(|(direction, identity)| direction == Direction::Egress && identity.is_some());
    match has_policy || world.gateways.of_interface(&endpoint.key).is_some() {
        true => Err(Box::new(Condition::ExtraAddressesBlocked { pod: endpoint.pod.clone() })),
        false => {
            let others = world.networks.iter().filter(|network| network.name != endpoint.network);
            let node = world.local.uplink().into_iter().flat_map(|uplink| &uplink.addresses);
            let node = node.map(|address| Cidr::host(address.address()));
            let taken: Vec<Cidr> = others.flat_map(Network::ranges).chain(node).collect();
            Ok(ranges.iter().flat_map(|range| range.without(&taken)).collect())
        }
    }
}
