//! Computes failsafe rules, which allow certain connections of a node regardless of policy.
//!
//! Without them, a bad policy could cut a node off from the cluster's store and from SSH. The node would never receive
//! the corrected policy, and no administrator could log in to repair it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_dataplane::policy::{Direction, FailsafeRule};
use tartan_model::{Cidr, Encryption, Family, Node, NodeName, ObjectName, ProtocolNumber};
use tartan_objects::calico::{DEFAULT_INBOUND, DEFAULT_OUTBOUND, FailsafePort, FelixSpec};
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_policy::explain::Flow;

use crate::PolicyState;
use crate::choice::BGP_PORTS;
use crate::policy::inputs::PolicyInputs;

const TCP: u8 = 6;

const UDP: u8 = 17;

const ESP: u8 = 50;

/// DNS resolvers are queried over both UDP and TCP (RFC 7766).
const DNS_PORT: u16 = 53;

/// Returns the rules that this node installs: its [`node_rules`], and ICMP with the [`probe_addresses`]. The rules do not
/// overlap.
pub(crate) fn local_rules(policy: &PolicyState, inputs: PolicyInputs<'_>) -> Vec<FailsafeRule> {
    let mut rules = node_rules(policy, inputs, inputs.local.name());
    let mut for_probes = Vec::new();
    for address in probe_addresses(inputs) {
        for direction in Direction::ALL {
            let rule =
                FailsafeRule { direction, peers: Cidr::host(address), protocol: icmp(address), port: None };
            if !rules.iter().any(|other| other.covers(&rule)) {
                for_probes.push(rule);
            }
        }
    }
    rules.extend(for_probes);
    rules
}

/// Returns the nodes' own addresses in the pod ranges, between which agents send their path probes.
pub(crate) fn probe_addresses(inputs: PolicyInputs<'_>) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    for (_, block, node) in inputs.ipam.blocks() {
        if crate::ipam::reserves_addresses(node, block) {
            addresses.insert(tartan_ipam::own_address(block));
        } else {
            addresses.extend(inputs.ipam.single_addresses(node));
        }
    }
    addresses
}

/// Returns the other end of an ICMP flow, which is allowed if that address is one of the [`probe_addresses`].
pub(crate) fn icmp_peer(direction: Direction, flow: &Flow) -> Option<IpAddr> {
    let peer = peer(direction, flow);
    (flow.protocol == icmp(peer)).then_some(peer)
}

fn icmp(address: IpAddr) -> u8 {
    if address.is_ipv4() { 1 } else { 58 }
}

fn peer(direction: Direction, flow: &Flow) -> IpAddr {
    match direction {
        Direction::Ingress => flow.client,
        Direction::Egress => flow.server,
    }
}

/// Returns a node's failsafe rules for the cluster's own ports and the failsafe ports. The rules do not overlap.
pub(crate) fn node_rules(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
    node: &NodeName,
) -> Vec<FailsafeRule> {
    let found = match node == inputs.local.name() {
        true => inputs.local.node(),
        false => inputs.peers.all().find(|other| other.name == *node).cloned(),
    };
    node_rules_with_ports(policy, inputs, node, found.as_ref(), &cluster_ports(inputs))
}

/// Returns the failsafe rules of a node that the caller has already looked up. `ports` is the result of
/// [`cluster_ports`].
pub(crate) fn node_rules_with_ports(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
    name: &NodeName,
    node: Option<&Node>,
    ports: &BTreeSet<(u8, Option<u16>)>,
) -> Vec<FailsafeRule> {
    let mut all = Vec::new();
    for direction in Direction::ALL {
        let from_anywhere = ports.iter().copied().flat_map(|(protocol, port)| {
            Family::ALL.map(|family| FailsafeRule {
                direction,
                peers: Cidr::everything(family),
                protocol,
                port,
            })
        });
        all.extend(from_anywhere);
        all.extend(configured_rules(policy, name, direction));
    }
    for server in inputs.local.store_servers() {
        let (address, port) = (server.ip(), Some(server.port()));
        let to_server = |protocol| FailsafeRule {
            direction: Direction::Egress,
            peers: Cidr::host(address),
            protocol,
            port,
        };
        let is_resolver = server.port() == DNS_PORT;
        all.push(to_server(TCP));
        all.extend(is_resolver.then(|| to_server(UDP)));
        // If the cluster's store runs on this node, the other nodes must be able to connect to it.
        if !is_resolver && node.is_some_and(|node| node.all_addresses().any(|own| own == address)) {
            let peers = Cidr::everything(Family::of(address));
            all.push(FailsafeRule { direction: Direction::Ingress, peers, protocol: TCP, port });
        }
    }
    let mut distinct: Vec<FailsafeRule> = Vec::new();
    for rule in all {
        if !distinct.iter().any(|other| other.covers(&rule)) {
            distinct.retain(|other| !rule.covers(other));
            distinct.push(rule);
        }
    }
    distinct
}

