//! Handles updates about blocks, waiting pods, address reservations and loans.

use std::collections::BTreeSet;

use tartan_model::{Cidr, Family, InterfaceAddress, NetworkName, NodeId};
use tartan_objects::network::Network;

use super::cluster;
use super::scopes::{address_scopes, has_other_network, invalidate_local_hosts};
use crate::ipam::request;
use crate::ipam::request::{Candidates, has_pool};
use crate::ipam::state::AllocationInputs;
use crate::lower::endpoint::pod_address;
use crate::update::dirty;
use crate::{
    AddressInBlock, AddressRequest, Effects, Loan, PolicyState, Refused, Reservation, Scope, World,
    containers, decide,
};

pub(super) fn set_owner(
    world: &mut World,
    network: NetworkName,
    block: Cidr,
    owner: Option<NodeId>,
) -> Effects {
    let Some((old, record)) = world.ipam.set_owner(&network, block, owner) else { return Effects::default() };
    let local = world.local.id();
    let owners = || old.into_iter().chain(owner);
    let mut scopes: BTreeSet<Scope> = owners().map(Scope::Peer).collect();
    scopes.insert(Scope::Network(network.clone()));
    // The owner of a block has addresses of its own in it, and only the owner's pods are accepted there.
    world.policy.invalidate_addresses();
    // The failsafe rules list the addresses of all nodes' probes.
    invalidate_local_hosts(world);
    for id in owners() {
        if let Some(node) = world.peers.get(&id) {
            world.policy.invalidate_hosts(node.name.as_str());
        }
    }
    let has_other_network = has_other_network(world, &network);
    if has_other_network {
        world.policy.invalidate_all_hosts();
        scopes.extend(world.update_policy(PolicyState::update_all));
    } else {
        // The lender's pods cannot have a borrowed address.
        let lender = world.ipam.enclosing(&network, &block).map(|(_, lender)| lender);
        for id in owners().chain(lender).filter(|id| *id != local) {
            scopes.extend(world.update_policy(|policy, inputs| policy.update_node(id, inputs)));
        }
    }
    // A block outside all pools has its own entries in the node's masquerading rules.
    let covers = |network: &Network| network.ranges().any(|pool| pool.covers(&block));
    if !world.networks.get(&network).is_some_and(covers) {
        scopes.insert(Scope::Node);
    }
    if world.ipam.blocks_in_use(&network).any(|own| block.covers(own)) {
        let in_block = world
            .workloads
            .interfaces()
            .filter(|endpoint| endpoint.blocks.iter().any(|own| block.covers(own)));
        scopes.extend(in_block.map(|endpoint| Scope::Endpoint(endpoint.key.clone())));
    }
    // An own block can change the source address of every route, and a block of one network can overlap a block of another.
    if owners().any(|id| id == local) || has_other_network {
        scopes.extend(world.scopes());
    }
    Effects { dirty: scopes, records: record.into_iter().collect() }
        .and(cluster::block_changed(world, &block))
}

pub(super) fn end_cooldown(world: &mut World, released: AddressInBlock) -> Effects {
    let dirty = address_scopes(world, &released.0);
    world.ipam.end_cooldown(released).map(|records| Effects { dirty, records }).unwrap_or_default()
}

pub(super) fn set_waiting(world: &mut World, requests: BTreeSet<AddressRequest>) -> Effects {
    let old = world.ipam.set_waiting(requests);
    if old == *world.ipam.waiting() {
        return Effects::default();
    }
    forget_unused_loans(world);
    dirty(old.iter().chain(world.ipam.waiting()).map(|request| Scope::Network(request.network.clone())))
}

pub(super) fn set_reserving(world: &mut World, reservations: BTreeSet<Reservation>) -> Effects {
    let old = world.ipam.set_reserving(reservations);
    if old == *world.ipam.reserving() {
        return Effects::default();
    }
    forget_unused_loans(world);
    let is_affected = |network: &&Network| {
        old.iter().chain(world.ipam.reserving()).any(|wanted| has_pool(network, &wanted.pool))
    };
    dirty(world.networks.iter().filter(is_affected).map(|network| Scope::Network(network.name.clone())))
}

/// Implements [`World::reserve`].
pub(crate) fn reserve(
    world: &mut World,
    wanted: &Reservation,
) -> Result<(AddressInBlock, InterfaceAddress, Effects), Refused> {
    let name = containers::subnet_network(world, &wanted.pool)?.name.clone();
    let network = world.networks.ready(&name, &world.local)?;
    let (family, candidates) = (wanted.pool.family(), wanted.candidates());
    request::admits_address(world, network, family, &candidates)?;
    let inputs = AllocationInputs {
        local: &world.local,
        peers: &world.peers,
        networks: &world.networks,
        workloads: &world.workloads,
    };
    let reserved = world.ipam.reserve(network, family, &candidates, inputs)?;
    let (_, block, address) = &reserved;
    let address =
        pod_address(*address, &decide::pod_network(world, &name, network.attachment, *address, block));
    Ok((reserved, address, dirty(address_scopes(world, &name))))
}

pub(super) fn lend(world: &mut World, loan: &Loan) -> Effects {
    match world.ipam.lend(loan.clone(), &world.networks) {
        true => dirty(address_scopes(world, &loan.network)),
        false => Effects::default(),
    }
}

pub(super) fn end_loan(world: &mut World, loan: &Loan) -> Effects {
    let records = world.ipam.end_loan(loan, &world.networks);
    records
        .map(|records| Effects { dirty: address_scopes(world, &loan.network), records })
        .unwrap_or_default()
}

pub(super) fn borrow(world: &mut World, loan: Loan) -> Effects {
    let effects = dirty([Scope::Network(loan.network.clone())]);
    world.ipam.add_borrowed(loan);
    forget_unused_loans(world);
    effects
}

/// Forgets the borrowed addresses that no pod is waiting for. Their owners take them back.
fn forget_unused_loans(world: &mut World) {
    let is_awaited = |loan: &Loan| {
        let wanted = Candidates::Address(loan.address);
        let network = world.networks.get(&loan.network);
        network.is_some_and(|it| {
            request::awaited(world, it, Family::of(loan.address)).any(|from| from == wanted)
        })
    };
    let unused: Vec<Loan> = world.ipam.borrowed().iter().filter(|loan| !is_awaited(loan)).cloned().collect();
    for loan in &unused {
        world.ipam.remove_borrowed(loan);
    }
}
