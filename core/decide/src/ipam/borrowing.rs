//! Decides which addresses this node borrows and lends, and gives a node without an ordinary block an address of its own.
//! [`super::loans`] describes the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_ipam::{gateway, is_for_pods, is_small, pod_addresses};
use tartan_model::{AddressLoans, Attachment, Cidr, Family, LoanPurpose, LoanRequest, NetworkName, NodeId};
use tartan_objects::network::Network;

use crate::ipam::blocks::{self, NoFreeBlock};
use crate::ipam::fixed;
use crate::ipam::request::{self, Candidates};
use crate::maps::put;
use crate::{Scope, World};

/// An address that this node has to borrow.
type Want = (LoanPurpose, Candidates);

/// Returns true if a network's pods can have addresses that are routed one by one.
pub(crate) fn has_host_routes(network: &Network) -> bool {
    network.bgp.is_some() && network.attachment == Attachment::Routed
}

/// Returns true if this node may borrow addresses in a network.
fn may_borrow(world: &World, network: &Network) -> bool {
    world.ipam.loans.is_enabled()
        && has_host_routes(network)
        && !is_strict(world, network)
        && !has_hosts_beside_unmigrated_nodes(world)
}

/// Returns true if HostEndpoints exist while a node that has not migrated knows no loans.
fn has_hosts_beside_unmigrated_nodes(world: &World) -> bool {
    !world.policy.hosts().all().is_empty()
        && world.peers.iter().any(|peer| peer.is_unmigrated() && peer.loans.is_none())
}

fn is_strict(world: &World, network: &Network) -> bool {
    world.networks.ipam_rules(&network.name).is_some_and(|rules| rules.strict_affinity == Some(true))
}

/// Says why this node cannot borrow an address from another node's block, in a network that supports loans.
pub(crate) fn obstacle(world: &World, network: &Network, address: IpAddr) -> Option<String> {
    let (_, owner) = world.ipam.enclosing(&network.name, &Cidr::host(address))?;
    let reason = if !world.ipam.loans.is_enabled() || !has_host_routes(network) || owner == world.local.id() {
        return None;
    } else if network.pools.iter().any(|pool| pool.is_closed() && pool.cidr().contains(address)) {
        "its IPPool is disabled"
    } else if is_strict(world, network) {
        "the IPAMConfiguration has strictAffinity"
    } else if !may_borrow(world, network) {
        "HostEndpoints exist, and some nodes have not migrated"
    } else if !world.ipam.loans.is_lender(&owner) {
        "that node does not lend addresses"
    } else {
        return None;
    };
    Some(format!("it is in a block of node {}, and {reason}", world.peers.name_of(&owner)))
}

/// Returns the peer that can lend an address, with the block that contains the address.
pub(crate) fn lender_of(world: &World, network: &Network, address: IpAddr) -> Option<(Cidr, NodeId)> {
    let mut blocks = lending_blocks(world, network);
    blocks.find(|(block, _)| block.contains(address))
}

/// Returns the blocks from which this node may borrow, each with its owner.
fn lending_blocks<'a>(world: &'a World, network: &'a Network) -> impl Iterator<Item = (Cidr, NodeId)> + 'a {
    let is_open = move |block: &Cidr| {
        let mut pools = network.pools.iter().filter(|pool| !pool.is_closed());
        pools.any(|pool| pool.cidr().covers(block) && pool.reserved(block).is_none())
    };
    let blocks =
        may_borrow(world, network).then(|| world.ipam.owners_in(&network.name)).into_iter().flatten();
    blocks.filter(move |(block, owner)| {
        block.size() > 1
            && world.ipam.loans.is_lender(owner)
            && is_open(block)
            && !world.ipam.is_contested(&network.name, block)
    })
}

