//! Where addresses are, and so whose policies are asked about a connection between two.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_dataplane::policy::{Direction, FailsafeRule, Stage};
use tartan_model::{Family, NodeId};
use tartan_objects::network::Network;
use tartan_policy::analysis::EvaluatedEnds;
use tartan_policy::explain::Flow;
use tartan_policy::form::Policy;

use crate::networks::egress;
use crate::policy::failsafe;
use crate::policy::failsafe::is_among;
use crate::{EgressRules, World, addresses};

/// Connections that take their node's address leave by this port or a later one (`way_out` in `tartan_dataplane`).
const FIRST_MASQUERADED: u16 = 32_768;

/// Knows where addresses are.
pub(crate) trait Places {
    /// The node of a pod's address, and whether policies hold towards that node.
    fn pod_at(&self, address: IpAddr) -> Option<(NodeId, bool)>;

    /// The node that has an address itself.
    fn node_with(&self, address: IpAddr) -> Option<NodeId>;

    /// Whether no policy about a node is asked about a connection in a direction.
    fn leaves_open(&self, node: NodeId, direction: Direction, flow: &Flow) -> bool;

    /// Whether policies judge anything that nodes pass on.
    fn judges_passing(&self) -> bool;

    /// The address of the client's node, if a connection takes it on its way out.
    fn masqueraded(&self, node: NodeId, client: IpAddr, server: IpAddr) -> Option<IpAddr>;

    /// The address that the server's node sees of a client, and by which its policies judge.
    fn seen(&self, client: IpAddr, server: IpAddr) -> IpAddr {
        let node = self.pod_at(client).map(|(node, _)| node);
        let node = node.filter(|node| self.node_with(server) != Some(*node));
        node.and_then(|node| self.masqueraded(node, client, server)).unwrap_or(client)
    }

    /// A connection as the end sees it whose policies are asked.
    fn flow_at(&self, side: Direction, flow: &Flow) -> Flow {
        let client = match side {
            Direction::Egress => flow.client,
            Direction::Ingress => self.seen(flow.client, flow.server),
        };
        let is_masqueraded = client != flow.client;
        let first = if is_masqueraded { FIRST_MASQUERADED } else { 0 };
        Flow { client, client_port: flow.client_port.max(first), ..*flow }
    }

    /// Whose policies are asked about connections between two addresses, but for ports that are always open.
    fn asked_ends(&self, client: IpAddr, server: IpAddr) -> EvaluatedEnds {
        if self.exemption(client, server).is_some() {
            EvaluatedEnds::Neither
        } else if self.is_on(client, server).is_some() {
            EvaluatedEnds::Client
        } else {
            EvaluatedEnds::Both(self.seen(client, server))
        }
    }

    /// What no policy can forbid (Kubernetes, "Network Policies"), or no policy of the pod's network does.
    fn exemption(&self, client: IpAddr, server: IpAddr) -> Option<&'static str> {
        if client == server {
            return Some("a pod always reaches itself");
        }
        if self.node_with(client).is_some_and(|node| self.node_with(server) == Some(node)) {
            return Some("a node always reaches itself");
        }
        if self.is_on(server, client).is_some() {
            return Some("a node always reaches its own pods");
        }
        (self.is_on(client, server) == Some(false))
            .then_some("a pod reaches its own node, as its network has not `egressToNode: policy`")
    }

    /// Whether policies hold from a pod towards a node; None if the pod is not on this node.
    fn is_on(&self, pod: IpAddr, node: IpAddr) -> Option<bool> {
        let (holder, is_judged) = self.pod_at(pod)?;
        (self.node_with(node) == Some(holder)).then_some(is_judged)
    }

    /// Whose policies are asked about a connection, in order, and why not those of both ends.
    fn judged_sides(&self, flow: &Flow) -> (Vec<Direction>, Option<&'static str>) {
        let Flow { client, server, .. } = *flow;
        if let Some(exemption) = self.exemption(client, server) {
            return (Vec::new(), Some(exemption));
        }
        // What a pod sends to its own node is the pod's.
        if self.is_on(client, server).is_some() {
            return (vec![Direction::Egress], None);
        }
        let is_open = |(direction, end): &(Direction, IpAddr)| {
            let flow = self.flow_at(*direction, flow);
            self.node_with(*end).is_some_and(|node| self.leaves_open(node, *direction, &flow))
        };
        let both = [(Direction::Egress, client), (Direction::Ingress, server)].into_iter();
        let (open, judged): (Vec<_>, Vec<_>) = both.partition(is_open);
        let exemption = "a node's failsafe ports, and those of the cluster itself, stay open";
        let judged = judged.into_iter().map(|(direction, _)| direction).collect();
        (judged, (!open.is_empty()).then_some(exemption))
    }
}

