//! Containers of Docker and podman: addresses that are reserved for them, what their runtimes tell later, and their names.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_api::container::{NAME_SERVERS, name_of};
use tartan_model::{
    AttachmentKey, Cidr, Container, Endpoint, Family, NetworkName, Pool, PoolAccess, Runtime,
};
use tartan_objects::network::Network;

use crate::ipam::request::has_pool;
use crate::workloads::names::{found_by, other_names};
use crate::{Phase, Refused, World};

/// The network that Docker's network `tartan` leads to.
const NETWORK: &str = "default";

/// The network that has a pool of this range.
///
/// # Errors
/// When none has, or not all networks are known yet.
pub fn subnet_network<'a>(world: &'a World, subnet: &Cidr) -> Result<&'a Network, Refused> {
    if !world.local.in_sync() {
        return Err(Refused::NotInSync);
    }
    let found = world.networks.iter().find(|network| has_pool(network, subnet));
    found.ok_or_else(|| Refused::NoSubnet { subnet: *subnet, subnets: docker_subnets(world) })
}

/// The ranges of Docker's network `tartan`: the first pool for all pods of each family. None as long as they are not certain,
/// and none without IPv4, which all of Docker's networks have.
pub fn docker_subnets(world: &World) -> Vec<Cidr> {
    let is_served = |network: &&Network| {
        network.name.as_str() == NETWORK && world.networks.conflict(network, &world.local).is_none()
    };
    let network = world.networks.iter().find(is_served).filter(|_| world.local.in_sync());
    let of_family = |family: Family| {
        let mut pools = network?.pools.iter().filter(|pool| pool.access() == PoolAccess::All);
        pools.find(|pool| pool.family() == family).map(Pool::cidr)
    };
    let subnets: Vec<Cidr> = Family::ALL.into_iter().filter_map(of_family).collect();
    if subnets.iter().any(|subnet| subnet.family() == Family::Ipv4) { subnets } else { Vec::new() }
}

/// The addresses of the containers that have a name, on all nodes; for a container of this node, only those in its own
/// networks, as it reaches no others. None if there are none.
pub fn addresses_named(world: &World, name: &str, client: Option<IpAddr>) -> Option<Vec<IpAddr>> {
    let name = name_of(name).ok()?;
    let joined = client.and_then(|client| networks_joined(world, client));
    let is_reached = |network: &NetworkName| joined.as_ref().is_none_or(|joined| joined.contains(network));
    let own = world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving);
    let own = own.map(|attached| &attached.endpoint);
    let own = own.filter(|own| found_by(&own.pod, other_names(own)).any(|it| *it == name));
    let own = own.filter(|own| is_reached(&own.network));
    let mut found: BTreeSet<IpAddr> = own.flat_map(|endpoint| &endpoint.addresses).copied().collect();
    for node in world.workloads.nodes_with_name(&name).filter(|node| *node != world.local.id()) {
        let published = world.workloads.published_by(&node);
        let named = published.filter(|(_, it)| found_by(&it.pod, &it.names).any(|it| *it == name));
        let named = named
            .filter_map(|(key, _)| world.workloads.remote_endpoint(node, key, &world.networks, &world.ipam));
        let named = named.filter(|remote| is_reached(remote.network));
        found.extend(named.flat_map(|remote| remote.addresses));
    }
    (!found.is_empty()).then(|| found.into_iter().collect())
}

/// The networks of the pod of this node that has an address; None if none has it.
fn networks_joined(world: &World, address: IpAddr) -> Option<BTreeSet<&NetworkName>> {
    let own = || world.workloads.interfaces();
    let container = &own().find(|endpoint| endpoint.addresses.contains(&address))?.key.container;
    let its = own().filter(|endpoint| endpoint.key.container == *container);
    Some(its.map(|endpoint| &endpoint.network).collect())
}

/// The addresses at which this node answers questions for containers' names: of the families that its pods have.
pub fn name_servers(world: &World) -> Vec<IpAddr> {
    if !world.workloads.serves_names() || !world.local.marks_addresses() || world.local.node().is_none() {
        return Vec::new();
    }
    let is_carried = |server: &IpAddr| {
        world.networks.iter().any(|network| world.ipam.carries(network, Family::of(*server)))
    };
    NAME_SERVERS.into_iter().filter(is_carried).collect()
}

/// Whether names should be served, and this kernel cannot hold the addresses for that.
pub fn lacks_name_servers(world: &World) -> bool {
    world.workloads.serves_names() && !world.local.marks_addresses()
}

/// Whether an interface is shut because policies select its pod by labels that are not known yet.
pub fn awaits_labels(world: &World, endpoint: &Endpoint) -> bool {
    endpoint.container.as_ref().is_some_and(|container| container.awaits_labels)
        && world.networks.has_policy(&endpoint.network)
}

/// Whether an interface is the first one of a container of podman; None of other runtimes. podman sets up the networks of a
/// container in any order, another one at each start. What stays are the names of the interfaces: people choose them
/// (`interface_name`), or podman counts from `eth0` on.
pub(crate) fn is_first_of_podman(key: &AttachmentKey, container: Option<&Container>) -> Option<bool> {
    let is_of_podman = container.is_some_and(|container| container.runtime == Runtime::Podman);
    is_of_podman.then(|| key.interface.as_str() == "eth0")
}