/// Returns an address to request, and its lender. The address appears to be free, but the lender can still refuse it.
fn choose(world: &World, network: &Network, (purpose, candidates): &Want) -> Option<(IpAddr, NodeId)> {
    if let Candidates::Address(address) = candidates {
        let (block, lender) = lender_of(world, network, *address)?;
        return is_for_pods(&block, *address).then_some((*address, lender));
    }
    let loans = &world.ipam.loans;
    let reserved = world.networks.reserved_ranges(&network.name);
    let mut taken: BTreeSet<IpAddr> = loans.of_peers().flat_map(|(_, peer)| peer.withheld()).collect();
    taken.extend(loans.pending.keys().chain(&loans.refused));
    let is_free = |address: &IpAddr| {
        !taken.contains(address)
            && world.ipam.owner(&network.name, &Cidr::host(*address)).is_none()
            && !reserved.iter().any(|range| range.contains(*address))
    };
    let mut blocks: Vec<(Cidr, NodeId)> =
        lending_blocks(world, network).filter(|(block, _)| candidates.include(block)).collect();
    blocks.sort_by_key(|(_, lender)| loans.rank(lender));
    let blocks = || blocks.iter().copied();
    // Routed pods need no gateway in their block, so a node can use this address and the last one, and cost the pods none.
    let spare = |(block, lender): (Cidr, NodeId)| {
        let spare = [gateway(&block), block.last()].into_iter().filter(|_| !is_small(&block));
        spare.into_iter().find(is_free).map(|address| (address, lender))
    };
    let for_pods = |(block, lender): (Cidr, NodeId)| {
        let pods = world.workloads.published_by(&lender).flat_map(|(_, pod)| pod.addresses.iter());
        let of_node = loans.of_peer(&lender).into_iter().flat_map(|lender| &lender.node_addresses);
        let used: BTreeSet<&IpAddr> = pods.chain(of_node).collect();
        let mut addresses = pod_addresses(block).take(MAX_SEARCH);
        addresses.find(|address| !used.contains(address) && is_free(address)).map(|address| (address, lender))
    };
    let spare = (*purpose == LoanPurpose::Node).then(|| blocks().find_map(spare)).flatten();
    spare.or_else(|| blocks().find_map(for_pods))
}

/// Maximum number of addresses in one block that are examined for a loan.
const MAX_SEARCH: usize = 65_536;

/// Returns true if no block with these candidates is free, so that an address can only be borrowed.
fn has_no_free_block(world: &World, network: &Network, family: Family, candidates: &Candidates) -> bool {
    match blocks::next_block(world, network, family, candidates) {
        Err(NoFreeBlock::Taken { .. }) => true,
        Err(_) => matches!(candidates, Candidates::Address(_)),
        Ok(_) => false,
    }
}

/// Returns true if this node is borrowing an address among these candidates for a pod, or can do so.
pub(crate) fn can_borrow(world: &World, network: &Network, family: Family, candidates: &Candidates) -> bool {
    let want = (purpose_of(candidates), candidates.clone());
    let mut pending = world.ipam.loans.pending.iter();
    pending.any(|(address, loan)| fits(&want, *address, loan.purpose))
        || may_borrow(world, network)
            && has_no_free_block(world, network, family, candidates)
            && choose(world, network, &want).is_some()
}

fn purpose_of(candidates: &Candidates) -> LoanPurpose {
    match candidates {
        Candidates::Address(_) => LoanPurpose::FixedAddress,
        Candidates::Pools(_) => LoanPurpose::Pod,
    }
}

fn fits((wanted, candidates): &Want, address: IpAddr, purpose: LoanPurpose) -> bool {
    *wanted == purpose && candidates.include(&Cidr::host(address))
}

