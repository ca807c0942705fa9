//! Decides whether a change of a ClusterNetwork must wait for a user's confirmation, because it would cause an outage.

use tartan_api::verb::ConditionRow;
use tartan_decide::{NetworkChange, NodeFacts, Scope, Update, World};
use tartan_model::{Encryption, HealthState, Names, NodeId};
use tartan_objects::network::{EgressToNode, Network};

use crate::installation::Installation;

/// Returns true if the difference between two versions of a network can cause an outage.
pub(super) fn is_risky(old: &Network, new: &Network) -> bool {
    (old.attachment, old.vxlan, old.encryption, &old.paths, &old.pools, old.fabric, old.is_segment())
        != (new.attachment, new.vxlan, new.encryption, &new.paths, &new.pools, new.fabric, new.is_segment())
        || old.authentication != new.authentication
        || old.services && !new.services
}

/// Returns why the change from `old` to `new` needs confirmation, or `None` if it is safe. Call after the initial sync.
pub(super) fn reason(
    world: &World,
    installation: &Installation,
    old: &Network,
    new: &Network,
) -> Option<String> {
    let mut after = Box::new(world.clone());
    after.apply(Update::Network(new.name.clone(), Some(new.clone()))).ok()?;
    // Use only the state that nodes have published, so that all agents reach the same decision.
    let facts = |node: &NodeId| {
        let peer = world.peers.get(node);
        let has_password = match peer {
            None => Some(installation.has_password()),
            Some(peer) if peer.is_unmigrated() => Some(false),
            Some(peer) => peer.health.as_ref().map(|health| health.has_password),
        };
        let is_reached = world.decide(&Scope::Peer(*node)).conditions.is_empty();
        NodeFacts { is_alive: true, is_reached, has_password, state: HealthState::Unknown }
    };
    let outages = |facts: &dyn Fn(&NodeId) -> NodeFacts| {
        NetworkChange { before: world, after: &after, facts, sleeve_port: installation.sleeve_port() }
            .lasting_outages()
    };
    // If one agent accepts a change, all others follow. So check the passwords of unreachable peers too.
    let is_password = |outage: &ConditionRow| outage.code == "NoPassword";
    let passwords =
        outages(&|node| NodeFacts { is_reached: true, ..facts(node) }).into_iter().filter(is_password);
    let others = outages(&facts).into_iter().filter(|outage| !is_password(outage));
    let outages = passwords.chain(others).map(|outage| outage.message);
    let outages: Vec<String> = outages.chain(migration_outage(world, old, new)).collect();
    (!outages.is_empty())
        .then(|| format!("the change {}{}", outages.join(". It "), missing_protections(old, new)))
}

/// Returns a description of the outage if the VXLAN settings change while some nodes have not migrated.
fn migration_outage(world: &World, old: &Network, new: &Network) -> Option<String> {
    let nodes = Names::of(world.peers.iter().filter(|peer| peer.is_unmigrated()).map(|peer| &peer.name));
    (old.vxlan != new.vxlan && nodes.count() > 0)
        .then(|| format!("would cut traffic to nodes that have not migrated ({nodes}), unless their network has the same spec.vxlan"))
}

/// Returns a message suffix that lists the security features that the new version enables and the old one lacks.
fn missing_protections(old: &Network, new: &Network) -> String {
    let protections = [
        (new.encryption > old.encryption && new.encryption == Encryption::Required, "required encryption"),
        (new.encryption > old.encryption && new.encryption == Encryption::Preferred, "encryption"),
        (new.enforces_policies() && !old.enforces_policies(), "network policy"),
        (
            old.enforces_policies()
                && new.egress_to_node == EgressToNode::Policy
                && old.egress_to_node != new.egress_to_node,
            "egress policy toward a pod's own node",
        ),
        (new.service_mesh && !old.service_mesh, "policy for HTTP requests"),
    ];
    let missing: Vec<&str> =
        protections.into_iter().filter(|(is_new, _)| *is_new).map(|(_, name)| name).collect();
    if missing.is_empty() {
        String::new()
    } else {
        format!(". Not in force until then: {}", missing.join(", "))
    }
}
