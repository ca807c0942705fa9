//! Handles updates about the local node, other nodes, networks, and the objects that configure them.

use std::collections::BTreeSet;
use std::sync::Arc;

use tartan_model::{Cidr, HostNetwork, Mac, NetworkName, NoUplink, Node, NodeId, Path, RouterLink, Uplink};
use tartan_objects::calico::IpPool;
use tartan_objects::network::Network;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_paths::PathState;

use super::pods;
use super::scopes::{all_dirty_if, invalidate_local_hosts};
use crate::networks::pools::ip_pools;
use crate::update::dirty;
use crate::{Effects, PolicyState, Record, Scope, World, segment};

/// An uplink that disappears or loses its address stays recorded, so that the tunnels and routes on it are not removed.
pub(super) fn set_uplink(world: &mut World, uplink: Result<Uplink, NoUplink>) -> Effects {
    let (found, missing) = match uplink {
        Ok(uplink) if uplink.addresses.is_empty() => (None, Some(NoUplink::NoAddress(uplink.name))),
        Ok(uplink) => (Some(uplink), None),
        Err(missing) => (None, Some(missing)),
    };
    let reason_changed = world.local.set_no_uplink(missing);
    let new = found.filter(|uplink| world.local.set_uplink(uplink.clone()));
    if new.is_some() {
        invalidate_local_addresses(world);
    }
    let mut effects = all_dirty_if(reason_changed || new.is_some(), world);
    if new.is_some() {
        // The node's subnets decide whether a disabled IPPool can be a pod range.
        effects.dirty.extend(recompose_networks(world).dirty);
    }
    Effects { records: new.map(Record::Uplink).into_iter().collect(), ..effects }
}

pub(super) fn set_router_links(world: &mut World, links: Vec<RouterLink>) -> Effects {
    if !world.local.set_router_links(links) {
        return Effects::default();
    }
    invalidate_local_addresses(world);
    dirty([Scope::Node])
}

pub(super) fn set_host(world: &mut World, host: HostNetwork) -> Effects {
    let before = world.local.interfaces().without_routes();
    if !world.local.set_host(host) {
        return Effects::default();
    }
    if before != world.local.interfaces().without_routes() {
        invalidate_local_addresses(world);
    }
    dirty([Scope::Node])
}

pub(super) fn invalidate_local_addresses(world: &mut World) {
    invalidate_local_hosts(world);
    world.policy.invalidate_addresses();
}

pub(super) fn set_path_state(world: &mut World, peer: NodeId, path: Path, state: PathState) -> Effects {
    let old = world.peers.set_path_state(peer, path, state);
    let mut effects = dirty((old != state).then_some(Scope::Peer(peer)));
    if state.fault == old.fault {
        return effects;
    }
    match path {
        // Without the record, a restarted agent would use the broken path until its own probes detect the fault.
        // Partial loss is not recorded.
        Path::Direct | Path::Vxlan | Path::WireGuard => {
            effects.records.push(Record::PathFault(
                peer,
                path,
                state.fault.filter(|fault| !fault.is_partial()),
            ));
        }
        // The sleeve detects faults quickly, so they need no record. This peer may be the relay to other peers.
        Path::Sleeve => effects.dirty.extend(relayed_peers(world)),
        Path::Relay => {}
    }
    effects
}

/// Returns the scopes of the peers whose path depends on which nodes can act as a relay.
fn relayed_peers(world: &World) -> impl Iterator<Item = Scope> {
    let has_relays = world.networks.has_relays();
    world.peers.silent().filter(move |_| has_relays).map(Scope::Peer)
}

pub(super) fn set_node(world: &mut World, id: NodeId, new: Option<Node>) -> Effects {
    if world.peers.get(&id) == new.as_ref() {
        return Effects::default();
    }
    let old = world.peers.set_node(id, new.clone());
    // No decision depends on health reports, and one fault can make every node publish a new report.
    let without_health = |node: &Option<Node>| node.clone().map(|node| Node { health: None, ..node });
    if old.is_some() && without_health(&old) == without_health(&new) {
        return Effects::default();
    }
    let is_local = id == world.local.id();
    let mut scopes = BTreeSet::from([if is_local { Scope::Node } else { Scope::Peer(id) }]);
    if id.runs_calico() {
        // Probes to the peer may be exempt from masquerading.
        scopes.insert(Scope::Node);
    }
    world.policy.invalidate_addresses();
    for node in old.iter().chain(&new) {
        world.policy.invalidate_hosts(node.name.as_str());
        scopes.extend(world.peers.sharing_key(node).map(Scope::Peer));
        for address in &node.public_addresses {
            scopes.extend(world.peers.sharing_address(*address, id).map(Scope::Peer));
        }
    }
    if !is_local {
        if world.ipam.loans.set_peer(id, new.as_ref().and_then(|node| node.loans.as_deref())) {
            scopes.extend(world.networks.names().cloned().map(Scope::Network));
        }
        scopes.extend(update_segment(world, id, old.as_ref(), new.as_ref()));
    } else if let Some(stored) = new.as_ref().and_then(|node| node.loans.as_deref()) {
        world.ipam.loans.restore_fixed(stored);
    }
    // A condition names the node that holds a block which is reserved for this node.
    let reserving = world.networks.iter().filter(|network| {
        network.pools.iter().any(|pool| pool.reserved_for(world.local.name()).next().is_some())
    });
    scopes.extend(reserving.map(|network| Scope::Network(network.name.clone())));
    let records = if new.is_none() { world.peers.forget_paths(id) } else { Vec::new() };
    Effects { dirty: scopes, records }
}

