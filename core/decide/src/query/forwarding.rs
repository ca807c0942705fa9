//! Host endpoints that connections of pods pass on their way: policies with `applyOnForward` and their like are asked there.

use std::net::IpAddr;

use tartan_dataplane::policy::Direction;
use tartan_model::{Name, NodeId, Verdict};
use tartan_policy::explain::{Explanation, Flow};

use crate::World;
use crate::policy::endpoints::EndpointId;
use crate::policy::host_links;
use crate::policy::hosts::Host;
use crate::query::places::Places;

/// The node of a pod that does not pass a connection on, and why; None if all do. `called` is the same connection as its client
/// opens it, before any translation.
pub(crate) fn stopped_by(
    world: &World,
    places: &impl Places,
    flow: &Flow,
    called: &Flow,
) -> Option<(NodeId, Explanation)> {
    if !places.judges_passing() {
        return None;
    }
    let Flow { client, server, .. } = *flow;
    let is_translated = called.server != server;
    let ends = [
        (Direction::Egress, client, server, server),
        (Direction::Ingress, server, client, if is_translated { called.server } else { client }),
    ];
    ends.into_iter().find_map(|(direction, pod, other, towards)| {
        let (node, _) = places.pod_at(pod)?;
        let at = |address| places.node_with(address).or_else(|| Some(places.pod_at(address)?.0));
        if at(other) == Some(node) {
            return None;
        }
        let is_own = places.node_with(towards) == Some(node);
        let host = EndpointId::Host(host_towards(world, &node, towards, is_own)?);
        let [flow, called] = [flow, called].map(|flow| places.flow_at(direction, flow));
        let called = Some(&called).filter(|called| !places.leaves_open(node, direction, called));
        let told = world.policy.engine().explain_host(&host, direction, &flow, called);
        (told.verdict == Verdict::Deny).then_some((node, told))
    })
}

/// The host endpoint of the link by which a node passes packets on: the one to a pod, or with an own address that was called.
/// Everybody else is taken to be behind the uplink.
fn host_towards(world: &World, id: &NodeId, other: IpAddr, is_own: bool) -> Option<Name> {
    let node = match *id == world.local.id() {
        true => world.local.node(),
        false => world.peers.get(id).cloned(),
    };
    let node = node?;
    let is_known = is_own || world.networks.containing(other).is_some();
    let is_other_family = |address: &IpAddr| address.is_ipv4() != other.is_ipv4();
    let address = if is_known { other } else { node.all_addresses().min_by_key(is_other_family)? };
    let known = world.policy.hosts().all().iter();
    let hosts: Vec<(&Name, &Host)> =
        known.filter(|(_, host)| host.node.as_str() == node.name.as_str()).collect();
    host_links::host_at(&world.policy, world.policy_inputs(), &hosts, Some(&node), address).cloned()
}
