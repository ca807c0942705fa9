//! Follows a connection to a Service through its entry node, which translates the destination and may masquerade the client.

use std::net::{IpAddr, SocketAddr};

use tartan_model::{Direction, NodeId, Verdict};
use tartan_policy::explain::Flow;

use super::trace::{Finding, Trace};
use crate::lookups::{self, Age};
use crate::query::forwarding::Crossing;
use crate::query::topology::Topology;
use crate::{World, addresses};

/// How a connection enters a Service that Tartan implements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceEntry {
    pub(super) client: IpAddr,
    pub(super) frontend: SocketAddr,
    /// The entry node. `None` if that is the node of whichever endpoint gets the connection.
    pub(super) node: Option<NodeId>,
    pub(super) masquerades: bool,
}

impl ServiceEntry {
    /// Returns true if a pod's own node only translates the destination. Policies then see a direct connection.
    pub(super) fn is_direct(&self, world: &World) -> bool {
        !self.masquerades
            && self.node.is_some()
            && world.locate_pod(self.client).map(|(node, _)| node) == self.node
    }

    /// Evaluates all policies before those of the endpoint, and leaves the trace's flow as the endpoint's policies see it.
    pub(super) fn follow(&self, world: &World, trace: &mut Trace) {
        let endpoint = trace.flow.server;
        let client_node = addresses::node_at(world, self.client);
        let endpoint_node = addresses::node_at(world, endpoint);
        let Some(entry_node) = self.node.or(endpoint_node) else { return };
        let to_frontend = Flow { server: self.frontend.ip(), port: self.frontend.port(), ..trace.flow };
        let is_remote = client_node != Some(entry_node);
        let is_pod = client_node.is_some() && !addresses::is_node_address(world, self.client);

        let leaving = if is_remote { to_frontend } else { trace.flow };
        if world.evaluated_directions(&leaving).0.contains(&Direction::Egress) {
            let names = lookups::names(world, &leaving, Age::New);
            let result = world.policy.rulebook().explain_side(&leaving, Direction::Egress, &names);
            trace.findings.push(Finding::Policy(result));
        }
        trace.egress_flow = Some(leaving);
        if is_remote {
            if let Some(node) = client_node.filter(|_| is_pod) {
                cross(
                    world,
                    trace,
                    Crossing { node, direction: Direction::Egress, towards: leaving.server },
                    [leaving; 2],
                );
            }
            let arriving = world.flow_at(Direction::Ingress, &to_frontend);
            trace.flow = Flow { server: endpoint, port: trace.flow.port, ..arriving };
            let crossing =
                Crossing { node: entry_node, direction: Direction::Ingress, towards: arriving.server };
            cross(world, trace, crossing, [trace.flow, arriving]);
        }
        if endpoint_node != Some(entry_node) {
            if is_remote || is_pod {
                let crossing = Crossing { node: entry_node, direction: Direction::Egress, towards: endpoint };
                cross(world, trace, crossing, [trace.flow; 2]);
            }
            if self.masquerades {
                // The node checks its own pod against the endpoint's policies before it hides the pod's address.
                if is_pod && !is_remote && is_denied_by_endpoint(world, &trace.flow) {
                    return;
                }
                trace.flow.client = source_of(world, entry_node, endpoint).unwrap_or(trace.flow.client);
            }
            if let Some((node, _)) = world.locate_pod(endpoint) {
                let crossing = Crossing { node, direction: Direction::Ingress, towards: trace.flow.client };
                cross(world, trace, crossing, [trace.flow; 2]);
            }
        }
        let is_hidden = self.masquerades && (is_remote || endpoint_node != Some(entry_node));
        if let Some(node) = addresses::node_name(world, entry_node).filter(|_| is_hidden) {
            let hint = format!("the pod sees the address of node {node}, not the client's");
            trace.findings.insert(0, Finding::Hint(hint));
        }
    }
}

fn cross(world: &World, trace: &mut Trace, crossing: Crossing, [flow, pre_dnat]: [Flow; 2]) {
    if !trace.is_denied()
        && let Some(result) = crossing.denial(world, world, &flow, &pre_dnat)
    {
        trace.findings.push(Finding::NotForwarded(crossing.node, result));
    }
}

fn is_denied_by_endpoint(world: &World, flow: &Flow) -> bool {
    world.locate_pod(flow.server).is_some()
        && world.policy.rulebook().explain_side(flow, Direction::Ingress, &[]).verdict == Verdict::Deny
}

/// Returns the address with which a node masquerades connections to an endpoint.
fn source_of(world: &World, node: NodeId, endpoint: IpAddr) -> Option<IpAddr> {
    let node = world.peers.with_local(&world.local).find(|other| other.id == node)?;
    addresses::pod_source(world, &node.name, endpoint).or(node.address(tartan_model::Family::of(endpoint)))
}
