//! Evaluates a connection that one node has seen, which may be only one leg of a connection to a Service.

use tartan_api::flows::Entrance;
use tartan_policy::explain::Flow;

use super::{Attempt, Outcome, ServiceEntry, Unserved, deliver};
use crate::query::topology::Topology;
use crate::{World, addresses};

/// Evaluates the connection's whole path. `entrance` tells where its destination was translated. Also returns true if one of
/// Tartan's Services would send the connection to an endpoint.
pub(crate) fn evaluate(
    world: &World,
    topology: &impl Topology,
    attempt: Attempt<'_>,
    entrance: Option<&Entrance>,
) -> (Outcome, bool) {
    let Some(Entrance { node, frontend, is_passed_on }) = entrance else {
        // The client's node sees a connection to another node's port without its endpoint. The endpoint's node logs that leg.
        let outcome = deliver(world, topology, &attempt.flow, None).ok().and_then(|delivery| {
            let outcomes =
                delivery.endpoints.iter().map(|it| delivery.evaluate(world, topology, attempt, *it));
            outcomes.min_by_key(Outcome::is_denied)
        });
        return outcome.map_or_else(|| (attempt.evaluate(world, topology), false), |outcome| (outcome, true));
    };
    let client = attempt.flow.client;
    let node = addresses::node_named(world, node).map(|node| node.id);
    let to_frontend = Flow { server: frontend.ip(), port: frontend.port(), ..attempt.flow };
    let delivery = match deliver(world, topology, &to_frontend, node) {
        // A LoadBalancer address moves to a node with an endpoint.
        Err(Unserved::NoLocalEndpoint(_)) => deliver(world, topology, &to_frontend, None),
        other => other,
    };
    let is_own_node = topology
        .node_at(client)
        .is_some_and(|own| topology.node_with_address(frontend.ip()).is_none_or(|it| it == own));
    let entry = match &delivery {
        Ok(delivery) if delivery.entry.masquerades => Some(delivery.entry),
        _ if is_own_node => None,
        // kube-proxy masquerades whatever it sends to another node.
        Err(Unserved::NoFrontend) if *is_passed_on => {
            Some(ServiceEntry { client, frontend: *frontend, node, masquerades: true })
        }
        // The server was on the entry node, but the pod that represents it may not be.
        _ => Some(ServiceEntry { client, frontend: *frontend, node: None, masquerades: false }),
    };
    (Attempt { entry, ..attempt }.evaluate(world, topology), delivery.is_ok())
}
