//! What stays open at nodes whatever policies say: without it no node would ever hear of a better policy, and nobody could help.

use std::collections::BTreeSet;

use tartan_dataplane::policy::{Direction, FailsafeRule};
use tartan_model::{Cidr, Encryption, Family, Node, NodeName, ObjectName, ProtocolNumber};
use tartan_objects::calico::{FailsafePort, FelixSpec};
use tartan_objects::network::Network;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_policy::explain::Flow;

use crate::PolicyState;
use crate::lower::BGP;
use crate::policy::state::PolicyInputs;

const TCP: u8 = 6;

const UDP: u8 = 17;

const ESP: u8 = 50;

/// The port of resolvers, which are asked by UDP and TCP (RFC 7766).
const DNS: u16 = 53;

/// Calico's failsafe ports unless a FelixConfiguration says otherwise: those that others may call, and those that nodes may call.
const INBOUND: [(u8, u16); 9] = [
    (TCP, 22),
    (UDP, 68),
    (TCP, 179),
    (TCP, 2379),
    (TCP, 2380),
    (TCP, 5473),
    (TCP, 6443),
    (TCP, 6666),
    (TCP, 6667),
];

const OUTBOUND: [(u8, u16); 9] = [
    (UDP, 53),
    (UDP, 67),
    (TCP, 179),
    (TCP, 2379),
    (TCP, 2380),
    (TCP, 5473),
    (TCP, 6443),
    (TCP, 6666),
    (TCP, 6667),
];

/// The connections of a node that stay open: what holds the cluster together, and the failsafe ports. No two share anything.
pub(crate) fn rules_of(policy: &PolicyState, inputs: PolicyInputs<'_>, node: &NodeName) -> Vec<FailsafeRule> {
    let known = match node == inputs.local.name() {
        true => inputs.local.node(),
        false => inputs.peers.all().find(|other| other.name == *node).cloned(),
    };
    rules_at(policy, inputs, node, known.as_ref(), &cluster_ports(inputs))
}

/// The same, of a node that was looked up already. `ports` are [`World::cluster_ports`].
pub(crate) fn rules_at(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
    name: &NodeName,
    node: Option<&Node>,
    ports: &BTreeSet<(u8, Option<u16>)>,
) -> Vec<FailsafeRule> {
    let mut all = Vec::new();
    for direction in Direction::ALL {
        let with_all = ports.iter().copied().flat_map(|(protocol, port)| {
            Family::ALL.map(|family| FailsafeRule {
                direction,
                peers: Cidr::everything(family),
                protocol,
                port,
            })
        });
        all.extend(with_all);
        // Probes of paths go between nodes' addresses among pods.
        all.extend(inputs.networks.iter().flat_map(Network::ranges).map(|range| {
            let protocol = if range.family() == Family::Ipv4 { 1 } else { 58 };
            FailsafeRule { direction, peers: range, protocol, port: None }
        }));
        all.extend(configured_rules(policy, name, direction));
    }
    for server in inputs.local.store_servers() {
        let (address, port) = (server.ip(), Some(server.port()));
        let to_it = |protocol| FailsafeRule {
            direction: Direction::Egress,
            peers: Cidr::host(address),
            protocol,
            port,
        };
        let is_resolver = server.port() == DNS;
        all.push(to_it(TCP));
        all.extend(is_resolver.then(|| to_it(UDP)));
        // A node may have the store itself: then the others come here.
        if !is_resolver && node.is_some_and(|node| node.all_addresses().any(|own| own == address)) {
            let peers = Cidr::everything(Family::of(address));
            all.push(FailsafeRule { direction: Direction::Ingress, peers, protocol: TCP, port });
        }
    }
    let mut distinct: Vec<FailsafeRule> = Vec::new();
    for open in all {
        if !distinct.iter().any(|other| other.covers(&open)) {
            distinct.retain(|other| !open.covers(other));
            distinct.push(open);
        }
    }
    distinct
}

/// The protocols and ports that agents and tunnels use. Whoever receives there looks at who sends.
pub(crate) fn cluster_ports(inputs: PolicyInputs<'_>) -> BTreeSet<(u8, Option<u16>)> {
    let vxlan = inputs.networks.vxlan_ports();
    let is_encrypted = inputs.networks.encryption() != Encryption::Off && !vxlan.is_empty();
    let sleeves = inputs.peers.iter().map(|peer| peer.sleeve).chain([inputs.local.sleeve()]).flatten();
    let tunnels = vxlan.into_iter().chain(sleeves.map(|end| end.port.get()));
    let mut all: BTreeSet<(u8, u16)> = tunnels.map(|port| (UDP, port)).collect();
    all.extend(inputs.local.gossip_port().iter().flat_map(|port| [(TCP, port.get()), (UDP, port.get())]));
    let has_address = inputs.local.uplink_addresses().next().is_some();
    let speaks_bgp = has_address && inputs.networks.with_bgp(inputs.local).next().is_some();
    let bgp = BGP.into_iter().filter(|_| speaks_bgp);
    all.extend(bgp.map(|(protocol, port)| (protocol.number(), port)));
    let all = all.into_iter().map(|(protocol, port)| (protocol, Some(port)));
    all.chain(is_encrypted.then_some((ESP, None))).collect()
}

/// The failsafe ports of a node: those of a FelixConfiguration of its own, of that of all nodes, or Calico's.
fn configured_rules(policy: &PolicyState, node: &NodeName, direction: Direction) -> Vec<FailsafeRule> {
    let names = [format!("node.{node}"), "default".to_owned()];
    let written = names.iter().find_map(|name| written(felix_settings(policy, name)?, direction));
    let usual = || {
        let all = if direction == Direction::Ingress { INBOUND } else { OUTBOUND };
        let all = all.map(|(protocol, port)| (ProtocolNumber(protocol), port));
        all.map(|(protocol, port)| FailsafePort { protocol, port, net: None }).to_vec()
    };
    let open = |FailsafePort { protocol, port, net }: FailsafePort| {
        let everywhere = || Family::ALL.map(Cidr::everything).to_vec();
        let port = protocol.has_ports().then_some(port);
        let peers = net.map_or_else(everywhere, |net| vec![net]);
        peers.into_iter().map(move |peers| FailsafeRule { direction, peers, protocol: protocol.0, port })
    };
    written.cloned().unwrap_or_else(usual).into_iter().flat_map(open).collect()
}

fn felix_settings<'a>(policy: &'a PolicyState, name: &str) -> Option<&'a FelixSpec> {
    let name = ObjectName { namespace: None, name: name.parse().ok()? };
    match policy.object(PolicyObjectKind::FelixConfiguration, &name)?.as_ref() {
        PolicyObject::FelixConfiguration(configuration) => Some(&configuration.spec),
        _ => None,
    }
}

/// Whether a connection is among these, as the node sees it that is its end in this direction.
pub(crate) fn is_among(open: &[FailsafeRule], direction: Direction, flow: &Flow) -> bool {
    let other = match direction {
        Direction::Ingress => flow.client,
        Direction::Egress => flow.server,
    };
    open.iter().any(|open| {
        open.direction == direction
            && open.protocol == flow.protocol
            && open.peers.contains(other)
            && open.port.is_none_or(|port| port == flow.port)
    })
}

fn written(spec: &FelixSpec, direction: Direction) -> Option<&Vec<FailsafePort>> {
    match direction {
        Direction::Ingress => spec.failsafe_inbound_host_ports.as_ref(),
        Direction::Egress => spec.failsafe_outbound_host_ports.as_ref(),
    }
}