/// Returns the protocols and ports that agents and tunnels use. They are open to all addresses, because the receiver
/// checks the sender itself.
pub(crate) fn cluster_ports(inputs: PolicyInputs<'_>) -> BTreeSet<(u8, Option<u16>)> {
    let vxlan = inputs.networks.vxlan_ports();
    let is_encrypted = inputs.networks.encryption() != Encryption::Off && !vxlan.is_empty();
    let sleeves = inputs.peers.iter().map(|peer| peer.sleeve).chain([inputs.local.sleeve()]).flatten();
    let wireguards =
        inputs.peers.iter().map(|peer| peer.wireguard).chain([inputs.local.wireguard()]).flatten();
    let ports = sleeves.map(|end| end.port).chain(wireguards.map(|end| end.port));
    let tunnels = vxlan.into_iter().chain(ports.map(|port| port.get()));
    let mut all: BTreeSet<(u8, u16)> = tunnels.map(|port| (UDP, port)).collect();
    all.extend(inputs.local.gossip_port().iter().flat_map(|port| [(TCP, port.get()), (UDP, port.get())]));
    let has_address = inputs.local.uplink_addresses().next().is_some();
    let speaks_bgp = has_address && inputs.speaks_bgp();
    let bgp = BGP_PORTS.into_iter().filter(|_| speaks_bgp);
    all.extend(bgp.map(|(protocol, port)| (protocol.number(), port)));
    let all = all.into_iter().map(|(protocol, port)| (protocol, Some(port)));
    all.chain(is_encrypted.then_some((ESP, None))).collect()
}

/// Returns the rules for a node's failsafe ports. The ports come from the node's own FelixConfiguration, or else from
/// the one named `default`, or else from Calico's defaults.
fn configured_rules(policy: &PolicyState, node: &NodeName, direction: Direction) -> Vec<FailsafeRule> {
    let names = [format!("node.{node}"), "default".to_owned()];
    let configured = names.iter().find_map(|name| configured_ports(felix_settings(policy, name)?, direction));
    let defaults = || {
        let all = if direction == Direction::Ingress { DEFAULT_INBOUND } else { DEFAULT_OUTBOUND };
        let all = all.map(|(protocol, port)| (ProtocolNumber(protocol), port));
        all.map(|(protocol, port)| FailsafePort { protocol, port, net: None }).to_vec()
    };
    let to_rules = |FailsafePort { protocol, port, net }: FailsafePort| {
        let everywhere = || Family::ALL.map(Cidr::everything).to_vec();
        let port = protocol.has_ports().then_some(port);
        let peers = net.map_or_else(everywhere, |net| vec![net]);
        peers.into_iter().map(move |peers| FailsafeRule { direction, peers, protocol: protocol.0, port })
    };
    configured.cloned().unwrap_or_else(defaults).into_iter().flat_map(to_rules).collect()
}

pub(crate) fn felix_settings<'a>(policy: &'a PolicyState, name: &str) -> Option<&'a FelixSpec> {
    let name = ObjectName { namespace: None, name: name.parse().ok()? };
    match policy.object(PolicyObjectKind::FelixConfiguration, &name)?.as_ref() {
        PolicyObject::FelixConfiguration(configuration) => Some(&configuration.spec),
        _ => None,
    }
}

fn configured_ports(spec: &FelixSpec, direction: Direction) -> Option<&Vec<FailsafePort>> {
    match direction {
        Direction::Ingress => spec.failsafe_inbound_host_ports.as_ref(),
        Direction::Egress => spec.failsafe_outbound_host_ports.as_ref(),
    }
}

/// Returns true if a failsafe rule matches the flow. `direction` is ingress for the server's node, and egress for the
/// client's node.
pub(crate) fn allows(rules: &[FailsafeRule], direction: Direction, flow: &Flow) -> bool {
    let peer = peer(direction, flow);
    rules.iter().any(|rule| {
        rule.direction == direction
            && rule.protocol == flow.protocol
            && rule.peers.contains(peer)
            && rule.port.is_none_or(|port| port == flow.port)
    })
}
