//! Host endpoints that connections of pods pass on their way: policies with `applyOnForward` and their like are asked there.

use std::net::IpAddr;

use tartan_dataplane::policy::Direction;
use tartan_model::{Name, NodeId, Verdict};
use tartan_policy::explain::{Explanation, Flow};

use super::Host;
use crate::World;
use crate::holder::Holder;
use crate::places::Places;

impl World {
    /// The node of a pod that does not pass a connection on, and why; None if all do. `called` is the same connection as its client
    /// opens it, before any translation.
    pub(crate) fn stopped_by(
        &self,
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
            let host = Holder::Host(self.host_towards(&node, towards, is_own)?);
            let [flow, called] = [flow, called].map(|flow| places.flow_at(direction, flow));
            let called = Some(&called).filter(|called| !places.leaves_open(node, direction, called));
            let told = self.engine().explain_host(&host, direction, &flow, called);
            (told.verdict == Verdict::Deny).then_some((node, told))
        })
    }

    /// The host endpoint of the link by which a node passes packets on: the one to a pod, or with an own address that was called.
    /// Everybody else is taken to be behind the uplink.
    fn host_towards(&self, id: &NodeId, other: IpAddr, is_own: bool) -> Option<Name> {
        let node = match *id == self.this {
            true => self.own_node(),
            false => self.nodes.get(id).cloned(),
        };
        let node = node?;
        let is_known = is_own || self.network_with(other).is_some();
        let is_other_family = |address: &IpAddr| address.is_ipv4() != other.is_ipv4();
        let address = if is_known { other } else { node.all_addresses().min_by_key(is_other_family)? };
        let known = self.policy_state.hosts.known.iter();
        let hosts: Vec<(&Name, &Host)> =
            known.filter(|(_, host)| host.node.as_str() == node.name.as_str()).collect();
        self.judge_at(&hosts, Some(&node), address).cloned()
    }
}