/// Updates a peer's MAC address in the cluster-wide segment. Returns the dirty scopes other than the peer's own.
fn update_segment(world: &mut World, id: NodeId, old: Option<&Node>, new: Option<&Node>) -> BTreeSet<Scope> {
    world.workloads.set_node_mac(id, new.is_some());
    let mut scopes = BTreeSet::new();
    // Claims matter only in a segment. When a network becomes one, all scopes are decided again anyway.
    if world.networks.segment(&world.local).is_some() {
        scopes.extend(pods::update_claimants(world, &BTreeSet::from([Mac::of_node(&id)]), &BTreeSet::new()));
        // The condition about a duplicate address names the other node.
        scopes.extend(segment::duplicates_on(world, &id));
    }
    if old.map(|node| &node.unreachable) != new.map(|node| &node.unreachable) {
        scopes.extend(relayed_peers(world));
    }
    scopes
}

/// Stores an object in [`crate::Objects`] and notifies the part that uses its kind.
pub(super) fn set_object(world: &mut World, key: ObjectKey, object: Option<Arc<Object>>) -> Effects {
    if !world.objects.set(key.clone(), object) {
        return Effects::default();
    }
    match key.kind {
        ObjectKind::IpPool | ObjectKind::IpReservation | ObjectKind::IpamConfiguration => {
            world.networks.load_ipam_objects(&world.objects);
            // A pool for load balancers can start the BGP speaker.
            invalidate_local_hosts(world);
            let networks = world.networks.names().cloned().map(Scope::Network);
            dirty(networks.chain([Scope::Node])).and(recompose_networks(world))
        }
        ObjectKind::BgpConfiguration | ObjectKind::BgpPeer | ObjectKind::BgpFilter => bgp_changed(world),
        ObjectKind::Node => {
            let name = key.name.name.as_str();
            world.policy.invalidate_hosts(name);
            let effects = bgp_changed(world);
            // This node's labels decide which IPPools it may use.
            if name == world.local.name().as_str() { effects.and(recompose_networks(world)) } else { effects }
        }
        ObjectKind::EgressGateway => {
            // New pods wait for their labels while a gateway exists, and its addresses can start the BGP speaker.
            let waiting = world.workloads.keys().cloned().map(Scope::Endpoint);
            let effects = dirty(waiting.chain(world.networks.names().cloned().map(Scope::Network)));
            effects.and(bgp_changed(world))
        }
        // Any decision may depend on the object. Add a match arm for a kind to make its updates cheaper.
        _ => dirty(world.scopes()),
    }
}

/// Marks the node's scope as dirty, which makes the agent reconfigure its BGP speaker.
pub(super) fn bgp_changed(world: &mut World) -> Effects {
    // The failsafe rules include the BGP ports while BGP is in use.
    invalidate_local_hosts(world);
    dirty([Scope::Node])
}

/// Recomputes the effective networks if a block is in a disabled IPPool, which is a pod range only while it has blocks.
pub(super) fn block_changed(world: &mut World, block: &Cidr) -> Effects {
    let disabled = world.objects.all::<IpPool>().filter(|pool| pool.spec.disabled);
    let is_in_disabled = disabled.filter_map(|pool| pool.spec.cidr).any(|range| range.covers(block));
    if is_in_disabled { recompose_networks(world) } else { Effects::default() }
}

/// Recomputes the effective networks after one of their inputs has changed.
pub(super) fn recompose_networks(world: &mut World) -> Effects {
    let mut composed =
        world.networks.compose(&[], &ip_pools(&world.objects), (&world.local, &world.objects, &world.ipam));
    let names: BTreeSet<NetworkName> = world.networks.names().chain(composed.keys()).cloned().collect();
    let mut effects = Effects::default();
    for name in names {
        let network = composed.remove(&name);
        effects = effects.and(set_network(world, name, network));
    }
    effects
}

fn set_network(world: &mut World, name: NetworkName, new: Option<Network>) -> Effects {
    let old = world.networks.set_effective(&name, new.clone());
    if old == new {
        return Effects::default();
    }
    let checks_egress_to_node =
        |network: &Option<Network>| network.as_ref().is_some_and(Network::has_policy_to_node);
    if checks_egress_to_node(&old) != checks_egress_to_node(&new) {
        world.policy.invalidate_verdicts();
    }
    world.policy.invalidate_all_hosts();
    world.policy.invalidate_addresses();
    // Networks can conflict with each other, and every peer has routes in each of them, so all scopes are dirty.
    let mut effects = dirty(world.update_policy(PolicyState::update_all));
    effects.dirty.extend(world.scopes());
    effects.dirty.insert(Scope::Network(name.clone()));
    if new.is_some() {
        effects.records.extend(world.networks.number_bridge(name));
    }
    effects
}
