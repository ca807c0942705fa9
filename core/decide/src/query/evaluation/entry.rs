//! Follows a connection to a Service through its entry node, which translates the destination and may masquerade the client.

use std::net::{IpAddr, SocketAddr};

use tartan_model::{Direction, Family, NodeId, Verdict};
use tartan_policy::explain::Flow;

use super::forwarding::{Crossing, denying_pod_link};
use super::{Attempt, Outcome};
use crate::query::topology::Topology;
use crate::{World, addresses};

/// How a connection enters a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceEntry {
    pub(crate) client: IpAddr,
    pub(crate) frontend: SocketAddr,
    /// The entry node. `None` if that is the node of whichever endpoint gets the connection.
    pub(crate) node: Option<NodeId>,
    pub(crate) masquerades: bool,
}

impl ServiceEntry {
    /// Returns true if a pod's own node only translates the destination. Policies then see a direct connection.
    pub(crate) fn is_direct(&self, topology: &impl Topology) -> bool {
        !self.masquerades && self.node.is_some() && topology.node_of_pod(self.client) == self.node
    }

    /// Evaluates the client's egress policies and the forwarding nodes' policies.
    pub(super) fn follow(&self, world: &World, topology: &impl Topology, attempt: &Attempt<'_>) -> Outcome {
        let mut flow = attempt.flow;
        let mut outcome = Outcome::allowed(flow);
        let endpoint = flow.server;
        let endpoint_node = topology.node_at(endpoint);
        let Some(entry_node) = self.node.or(endpoint_node) else { return outcome };
        let to_frontend = Flow { server: self.frontend.ip(), port: self.frontend.port(), ..flow };
        let is_remote = topology.node_at(self.client) != Some(entry_node);
        let pod_node = topology.node_of_pod(self.client);

        let (leaving, names) = if is_remote { (to_frontend, attempt.names) } else { (flow, &[][..]) };
        if topology.evaluated_directions(&leaving).0.contains(&Direction::Egress) {
            outcome.policies = world.policy.rulebook().explain_side(&leaving, Direction::Egress, names);
        }
        outcome.leaving = leaving;
        let mut cross = |node, direction, towards, [flow, pre_dnat]: [Flow; 2]| {
            if topology.has_forwarding_policies()
                && !outcome.is_denied()
                && let Some(result) =
                    (Crossing { node, direction, towards }).denial(world, topology, &flow, &pre_dnat)
            {
                outcome.deny_forwarding(node, result);
            }
        };
        if is_remote {
            if let Some(node) = pod_node {
                cross(node, Direction::Egress, leaving.server, [leaving; 2]);
            }
            let arriving = topology.flow_at(Direction::Ingress, &to_frontend);
            flow = Flow { server: endpoint, port: flow.port, ..arriving };
            cross(entry_node, Direction::Ingress, arriving.server, [flow, arriving]);
        }
        if endpoint_node != Some(entry_node) {
            if is_remote || pod_node.is_some() {
                cross(entry_node, Direction::Egress, endpoint, [flow; 2]);
            }
            if self.masquerades {
                // The node checks its own pod against the endpoint's policies before it hides the pod's address.
                if pod_node == Some(entry_node) && is_denied_by_endpoint(world, topology, &flow) {
                    return outcome;
                }
                flow.client = source_of(world, entry_node, endpoint).unwrap_or(flow.client);
            }
            if let Some(node) = topology.node_of_pod(endpoint) {
                cross(node, Direction::Ingress, flow.client, [flow; 2]);
            }
        }
        if topology.has_forwarding_policies()
            && !outcome.is_denied()
            && let Some((node, result)) = denying_pod_link(world, topology, &leaving, &flow)
        {
            outcome.deny_forwarding(node, result);
        }
        if self.masquerades && (is_remote || endpoint_node != Some(entry_node)) {
            outcome.masquerader = Some(entry_node);
        }
        Outcome { arriving: flow, ..outcome }
    }
}

fn is_denied_by_endpoint(world: &World, topology: &impl Topology, flow: &Flow) -> bool {
    topology.node_of_pod(flow.server).is_some()
        && world.policy.rulebook().explain_side(flow, Direction::Ingress, &[]).verdict == Verdict::Deny
}

/// Returns the address with which a node masquerades connections to an endpoint.
fn source_of(world: &World, node: NodeId, endpoint: IpAddr) -> Option<IpAddr> {
    let node = addresses::node(world, node)?;
    addresses::pod_source(world, &node, endpoint).or(node.address(Family::of(endpoint)))
}
