//! Lets a container in a mesh get its fixed address back while the owner of the address's block is down.
//!
//! Each node publishes the fixed addresses that its containers were the last to use. No other node assigns those
//! automatically, so the node can use them again without the owner's consent.

use std::net::IpAddr;

use crate::World;

/// Maximum number of fixed addresses that a node remembers.
const MAX_ADDRESSES: usize = 1024;

/// Returns the addresses to publish: those that this node has published, then the newly used ones, and none that another node's
/// pod has taken or whose network is gone.
pub(super) fn to_publish(world: &World) -> Vec<IpAddr> {
    let local = world.local.id();
    let loans = &world.ipam.loans;
    let mut addresses = loans.own().fixed.clone();
    // Reordering a list with room would only republish the node.
    if addresses.len() >= MAX_ADDRESSES {
        addresses.retain(|address| !loans.newly_fixed.contains(address));
    }
    for address in &loans.newly_fixed {
        if !addresses.contains(address) {
            addresses.push(*address);
        }
    }
    addresses.retain(|address| {
        world.workloads.claims().of_address(*address).next_back().is_none_or(|(node, _)| node == local)
    });
    addresses.retain(|address| world.networks.containing(*address).is_some());
    addresses.split_off(addresses.len().saturating_sub(MAX_ADDRESSES))
}

/// Returns true if this node may use a fixed address without the consent of its block's owner.
pub fn keeps_fixed_address(world: &World, address: IpAddr) -> bool {
    world.ipam.loans.own().fixed.contains(&address)
}