/// Brings the node's own addresses, its requests and its answers up to date. Returns the scopes that this changes.
pub(crate) fn settle(world: &mut World) -> BTreeSet<Scope> {
    let mut scopes = BTreeSet::new();
    if !world.local.is_ready() {
        return scopes;
    }
    let before = &world.ipam.loans;
    let before = (before.node_addresses.clone(), before.wanted_for_node.clone(), before.borrowable.clone());
    let served = world.networks.with_bgp(&world.local).map(|(network, _)| network);
    let networks: Vec<Network> = served.filter(|network| has_host_routes(network)).cloned().collect();
    let is_served = |name: &NetworkName| networks.iter().any(|network| network.name == *name);
    let obsolete: Vec<_> = before.0.keys().filter(|(name, _)| !is_served(name)).cloned().collect();
    obsolete.iter().for_each(|key| world.ipam.release_node_address(key));
    world.ipam.loans.wanted_for_node.clear();
    world.ipam.loans.borrowable.clear();
    world.ipam.loans.pending.retain(|_, loan| is_served(&loan.network));
    for network in &networks {
        for family in Family::ALL {
            settle_node_address(world, network, family);
            settle_requests(world, network, family);
        }
    }
    if world.ipam.loans.pending.is_empty() && world.ipam.waiting().is_empty() {
        world.ipam.loans.refused.clear();
    }
    let own = to_publish(world);
    let is_republished = world.ipam.loans.set_published(own);
    let loans = &world.ipam.loans;
    if loans.node_addresses != before.0 {
        // It is the source address of routes, and an address of the node's host endpoints.
        world.policy.invalidate_addresses();
        world.policy.invalidate_hosts(world.local.name().as_str());
        scopes.extend(world.scopes());
        scopes.extend(before.0.into_keys().map(|(name, _)| Scope::Network(name)));
    } else if is_republished || loans.wanted_for_node != before.1 || loans.borrowable != before.2 {
        scopes.extend(world.networks.names().cloned().map(Scope::Network));
    }
    scopes.extend(is_republished.then_some(Scope::Node));
    scopes
}

/// Returns the pools from which this node needs an address of its own, because it has no block that reserves one.
fn pools_for_node(world: &World, network: &Network, family: Family) -> Vec<Cidr> {
    let own = world.ipam.served_blocks(&network.name, &world.local.id());
    if own.into_iter().any(|block| block.family() == family && !is_small(&block)) {
        return Vec::new();
    }
    let pods = world.workloads.interfaces().filter(|pod| pod.network == network.name);
    let used: Vec<IpAddr> = pods.flat_map(|pod| &pod.addresses).copied().collect();
    let for_all = Candidates::for_all(network, family);
    let pools = network.ranges().filter(|pool| pool.family() == family);
    let (open, others): (Vec<Cidr>, Vec<Cidr>) = pools.partition(|pool| for_all.include(pool));
    let has_pod = |pool: &Cidr| used.iter().any(|address| pool.contains(*address));
    if open.is_empty() { others.into_iter().filter(has_pod).collect() } else { open }
}

fn settle_node_address(world: &mut World, network: &Network, family: Family) {
    let (key, local) = ((network.name.clone(), family), world.local.id());
    let pools = pools_for_node(world, network, family);
    let candidates = Candidates::Pools(pools.clone());
    if let Some((_, block)) = world.ipam.loans.node_addresses.get(&key) {
        // A block without an owner is claimed again.
        if candidates.include(block)
            && world.ipam.lapsed_loan(&network.name, block).is_none()
            && world.ipam.owner(&network.name, block).is_none_or(|owner| owner == local)
        {
            return;
        }
        world.ipam.release_node_address(&key);
    }
    if pools.is_empty() {
        return;
    }
    let stored = world.peers.get(&local).and_then(|own| own.loans.as_ref());
    let previous: Vec<IpAddr> = stored.iter().flat_map(|loans| &loans.node_addresses).copied().collect();
    if !world.ipam.assign_node_address(network, family, &candidates, &previous, &world.networks) {
        put(&mut world.ipam.loans.wanted_for_node, key, Some(pools));
    }
}

