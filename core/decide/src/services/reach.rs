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
    let pools = &world.services.proxy.settings().pools;
    if !has_services(world) || !pools.iter().any(|pool| pool.contains(address)) {
        return None;
    }
    let mut own_addresses = world.local.uplink_addresses().copied();
    own_addresses.find(|own| own.network().contains(address) && own.address() != address)
}
