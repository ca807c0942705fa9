//! Support for Docker and podman containers: the subnets of the Docker network, DNS names, and labels that arrive late.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_api::container::{NAME_SERVERS, name_of};
use tartan_model::{
    AttachmentKey, Cidr, Container, Endpoint, Family, NetworkName, Pool, PoolAccess, Runtime,
};
use tartan_objects::network::Network;

use crate::ipam::request::has_pool;
use crate::workloads::names::{dns_names, other_names};
use crate::{Phase, Refused, World};

/// The ClusterNetwork behind the Docker network `tartan`.
const DOCKER_NETWORK: &str = "default";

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

/// Resolves a container name to its addresses on all nodes, or returns `None` if there are none. If the client is a
/// local container, the result is limited to the client's networks, because it cannot reach any others.
pub fn addresses_named(world: &World, name: &str, client: Option<IpAddr>) -> Option<Vec<IpAddr>> {
    let name = name_of(name).ok()?;
    let joined = client.and_then(|client| networks_joined(world, client));
    let is_reached = |network: &NetworkName| joined.as_ref().is_none_or(|joined| joined.contains(network));
    let own = world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving);
    let own = own.map(|attached| &attached.endpoint);
    let own = own.filter(|own| dns_names(&own.pod, other_names(own)).any(|it| *it == name));
    let own = own.filter(|own| is_reached(&own.network));
    let mut found: BTreeSet<IpAddr> = own.flat_map(|endpoint| &endpoint.addresses).copied().collect();
    for node in world.workloads.nodes_with_name(&name).filter(|node| *node != world.local.id()) {
        let published = world.workloads.published_by(&node);
        let named = published.filter(|(_, it)| dns_names(&it.pod, &it.names).any(|it| *it == name));
        let named = named
            .filter_map(|(key, _)| world.workloads.remote_endpoint(node, key, &world.networks, &world.ipam));
        let named = named.filter(|remote| is_reached(remote.network));
        found.extend(named.flat_map(|remote| remote.addresses));
    }
    (!found.is_empty()).then(|| found.into_iter().collect())
}

/// Returns the networks of the local container that has this address, or `None` if there is no such container.
fn networks_joined(world: &World, address: IpAddr) -> Option<BTreeSet<&NetworkName>> {
    let own = || world.workloads.interfaces();
    let container = &own().find(|endpoint| endpoint.addresses.contains(&address))?.key.container;
    let its = own().filter(|endpoint| endpoint.key.container == *container);
    Some(its.map(|endpoint| &endpoint.network).collect())
}

/// Returns the addresses on which the DNS server for containers listens, one for each address family in use.
pub fn name_servers(world: &World) -> Vec<IpAddr> {
    if !world.workloads.serves_names() || !world.local.marks_addresses() || world.local.node().is_none() {
        return Vec::new();
    }
    let is_carried = |server: &IpAddr| {
        world.networks.iter().any(|network| world.ipam.carries(network, Family::of(*server)))
    };
    NAME_SERVERS.into_iter().filter(is_carried).collect()
}

/// Returns true if the DNS server is enabled but cannot get its addresses, because the kernel does not record which
/// program added an address.
pub fn lacks_name_servers(world: &World) -> bool {
    world.workloads.serves_names() && !world.local.marks_addresses()
}

/// Returns true if an interface is blocked because the labels that policies need have not been reported yet.
pub fn awaits_labels(world: &World, endpoint: &Endpoint) -> bool {
    endpoint.container.as_ref().is_some_and(|container| container.awaits_labels)
        && world.networks.has_policy(&endpoint.network)
}

/// Returns whether an interface is the primary one (`eth0`) of a podman container, or `None` for other runtimes.
///
/// podman sets up a container's networks in a different order at each start. Only the interface names are stable: the
/// user chooses them (`interface_name`), or podman numbers them from `eth0`.
pub(crate) fn is_podman_primary(key: &AttachmentKey, container: Option<&Container>) -> Option<bool> {
    let is_of_podman = container.is_some_and(|container| container.runtime == Runtime::Podman);
    is_of_podman.then(|| key.interface.as_str() == "eth0")
}