/// Keeps one request for each waiting pod that needs a borrowed address, and one for the node.
fn settle_requests(world: &mut World, network: &Network, family: Family) {
    let key = (network.name.clone(), family);
    let mut wants: Vec<Want> = Vec::new();
    if may_borrow(world, network) {
        let for_node = world.ipam.loans.wanted_for_node.get(&key).cloned();
        wants.extend(for_node.map(|pools| (LoanPurpose::Node, Candidates::Pools(pools))));
        wants.extend(request::awaited_by_pods(world, network, family).map(|from| (purpose_of(&from), from)));
        wants.retain(|(purpose, from)| {
            (*purpose == LoanPurpose::Node || !request::has_own_room(world, network, family, from))
                && has_no_free_block(world, network, family, from)
        });
        let lapsed = world.ipam.blocks_in_use(&network.name).filter(|block| {
            block.family() == family && world.ipam.lapsed_loan(&network.name, block).is_some()
        });
        wants.extend(lapsed.map(|block| (LoanPurpose::FixedAddress, Candidates::Address(block.first()))));
        wants.sort_by_key(|(purpose, _)| *purpose);
    }
    let is_here =
        |address: &IpAddr, name: &NetworkName| *name == network.name && Family::of(*address) == family;
    let pending = world.ipam.loans.pending.iter().filter(|(address, loan)| is_here(address, &loan.network));
    let pending: BTreeMap<_, _> = pending.map(|(address, loan)| (*address, loan.clone())).collect();
    for (address, loan) in pending {
        // A pod with a fixed address waits for it. Any other request moves on to another address.
        let is_taken =
            world.ipam.owner(&network.name, &Cidr::host(address)).is_some_and(|it| it != world.local.id());
        let is_lost =
            loan.purpose != LoanPurpose::FixedAddress && (is_taken || world.ipam.loans.is_refused(&loan));
        let is_valid =
            !is_lost && lender_of(world, network, address).is_some_and(|(_, it)| it == loan.lender);
        match wants.iter().position(|want| is_valid && fits(want, address, loan.purpose)) {
            Some(position) => drop(wants.remove(position)),
            None => world.ipam.loans.withdraw(address),
        }
        world.ipam.loans.refused.extend(is_lost.then_some(address));
    }
    for want in wants {
        let chosen = choose(world, network, &want);
        if let Some((address, lender)) = chosen.filter(|(it, _)| !world.ipam.loans.pending.contains_key(it)) {
            world.ipam.loans.request(address, &network.name, want.0, lender);
        }
    }
    let for_all = Candidates::for_all(network, family);
    if blocks::needs_block(world, &network.name, family) && can_borrow(world, network, family, &for_all) {
        world.ipam.loans.borrowable.insert(key);
    }
}

fn to_publish(world: &World) -> AddressLoans {
    let loans = &world.ipam.loans;
    let requests = loans.pending.iter();
    let mut own = AddressLoans {
        requests: requests
            .map(|(address, it)| LoanRequest { id: it.id, address: *address, purpose: it.purpose })
            .collect(),
        node_addresses: loans.node_addresses.values().map(|(address, _)| *address).collect(),
        fixed: fixed::to_publish(world),
        ..AddressLoans::default()
    };
    if !loans.is_enabled() {
        return own;
    }
    let is_borrowed = |(name, block): &(&NetworkName, &Cidr)| {
        let mut pools = world.networks.get(name).into_iter().flat_map(|network| &network.pools);
        let is_kept = || {
            world.ipam.owner(name, block) == Some(world.local.id()) || world.ipam.used(name, block) > Some(0)
        };
        block.size() == 1 && !pools.any(|pool| pool.has_block(block)) && is_kept()
    };
    let borrowed: BTreeSet<IpAddr> =
        world.ipam.own_blocks().filter(is_borrowed).map(|(_, it)| it.first()).collect();
    own.borrowed.extend(borrowed.into_iter().filter(|address| !loans.pending.contains_key(address)));
    for request in loans.of_peers().flat_map(|(_, peer)| &peer.requests) {
        match answer(world, request) {
            Some(true) => own.granted.push(request.id),
            Some(false) => own.refused.push(request.id),
            None => {}
        }
    }
    own
}

/// Returns whether this node grants a request, or `None` if the address is not in a block that it can lend from.
fn answer(world: &World, LoanRequest { address, purpose, .. }: &LoanRequest) -> Option<bool> {
    let mut own = world.ipam.owned_by(&world.local.id()).iter();
    let key @ (name, block) = own.find(|(_, block)| block.size() > 1 && block.contains(*address))?;
    if world.ipam.returning().contains(key) {
        return None;
    }
    let mut pods = world.workloads.interfaces().filter(|pod| pod.network == *name);
    let is_routed = world.networks.get(name).is_some_and(has_host_routes)
        && pods.all(|pod| pod.attachment == Attachment::Routed);
    let is_free = match purpose {
        _ if !is_for_pods(block, *address) => *purpose == LoanPurpose::Node && *address != block.first(),
        // An address in its cooldown belongs to a pod that has just moved away.
        LoanPurpose::FixedAddress if world.ipam.in_cooldown().contains(&(name.clone(), *block, *address)) => {
            true
        }
        _ => !world.ipam.is_assigned(name, block, *address),
    };
    Some(is_routed && is_free)
}
