//! Determines which traffic Tartan's Services handle. The decisions of other features depend on it.

use std::net::IpAddr;

use tartan_model::InterfaceAddress;

use crate::World;

/// Returns true if a network asks Tartan to implement Services.
pub fn has_services(world: &World) -> bool {
    world.networks.iter().any(|network| network.services)
}

/// Returns this node's address in the subnet of a LoadBalancer address, if that is announced by ARP or NDP.
pub(crate) fn on_link(world: &World, address: IpAddr) -> Option<InterfaceAddress> {
    let is_assigned =
        has_services(world) && world.services.proxy.settings().pools.iter().any(|it| it.contains(address));
    world
        .local
        .uplink_addresses()
        .find(|own| is_assigned && own.network().contains(address) && own.address() != address)
        .copied()
}
