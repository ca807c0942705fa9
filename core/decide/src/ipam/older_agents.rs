//! Detects borrowed addresses that an older agent can misuse. No loan starts in these situations, but a rollback or a new host
//! endpoint can create them later.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_ipam::is_for_pods;
use tartan_model::{AddressLoans, Cidr, Family, Names, Node};

use crate::maps::assign;
use crate::{Condition, World};

/// Returns true if an older agent might match a pod with a borrowed address as a host endpoint. It treats the first address of a
/// node's lowest block as the node's own.
pub(crate) fn confuse_pods_with_hosts(world: &World) -> bool {
    !world.policy.hosts().all().is_empty() && older_peers(world).next().is_some()
}

/// Updates the warnings about this node's borrowed addresses. Returns true if they have changed.
pub(crate) fn update_warnings(world: &mut World) -> bool {
    let own = world.ipam.loans.own();
    let warnings = older_lenders(world, own).into_iter().chain(pods_matching_hosts(world, own)).collect();
    assign(&mut world.ipam.loans.warnings, warnings)
}

fn older_lenders(world: &World, own: &AddressLoans) -> Option<Condition> {
    let older_lender = |address: &IpAddr| {
        let network = world.networks.containing(*address)?;
        let (block, lender) = world.ipam.enclosing(&network.name, &Cidr::host(*address))?;
        let lender = world.peers.get(&lender).filter(|peer| peer.id != world.local.id())?;
        (lender.loans.is_none() && is_for_pods(&block, *address)).then_some((*address, &lender.name))
    };
    let (addresses, lenders): (Vec<_>, BTreeSet<_>) = own.borrowed.iter().filter_map(older_lender).unzip();
    (!addresses.is_empty())
        .then(|| Condition::OlderLenders { addresses: Names::of(addresses), nodes: Names::of(lenders) })
}

fn pods_matching_hosts(world: &World, own: &AddressLoans) -> Option<Condition> {
    let is_matched = |address: &&IpAddr| {
        let Some(network) = world.networks.containing(**address) else { return false };
        let family = Family::of(**address);
        let lowest =
            world.ipam.blocks_of(&network.name, &world.local.id()).find(|block| block.family() == family);
        // A host endpoint with `expectedIPs` has none of its node's addresses in pod networks.
        let is_of_host = |source: IpAddr| world.policy.hosts().addresses().any(|it| it == source);
        lowest == Some(Cidr::host(**address))
            && !own.node_addresses.contains(address)
            && world.ipam.source(&network.name, family).is_some_and(is_of_host)
    };
    let addresses: Vec<&IpAddr> = own.borrowed.iter().filter(is_matched).collect();
    (!addresses.is_empty() && confuse_pods_with_hosts(world)).then(|| Condition::PodsMatchHosts {
        addresses: Names::of(addresses),
        nodes: Names::of(older_peers(world).map(|peer| &peer.name)),
    })
}

fn older_peers(world: &World) -> impl Iterator<Item = &Node> {
    world.peers.iter().filter(|peer| peer.loans.is_none())
}
