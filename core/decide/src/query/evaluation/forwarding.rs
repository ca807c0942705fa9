//! Evaluates host endpoint policies for pod connections that a node forwards. These are Calico policies with
//! `applyOnForward`, `preDNAT` or `doNotTrack`.

use std::net::IpAddr;

use tartan_dataplane::policy::Direction;
use tartan_model::{InterfaceAddress, Name, NodeId, Verdict};
use tartan_objects::calico::HostInterface;
use tartan_policy::explain::{Explanation, Flow};

use crate::policy::endpoints::EndpointId;
use crate::policy::host_links;
use crate::policy::hosts::Host;
use crate::query::topology::Topology;
use crate::{World, addresses};

/// Returns the node whose host endpoint denies a pod's connection, with the explanation. Both the client's node and the
/// server's node are checked. `pre_dnat` is the same connection as the client opened it, before any NAT.
pub(crate) fn denying_node(
    world: &World,
    topology: &impl Topology,
    flow: &Flow,
    pre_dnat: &Flow,
) -> Option<(NodeId, Explanation)> {
    if !topology.has_forwarding_policies() {
        return None;
    }
    let Flow { client, server, .. } = *flow;
    let [leaving, arriving] =
        [Direction::Egress, Direction::Ingress].map(|side| topology.flow_at(side, flow));
    if let Some(denial) = denying_pod_link(world, topology, &leaving, &arriving) {
        return Some(denial);
    }
    let is_translated = pre_dnat.server != server;
    let crossings = [
        (Direction::Egress, client, server, server),
        (Direction::Ingress, server, client, if is_translated { pre_dnat.server } else { client }),
    ];
    crossings.into_iter().find_map(|(direction, pod, other, towards)| {
        let node = topology.node_of_pod(pod)?;
        if topology.node_at(other) == Some(node) {
            return None;
        }
        let [flow, pre_dnat] = [flow, pre_dnat].map(|flow| topology.flow_at(direction, flow));
        let explanation = Crossing { node, direction, towards }.denial(world, topology, &flow, &pre_dnat)?;
        Some((node, explanation))
    })
}

/// Returns the node whose host endpoint for all interfaces denies a connection on a pod's link, with the explanation. `leaving`
/// and `arriving` are the connection as the client's node and the server's node see it.
pub(super) fn denying_pod_link(
    world: &World,
    topology: &impl Topology,
    leaving: &Flow,
    arriving: &Flow,
) -> Option<(NodeId, Explanation)> {
    let links = [
        (Direction::Ingress, leaving, leaving.client, leaving.server),
        (Direction::Egress, arriving, arriving.server, arriving.client),
    ];
    links.into_iter().find_map(|(direction, flow, pod, other)| {
        let id = topology.node_of_pod(pod).filter(|id| topology.node_with_address(other) != Some(*id))?;
        let node = addresses::node(world, id)?;
        let (name, _) = world.policy.hosts().all().iter().find(|(_, host)| {
            host.node.as_str() == node.name.as_str() && host.interface == Some(HostInterface::Every)
        })?;
        let explanation =
            world.policy.engine().explain_host(&EndpointId::Host(name.clone()), direction, flow, None);
        (explanation.verdict == Verdict::Deny).then_some((id, explanation))
    })
}

/// The interface at which a forwarded connection enters or leaves a node.
pub(crate) struct Crossing {
    pub(crate) node: NodeId,
    pub(crate) direction: Direction,
    /// An address of the interface, or one behind it.
    pub(crate) towards: IpAddr,
}

impl Crossing {
    /// Returns the explanation if the interface's host endpoint denies a connection.
    pub(crate) fn denial(
        &self,
        world: &World,
        topology: &impl Topology,
        flow: &Flow,
        pre_dnat: &Flow,
    ) -> Option<Explanation> {
        let Crossing { node, direction, towards } = *self;
        let is_own = topology.node_with_address(towards) == Some(node);
        let host = EndpointId::Host(host_towards(world, &node, towards, is_own)?);
        let pre_dnat = Some(pre_dnat).filter(|pre_dnat| !topology.is_failsafe(node, direction, pre_dnat));
        let explanation = world.policy.engine().explain_host(&host, direction, flow, pre_dnat);
        (explanation.verdict == Verdict::Deny).then_some(explanation)
    }
}

/// Returns the host endpoint of the interface through which a node forwards packets to or from `other`. `is_own` is
/// true if `other` is the node's own address. An address to which the node has no known route is assumed to be behind
/// the uplink.
fn host_towards(world: &World, id: &NodeId, other: IpAddr, is_own: bool) -> Option<Name> {
    let node = addresses::node(world, *id)?;
    let is_known = is_own || world.networks.containing(other).is_some();
    let is_other_family = |address: &IpAddr| address.is_ipv4() != other.is_ipv4();
    let on_link =
        node.interfaces.towards(other).and_then(|link| link.addresses.first()).map(InterfaceAddress::address);
    let address = if is_known {
        other
    } else {
        on_link.or_else(|| node.all_addresses().min_by_key(is_other_family))?
    };
    let all_hosts = world.policy.hosts().all().iter();
    let hosts: Vec<(&Name, &Host)> =
        all_hosts.filter(|(_, host)| host.node.as_str() == node.name.as_str()).collect();
    host_links::host_at(&world.policy, world.policy_inputs(), &hosts, Some(&node), address).cloned()
}