/// The same for many questions.
#[derive(PartialEq, Eq)]
pub(crate) struct PlaceMap {
    pods: BTreeMap<IpAddr, (NodeId, bool)>,
    nodes: BTreeMap<IpAddr, NodeId>,
    open: BTreeMap<NodeId, Vec<FailsafeRule>>,
    /// What nodes send with on the underlay.
    outer: BTreeMap<(NodeId, Family), IpAddr>,
    egress: EgressRules,
    judges_passing: bool,
}

impl Places for PlaceMap {
    fn pod_at(&self, address: IpAddr) -> Option<(NodeId, bool)> {
        self.pods.get(&address).copied()
    }

    fn node_with(&self, address: IpAddr) -> Option<NodeId> {
        self.nodes.get(&address).copied()
    }

    fn leaves_open(&self, node: NodeId, direction: Direction, flow: &Flow) -> bool {
        self.open.get(&node).is_some_and(|open| is_among(open, direction, flow))
    }

    fn judges_passing(&self) -> bool {
        self.judges_passing
    }

    fn masqueraded(&self, node: NodeId, client: IpAddr, server: IpAddr) -> Option<IpAddr> {
        let own = self.outer.get(&(node, Family::of(client))).copied();
        own.filter(|_| self.egress.is_masqueraded(client, server))
    }
}

impl Places for World {
    fn pod_at(&self, address: IpAddr) -> Option<(NodeId, bool)> {
        let node = addresses::node_of(self, address)?;
        let network = addresses::network_over(self, address);
        Some((node, network.is_some_and(Network::has_policy_to_node)))
    }

    fn node_with(&self, address: IpAddr) -> Option<NodeId> {
        addresses::node_at(self, address)
    }

    fn leaves_open(&self, node: NodeId, direction: Direction, flow: &Flow) -> bool {
        // Without host endpoints there is nobody to ask.
        let node = (!self.policy.hosts().all().is_empty())
            .then(|| self.peers.with_local(&self.local).find(|other| other.id == node))
            .flatten();
        node.is_some_and(|node| {
            is_among(&failsafe::rules_of(&self.policy, self.policy_inputs(), &node.name), direction, flow)
        })
    }

    fn judges_passing(&self) -> bool {
        let is_asked = |policy: &Policy| policy.stages.iter().any(|stage| *stage != Stage::Local);
        !self.policy.hosts().all().is_empty() && self.policy.book().enforced_policies().any(is_asked)
    }

    fn masqueraded(&self, node: NodeId, client: IpAddr, server: IpAddr) -> Option<IpAddr> {
        let rules = egress::egress_rules(self).filter(|rules| rules.is_masqueraded(client, server));
        let node =
            self.peers.with_local(&self.local).find(|other| other.id == node).filter(|_| rules.is_some())?;
        node.address(Family::of(client))
    }
}

/// Looks up where everybody is.
pub(crate) fn place_map(world: &World) -> PlaceMap {
    let own = world.workloads.interfaces();
    let own = own.map(|own| (world.local.id(), &own.network, own.addresses.clone()));
    let others = world
        .workloads
        .remote_endpoints(&world.networks, &world.ipam)
        .map(|remote| (remote.node, remote.network, remote.addresses));
    let pods = own.chain(others).flat_map(|(node, network, addresses)| {
        let is_judged = world.networks.get(network).is_some_and(Network::has_policy_to_node);
        addresses.into_iter().map(move |address| (address, (node, is_judged)))
    });
    let mut nodes = addresses::addresses_by_link(world);
    for (_, block, owner) in world.ipam.blocks() {
        let inner = [tartan_ipam::own_address(block), tartan_ipam::gateway(block)];
        nodes.extend(inner.map(|address| (address, *owner)));
    }
    let (mut open, mut outer) = (BTreeMap::new(), BTreeMap::new());
    let ports =
        (!world.policy.hosts().all().is_empty()).then(|| failsafe::cluster_ports(world.policy_inputs()));
    for node in world.peers.with_local(&world.local) {
        nodes.extend(node.all_addresses().map(|address| (address, node.id)));
        let own = |family| Some(((node.id, family), node.address(family)?));
        outer.extend(Family::ALL.into_iter().filter_map(own));
        if let Some(ports) = &ports {
            open.insert(
                node.id,
                failsafe::rules_at(&world.policy, world.policy_inputs(), &node.name, Some(&node), ports),
            );
        }
    }
    let egress = egress::egress_rules(world).unwrap_or_default();
    let judges_passing = world.judges_passing();
    PlaceMap { pods: pods.collect(), nodes, open, outer, egress, judges_passing }
}
