//! Checks that all nodes can enforce policies before a change turns them on in a network.

use tartan_model::{Attachment, Names, POLICY_ON_DEMAND};
use tartan_objects::network::Network;

use crate::World;

/// Returns the reason why a node could not enforce the policies that a change makes effective. `proposed` are the change's
/// networks, and `lacks_bridge_filter` describes this node.
pub fn enforcement_obstacle(
    world: &World,
    proposed: &[Network],
    adds_policy: bool,
    lacks_bridge_filter: bool,
) -> Option<String> {
    if !adds_policy && !world.policy.has_policies() {
        return None;
    }
    let mut networks = world.networks.written().clone();
    networks.extend(proposed.iter().map(|network| (network.name.clone(), network.clone())));
    for (name, network) in &networks {
        if !network.enforces_policies() || world.networks.has_policy(name) {
            continue;
        }
        let mut unfiltered = Vec::from_iter(lacks_bridge_filter.then(|| world.local.name()));
        let mut outdated = Vec::new();
        for peer in world.peers.iter() {
            if peer.health.as_ref().is_some_and(|health| health.lacks_bridge_filter) {
                unfiltered.push(&peer.name);
            }
            if peer.knows < POLICY_ON_DEMAND {
                outdated.push(&peer.name);
            }
        }
        if network.attachment == Attachment::Bridge && !unfiltered.is_empty() {
            return Some(format!(
                "network {name} cannot enforce policies on {}; run `modprobe br_netfilter` there, or set `policy: false`",
                Names::of(unfiltered)
            ));
        }
        if network.policy_on_demand && !outdated.is_empty() {
            return Some(format!(
                "the previous release on {} would not enforce policies in network {name}; finish the upgrade, or set \
                 `policy: true` in the ClusterNetwork",
                Names::of(outdated)
            ));
        }
    }
    None
}
