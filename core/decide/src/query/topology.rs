//! Locates addresses in the cluster, to determine which policies apply to a connection between two of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_dataplane::policy::{Direction, FailsafeRule};
use tartan_model::{Cidr, NodeId};
use tartan_objects::network::Network;
use tartan_policy::analysis::EvaluatedEnds;
use tartan_policy::explain::Flow;
use tartan_policy::form::Policy;

use crate::networks::egress;
use crate::policy::failsafe;
use crate::{EgressRules, World, addresses};

/// The lowest source port of a masqueraded connection. It must match the port range of the masquerading rules in
/// `tartan-dataplane`.
const FIRST_MASQUERADE_PORT: u16 = 32_768;

/// Maps addresses to pods and nodes. [`World`] implements it for single lookups, and [`TopologySnapshot`] for many.
pub(crate) trait Topology {
    /// Returns the node of the pod at this address, and whether policies apply to that pod's traffic to its own node.
    fn locate_pod(&self, address: IpAddr) -> Option<(NodeId, bool)>;

    /// Returns the node that has this address as one of its own.
    fn node_with_address(&self, address: IpAddr) -> Option<NodeId>;

    /// Returns the node of the pod at this address, or `None` if the address is a node's own or outside the cluster.
    fn node_of_pod(&self, address: IpAddr) -> Option<NodeId> {
        Some(self.locate_pod(address)?.0)
    }

    /// Returns the node that has an address, itself or in one of its pods.
    fn node_at(&self, address: IpAddr) -> Option<NodeId> {
        self.node_of_pod(address).or_else(|| self.node_with_address(address))
    }

    /// Returns true if one of the node's failsafe rules matches the flow in this direction.
    fn is_failsafe(&self, node: NodeId, direction: Direction, flow: &Flow) -> bool;

    /// Returns true if there are host endpoints, and policies that apply to forwarded traffic.
    fn has_forwarding_policies(&self) -> bool;

    /// Returns the address of `node`, the client's node, if that node masquerades the connection.
    fn masquerade_address(&self, node: NodeId, client: IpAddr, server: IpAddr) -> Option<IpAddr>;

    /// Returns the client address after any masquerading. The server's policies evaluate this address.
    fn visible_client(&self, client: IpAddr, server: IpAddr) -> IpAddr {
        let node = self.locate_pod(client).map(|(node, _)| node);
        let node = node.filter(|node| self.node_with_address(server) != Some(*node));
        node.and_then(|node| self.masquerade_address(node, client, server)).unwrap_or(client)
    }

    /// Returns the flow as the policies of one direction see it: unchanged for egress, and after any masquerading for
    /// ingress.
    fn flow_at(&self, side: Direction, flow: &Flow) -> Flow {
        let client = match side {
            Direction::Egress => flow.client,
            Direction::Ingress => self.visible_client(flow.client, flow.server),
        };
        let is_masqueraded = client != flow.client;
        let first = if is_masqueraded { FIRST_MASQUERADE_PORT } else { 0 };
        Flow { client, client_port: flow.client_port.max(first), ..*flow }
    }

    /// Returns the ends at which policies are evaluated for connections between two addresses. Ignores failsafe rules.
    fn evaluated_ends(&self, client: IpAddr, server: IpAddr) -> EvaluatedEnds {
        if self.exemption(client, server).is_some() {
            EvaluatedEnds::Neither
        } else if self.policy_to_own_node(client, server).is_some() {
            EvaluatedEnds::Client
        } else {
            EvaluatedEnds::Both(self.visible_client(client, server))
        }
    }

