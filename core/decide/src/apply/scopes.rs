//! Finds the scopes that a change makes dirty.

use std::collections::BTreeSet;

use tartan_model::NetworkName;

use crate::update::dirty;
use crate::{Effects, Scope, World};

pub(super) fn all_dirty_if(changed: bool, world: &World) -> Effects {
    if changed { dirty(world.scopes()) } else { Effects::default() }
}

/// The failsafe rules of this node's host endpoints depend on its addresses, its ports and the servers of the store.
pub(super) fn invalidate_local_hosts(world: &mut World) {
    world.policy.invalidate_hosts(world.local.name().as_str());
}

/// Returns the effects of a changed policy. The first one turns on network policy where that is on demand. If no network
/// enforces policies, the node's decision has a warning that counts them.
pub(super) fn policy_changed(world: &mut World) -> Effects {
    let mut effects = Effects::default();
    if world.networks.set_has_policies(world.policy.has_policies()) {
        effects = super::cluster::recompose_networks(world);
    }
    if world.networks.iter().all(|network| !network.policy) {
        effects.dirty.insert(Scope::Node);
    }
    effects
}

/// Returns true if another network exists, or has blocks.
pub(super) fn has_other_network(world: &World, network: &NetworkName) -> bool {
    world.networks.names().chain(world.ipam.network_names()).any(|name| name != network)
}

/// Returns the scopes that depend on which addresses of a network are in use. That is every network, because a network cannot
/// use a block in which pods of another network have addresses.
pub(super) fn address_scopes(world: &World, network: &NetworkName) -> BTreeSet<Scope> {
    world.networks.names().chain([network]).cloned().map(Scope::Network).collect()
}

pub(super) fn networks_dirty_if(has_changed: bool, world: &World) -> Effects {
    dirty(world.networks.names().filter(|_| has_changed).cloned().map(Scope::Network))
}
