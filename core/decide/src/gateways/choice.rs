//! Decides the scopes of egress gateways. The rows that select a local pod belong to the scope of its interface, so that
//! they precede its first packet.

use tartan_dataplane::egress::{self, NODES, TABLE};
use tartan_model::{Family, NodeId};

use super::objects::Gateway;
use crate::{Choice, Decision, World};

pub(crate) fn decide_shared(world: &World) -> Decision {
    if !world.gateways.is_active() {
        return Decision::default();
    }
    let steering = world.gateways.steering();
    let choice = Some(Choice::Gateways(steering.rows.clone()));
    Decision { choice, conditions: steering.conditions.clone(), ..Decision::default() }
}

/// Every candidate has the rows for the pods, so that a failover changes nothing on the new gateway.
pub(crate) fn decide_clients(world: &World, node: &NodeId) -> Decision {
    let Some(remote) = world.gateways.remote.get(node) else { return Decision::default() };
    let mut rows: Vec<_> = remote.addresses.iter().map(|address| NODES.element(TABLE, (*address,))).collect();
    for (pod, class) in &remote.pods {
        if class.served.egress_addresses().any(|source| Family::of(source) == Family::of(*pod)) {
            rows.extend(egress::translated(*pod, &class.served.0));
        }
    }
    Decision { choice: Some(Choice::Gateways(rows)), ..Decision::default() }
}

/// Returns true if a gateway applies to a pod of this node.
pub(crate) fn has_local_pods(world: &World, gateway: &Gateway) -> bool {
    let mut selected = world.gateways.local.values().flat_map(|class| class.gateways(world.gateways.all()));
    selected.any(|(other, _)| other.name == gateway.name)
}