    /// Returns the reason if no policy applies to a connection. Some connections can never be denied (Kubernetes,
    /// "Network Policies"), and a pod's traffic to its own node is exempt unless its network says otherwise.
    fn exemption(&self, client: IpAddr, server: IpAddr) -> Option<&'static str> {
        if client == server {
            return Some("a pod always reaches itself");
        }
        if self.node_with_address(client).is_some_and(|node| self.node_with_address(server) == Some(node)) {
            return Some("a node always reaches itself");
        }
        if self.policy_to_own_node(server, client).is_some() {
            return Some("a node always reaches its own pods");
        }
        (self.policy_to_own_node(client, server) == Some(false))
            .then_some("a pod reaches its own node, because its network has `egressToNode: allow`")
    }

    /// Returns whether policies apply to a pod's traffic to its own node, or `None` if `pod` is not a pod on the node
    /// with the address `node`.
    fn policy_to_own_node(&self, pod: IpAddr, node: IpAddr) -> Option<bool> {
        let (pod_node, has_policy_to_node) = self.locate_pod(pod)?;
        (self.node_with_address(node) == Some(pod_node)).then_some(has_policy_to_node)
    }

    /// Returns the directions to evaluate for a connection, in order. If an exemption or a failsafe rule skips one,
    /// also returns the reason.
    fn evaluated_directions(&self, flow: &Flow) -> (Vec<Direction>, Option<&'static str>) {
        let Flow { client, server, .. } = *flow;
        if let Some(exemption) = self.exemption(client, server) {
            return (Vec::new(), Some(exemption));
        }
        // For traffic from a pod to its own node, only the pod's egress policies apply.
        if self.policy_to_own_node(client, server).is_some() {
            return (vec![Direction::Egress], None);
        }
        let is_failsafe = |(direction, end): &(Direction, IpAddr)| {
            let flow = self.flow_at(*direction, flow);
            self.node_with_address(*end).is_some_and(|node| self.is_failsafe(node, *direction, &flow))
        };
        let both = [(Direction::Egress, client), (Direction::Ingress, server)].into_iter();
        let (exempt, evaluated): (Vec<_>, Vec<_>) = both.partition(is_failsafe);
        let exemption = "a node's failsafe ports, and the cluster's own ports, are always open";
        let evaluated = evaluated.into_iter().map(|(direction, _)| direction).collect();
        (evaluated, (!exempt.is_empty()).then_some(exemption))
    }
}

/// A [`Topology`] with precomputed maps, for callers that evaluate many connections.
#[derive(PartialEq, Eq)]
pub(crate) struct TopologySnapshot {
    pods: BTreeMap<IpAddr, (NodeId, bool)>,
    nodes: BTreeMap<IpAddr, NodeId>,
    failsafe_rules: BTreeMap<NodeId, Vec<FailsafeRule>>,
    probe_addresses: BTreeSet<IpAddr>,
    /// The sources of each node's masqueraded connections. See [`tartan_model::Node::sources`].
    underlay: BTreeMap<NodeId, Vec<(Cidr, IpAddr)>>,
    pub(crate) egress: EgressRules,
    has_forwarding_policies: bool,
}

impl TopologySnapshot {
    /// Assumes that a pod has an address.
    pub(crate) fn add_pod(&mut self, address: IpAddr, node: NodeId, has_policy_to_node: bool) {
        self.nodes.remove(&address);
        self.pods.insert(address, (node, has_policy_to_node));
    }
}

impl Topology for TopologySnapshot {
    fn locate_pod(&self, address: IpAddr) -> Option<(NodeId, bool)> {
        self.pods.get(&address).copied()
    }

    fn node_with_address(&self, address: IpAddr) -> Option<NodeId> {
        self.nodes.get(&address).copied()
    }

    fn is_failsafe(&self, node: NodeId, direction: Direction, flow: &Flow) -> bool {
        let Some(rules) = self.failsafe_rules.get(&node) else { return false };
        let is_probe =
            failsafe::icmp_peer(direction, flow).is_some_and(|peer| self.probe_addresses.contains(&peer));
        is_probe || failsafe::allows(rules, direction, flow)
    }

    fn has_forwarding_policies(&self) -> bool {
        self.has_forwarding_policies
    }

    fn masquerade_address(&self, node: NodeId, client: IpAddr, server: IpAddr) -> Option<IpAddr> {
        let (_, own) = self.underlay.get(&node)?.iter().find(|(range, _)| range.contains(server))?;
        self.egress.is_masqueraded(client, server).then_some(*own)
    }
}

impl Topology for World {
    fn node_of_pod(&self, address: IpAddr) -> Option<NodeId> {
        addresses::node_at(self, address).filter(|_| !addresses::is_node_address(self, address))
    }

    fn locate_pod(&self, address: IpAddr) -> Option<(NodeId, bool)> {
        let node = addresses::node_of(self, address)?;
        let network = addresses::network_containing(self, address);
        Some((node, network.is_some_and(Network::has_policy_to_node)))
    }

    fn node_with_address(&self, address: IpAddr) -> Option<NodeId> {
        addresses::node_with_address(self, address)
    }

    fn is_failsafe(&self, node: NodeId, direction: Direction, flow: &Flow) -> bool {
        // Failsafe rules matter only if there are host endpoints.
        let node = (!self.policy.hosts().all().is_empty())
            .then(|| self.peers.with_local(&self.local).find(|other| other.id == node))
            .flatten();
        let Some(node) = node else { return false };
        let inputs = self.policy_inputs();
        let is_probe = failsafe::icmp_peer(direction, flow)
            .is_some_and(|peer| failsafe::probe_addresses(inputs).contains(&peer));
        is_probe || failsafe::allows(&failsafe::node_rules(&self.policy, inputs, &node.name), direction, flow)
    }

    fn has_forwarding_policies(&self) -> bool {
        !self.policy.hosts().all().is_empty()
            && self.policy.rulebook().enforced_policies().any(Policy::applies_to_forwarding)
    }

    fn masquerade_address(&self, node: NodeId, client: IpAddr, server: IpAddr) -> Option<IpAddr> {
        let rules = egress::egress_rules(self).filter(|rules| rules.is_masqueraded(client, server));
        let node =
            self.peers.with_local(&self.local).find(|other| other.id == node).filter(|_| rules.is_some())?;
        node.source_to(server)
    }
}

/// Indexes the addresses of all pods and nodes.
pub(crate) fn snapshot(world: &World) -> TopologySnapshot {
    let own = world.workloads.interfaces();
    let own = own.map(|own| (world.local.id(), &own.network, own.addresses.clone()));
    let others = world
        .workloads
        .remote_endpoints(&world.networks, &world.ipam)
        .map(|remote| (remote.node, remote.network, remote.addresses.to_vec()));
    let pods = own.chain(others).flat_map(|(node, network, addresses)| {
        let has_policy_to_node = world.networks.get(network).is_some_and(Network::has_policy_to_node);
        addresses.into_iter().map(move |address| (address, (node, has_policy_to_node)))
    });
    let mut nodes = addresses::further_addresses(world);
    nodes.extend(world.ipam.node_addresses());
    let (mut failsafe_rules, mut underlay) = (BTreeMap::new(), BTreeMap::new());
    let ports =
        (!world.policy.hosts().all().is_empty()).then(|| failsafe::cluster_ports(world.policy_inputs()));
    for node in world.peers.with_local(&world.local) {
        nodes.extend(node.all_addresses().map(|address| (address, node.id)));
        underlay.insert(node.id, node.sources());
        if let Some(ports) = &ports {
            failsafe_rules.insert(
                node.id,
                failsafe::node_rules_with_ports(
                    &world.policy,
                    world.policy_inputs(),
                    &node.name,
                    Some(&node),
                    ports,
                ),
            );
        }
    }
    let egress = egress::egress_rules(world).unwrap_or_default();
    let has_forwarding_policies = world.has_forwarding_policies();
    TopologySnapshot {
        pods: pods.collect(),
        nodes,
        failsafe_rules,
        probe_addresses: failsafe::probe_addresses(world.policy_inputs()),
        underlay,
        egress,
        has_forwarding_policies,
    }
}
