//! The anti-spoofing guards: rules that stop pods from using addresses that are not theirs, and nodes from accepting
//! tunnel packets of other hosts. A pod's interface without elements in these sets can send nothing.

use tartan_model::Family::{self, Ipv4, Ipv6};

use crate::nftables::KeyType::{Address, IfName, Mac, Port, Prefix, Protocol, Vni};
use crate::nftables::{
    ACCEPT, BROADCAST, ByFamily, Chain, DEVICES, DROP, Field, Hook, ICMPV6, MULTICAST, PODS, Rule, Set,
    Statement, TCP, Table, TableFamily, UDP, goto, is, is_family, is_not, is_port, jump,
};
use crate::reason::{Reason, deny, reasons};
use crate::reserved::mark::SEEN;
use crate::reserved::priority::{AFTER_BRIDGE_NETFILTER, FRAMES_SEEN, GUARDS};
use crate::{Parts, by_family, masquerade, strays};

/// The MAC address that frames on a pod's link may come from.
pub static MACS: Set = Set::new("macs", &[IfName, Mac]).listed_as(&[Field::Iifname, Field::EtherSource]);
/// The source addresses that a pod may use on its link, with its MAC address.
pub static SOURCES: ByFamily =
    by_family!("sources", |name, F| Set::new(name, &[IfName, Mac, Address(F)]).listed_as(source_fields(F)));
/// Further source ranges of bridged pods.
pub static EXTRA_SOURCES: ByFamily = by_family!("extra", |name, F| Set::new(name, &[IfName, Mac, Prefix(F)])
    .intervals()
    .listed_as(source_fields(F)));
/// The addresses of all nodes.
pub static NODES: ByFamily = by_family!("nodes", |name, F| Set::new(name, &[Address(F)]));
/// The ports of tunnels, which pods may not reach on any node.
pub static TUNNEL_PORTS: Set = Set::new("tunnels", &[Protocol, Port]);
/// The ports on which agents communicate, which pods may not reach on any node.
pub static CONTROL_PORTS: Set = Set::new("control", &[Protocol, Port]);
/// Tartan's VXLAN networks, whose packets only nodes may send.
pub static VNIS: Set = Set::new("vnis", &[Port, Vni]).listed_as(&VNI);
/// The bridge ports in hairpin mode, each paired with itself.
pub static HAIRPIN_PORTS: Set = Set::new("ports", &[IfName, IfName]);

pub(crate) const SEEN_CHAIN: &str = "seen_by_ip";
pub(crate) const PORT: [Field; 2] = [Field::Protocol, Field::DestinationPort];
pub(crate) const VNI: [Field; 2] = [Field::DestinationPort, Field::Vni];
const ICMP: &[u8] = &[1];
const ARP_FRAME: &[u8] = &[0x08, 0x06];

/// nft 1.0.6 has no name for the target of Neighbor Discovery, so IPv6 sources are listed as numbers. No test of the protocol may
/// precede their lookup in a rule, because `nft` would then name the field.
const fn source_fields(family: Family) -> &'static [Field] {
    match family {
        Ipv4 => &[Field::Iifname, Field::EtherSource, Field::Source(Ipv4)],
        Ipv6 => &[Field::Iifname, Field::EtherSource, Field::NdTarget],
    }
}

/// Matches IP packets of one family. Without this test, `nft` lists an address in the header as a number.
fn is_ip(table: TableFamily, family: Family) -> Statement {
    if table == TableFamily::Bridge { is_frame_of(family) } else { is_family(family) }
}

/// Matches frames that carry IP of one family.
pub(crate) fn is_frame_of(family: Family) -> Statement {
    is(Field::EtherType, if family == Ipv4 { &[0x08, 0x00] } else { &[0x86, 0xdd] })
}

/// Returns the table that checks the frames of bridged pods before the bridge forwards them.
pub(crate) fn bridge(parts: Parts) -> Table {
    let mut chains = ip_checks(TableFamily::Bridge);
    chains.push(Chain::new("resolution", [vec![wrong_mac()], arp_checks(TableFamily::Bridge)].concat()));
    let rules = vec![
        not_a_pod(),
        vec![is_frame_of(Ipv4), goto("ipv4")],
        vec![is_frame_of(Ipv6), goto("ipv6")],
        vec![is(Field::EtherType, ARP_FRAME), goto("resolution")],
        wrong_mac(),
        vec![deny(Reason::Other)],
    ];
    chains.push(Chain::filter("pods", Hook::Prerouting, GUARDS, rules));
    // A unicast frame may return through the port that it came from, so that a pod can reach itself through a
    // translated address. A broadcast or multicast frame must not return to its sender.
    chains
        .push(Chain::new("echo", vec![vec![HAIRPIN_PORTS.contains([Field::Iifname, Field::Oifname]), DROP]]));
    let to_many = [BROADCAST, MULTICAST].map(|kind| vec![is(Field::PacketType, kind), goto("echo")]);
    chains.push(Chain::filter("echoes", Hook::Forward, GUARDS, to_many.into()));
    if parts.bridge_policy {
        chains.push(strays::chain());
        chains.extend(drop_unseen());
    }
    let sets = pod_sets().chain([&HAIRPIN_PORTS]).chain(&EXTRA_SOURCES.0).chain(&strays::RECEIVERS.0);
    Table { id: TableFamily::Bridge.into(), sets: sets.collect(), chains }
}

/// Returns the table that checks the packets of routed pods, and tunnel packets to this node. A routed pod's frames
/// with other protocols than IP and ARP have no receiver.
pub(crate) fn inet(parts: Parts, uses_bpf: bool) -> Table {
    let mut chains = Vec::new();
    if !uses_bpf {
        chains.extend(ip_checks(TableFamily::Inet));
        let rules = vec![not_a_pod(), vec![is_family(Ipv4), goto("ipv4")], vec![goto("ipv6")]];
        chains.push(Chain::filter("pods", Hook::Prerouting, GUARDS, rules));
    }
    // No pod has a node's address. Most packets here belong to tunnels, and need no further rule.
    let mut rules: Vec<Rule> =
        Family::ALL.map(|f| vec![is_family(f), NODES[f].contains([Field::Source(f)]), ACCEPT]).into();
    if parts.isolation {
        chains.extend(masquerade::isolation());
        // A pod may not reach this node's address in another network.
        rules.extend([PODS, DEVICES].map(|link| vec![is(Field::Iifname, link), jump("across")]));
    }
    if !uses_bpf {
        // Packets from pods and tunnels are checked for every address of this node, not only for the published ones.
        rules.extend([PODS, DEVICES].map(|link| vec![is(Field::Iifname, link), goto("to_node")]));
        rules.extend([
            vec![is(Field::Protocol, UDP), VNIS.contains(VNI), deny(Reason::Tunnel)],
            // Other programs may have tunnels of their own on the same port.
            vec![is(Field::Protocol, UDP), VNIS.lacks(VNI), ACCEPT],
            // Neither rule matches a first fragment that is too short to have a VNI. IPv6 reassembles it only later.
            vec![TUNNEL_PORTS.contains(PORT), deny(Reason::Tunnel)],
        ]);
    }
    if !uses_bpf || parts.isolation {
        chains.push(Chain::filter("node", Hook::Input, GUARDS, rules));
    }
    Table { id: TableFamily::Inet.into(), sets: pod_sets().chain([&VNIS]).collect(), chains }
}

/// Returns the table that checks the ARP packets of routed pods.
pub(crate) fn arp() -> Table {
    let pods = Chain::filter(
        "pods",
        Hook::Input,
        GUARDS,
        [vec![not_a_pod()], arp_checks(TableFamily::Arp)].concat(),
    );
    Table { id: TableFamily::Arp.into(), sets: vec![&SOURCES[Ipv4]], chains: vec![pods] }
}

/// Adds the sets and chains that count and drop the packets that a `tartan` table denies.
pub(crate) fn with_counters(mut table: Table) -> Table {
    let reasons = reasons(table.id.family).iter();
    table.sets.extend(reasons.clone().map(|reason| reason.set()));
    table.chains.splice(..0, reasons.map(|reason| reason.drop_chain(reason.chain(), Field::Iifname)));
    table
}

/// Returns the chain that marks bridged frames when they pass the IP hooks, where their input interface is the bridge.
pub(crate) fn mark_seen() -> Chain {
    Chain::filter(
        SEEN_CHAIN,
        Hook::Forward,
        FRAMES_SEEN,
        vec![vec![is(Field::Iifname, DEVICES), Statement::Mark(SEEN)]],
    )
}

/// Returns the chains that drop IP frames without the mark of [`mark_seen`]. Such frames would bypass policies, because
/// `br_netfilter` is missing or `nf_call_iptables` is off. In a layer 2 segment that spans nodes, frames also arrive
/// through tunnels.
fn drop_unseen() -> [Chain; 2] {
    let from = |link| {
        Family::ALL.map(|family| vec![is(Field::Iifname, link), is_frame_of(family), goto("unjudged")])
    };
    let rules =
        vec![strays::untag(), vec![Statement::Marked(SEEN), Statement::Unmark(SEEN), ACCEPT], vec![DROP]];
    [
        Chain::new("unjudged", rules),
        Chain::filter("frames", Hook::Forward, AFTER_BRIDGE_NETFILTER, [PODS, DEVICES].map(from).concat()),
    ]
}

fn pod_sets() -> impl Iterator<Item = &'static Set> {
    [&MACS].into_iter().chain(&SOURCES.0).chain(&NODES.0).chain([&TUNNEL_PORTS, &CONTROL_PORTS])
}

fn not_a_pod() -> Rule {
    vec![is_not(Field::Iifname, PODS), ACCEPT]
}

fn wrong_mac() -> Rule {
    vec![MACS.lacks([Field::Iifname, Field::EtherSource]), deny(Reason::Mac)]
}

fn arp_checks(table: TableFamily) -> Vec<Rule> {
    let sender = |address| [Field::Iifname, Field::ArpSenderMac, address];
    let is_probe = || is(Field::ArpSenderIpv4, &[0; 4]);
    // Docker 28 announces the address 0.0.0.0 whenever a container starts. That is no forgery, so it is not counted.
    let mut rules = vec![vec![is_probe(), is(Field::ArpTargetIpv4, &[0; 4]), DROP]];
    // A probe for the pod's own address claims nothing yet (RFC 5227, section 2.1.1).
    rules.extend(
        source_sets(table, Ipv4)
            .map(|set| vec![is_probe(), set.contains(sender(Field::ArpTargetIpv4)), ACCEPT]),
    );
    rules.extend([if_forged(table, Ipv4, sender(Field::ArpSenderIpv4), deny(Reason::Arp)), vec![ACCEPT]]);
    if table == TableFamily::Bridge {
        // This lets `nft` name the fields.
        rules.iter_mut().for_each(|rule| rule.insert(0, is(Field::EtherType, ARP_FRAME)));
    }
    rules
}

/// Returns the sets with the source addresses that pods may use. Only bridged pods can have extra addresses.
fn source_sets(table: TableFamily, family: Family) -> impl Iterator<Item = &'static Set> {
    [&SOURCES[family]].into_iter().chain((table == TableFamily::Bridge).then_some(&EXTRA_SOURCES[family]))
}

/// Returns a rule that runs `then` if a link, a MAC address and an IP address do not belong to one pod.
fn if_forged(table: TableFamily, family: Family, fields: [Field; 3], then: Statement) -> Rule {
    source_sets(table, family).map(|set| set.lacks(fields)).chain([then]).collect()
}

/// Returns the key with which a frame's sender is looked up for an address that it uses.
fn sender(address: Field) -> [Field; 3] {
    [Field::Iifname, Field::EtherSource, address]
}

/// Returns the chains that check IPv4 and IPv6 packets.
fn ip_checks(table: TableFamily) -> Vec<Chain> {
    let to_node = vec![
        vec![TUNNEL_PORTS.contains(PORT), deny(Reason::Tunnel)],
        vec![CONTROL_PORTS.contains(PORT), deny(Reason::Control)],
        vec![ACCEPT],
    ];
    // Apart from the source address, TCP packets are only checked for a node as their destination.
    let onward = |f| {
        vec![vec![is_ip(table, f), NODES[f].contains([Field::Destination(f)]), goto("to_node")], vec![ACCEPT]]
    };
    let discovery = vec![
        vec![is(Field::IcmpType, &[134]), deny(Reason::Ra)],
        [
            vec![is(Field::IcmpType, &[136])],
            if_forged(table, Ipv6, sender(Field::NdTarget), deny(Reason::Nd)),
        ]
        .concat(),
        vec![is(Field::IcmpType, &[137]), deny(Reason::Redirect)],
    ];
    let unspecified = vec![is(Field::Source(Ipv6), &[0; 16]), goto("nobody")];
    let ipv4_redirect = vec![is(Field::Protocol, ICMP), is(Field::IcmpType, &[5]), deny(Reason::Redirect)];
    vec![
        Chain::new("to_node", to_node),
        Chain::new("onward_ipv4", onward(Ipv4)),
        Chain::new("onward_ipv6", onward(Ipv6)),
        Chain::new("discovery", discovery),
        Chain::new("nobody", from_unspecified_address(table)),
        Chain::new("stranger_ipv4", vec![wrong_mac(), vec![deny(Reason::Ipv4)]]),
        Chain::new("stranger_ipv6", vec![wrong_mac(), unspecified, vec![deny(Reason::Ipv6)]]),
        ip_chain(table, Ipv4, ipv4_redirect, (67, 68)),
        ip_chain(table, Ipv6, vec![is(Field::Protocol, ICMPV6), jump("discovery")], (547, 546)),
    ]
}

/// Returns the first chain for a family, given its check of ICMP and the ports of its DHCP servers and clients.
fn ip_chain(table: TableFamily, family: Family, icmp: Rule, (server, client): (u16, u16)) -> Chain {
    let name = family.lowercase();
    let mut forged =
        if_forged(table, family, sender(Field::Source(family)), goto(format!("stranger_{name}")));
    if family == Ipv4 {
        forged.insert(0, is_ip(table, family));
    }
    let rules = vec![
        forged,
        vec![is(Field::Protocol, TCP), goto(format!("onward_{name}"))],
        icmp,
        // A server may reply to the client's port from any port (RFC 2131, section 4.1; RFC 8415, section 7.2).
        vec![is(Field::Protocol, UDP), is_port(Field::SourcePort, server), deny(Reason::Dhcp)],
        vec![is(Field::Protocol, UDP), is_port(Field::DestinationPort, client), deny(Reason::Dhcp)],
        vec![goto(format!("onward_{name}"))],
    ];
    Chain::new(name, rules)
}

/// Returns the rules for packets from `::`. Before an interface has a usable address, it reports its multicast groups
/// (RFC 3810, section 5.2.13), solicits routers, and runs duplicate address detection (RFC 4862, section 5.4.2).
fn from_unspecified_address(table: TableFamily) -> Vec<Rule> {
    let accept = |kind: u8, check: Option<Statement>| {
        check
            .into_iter()
            .chain([is(Field::Protocol, ICMPV6), is(Field::IcmpType, vec![kind]), ACCEPT])
            .collect()
    };
    let own = source_sets(table, Ipv6).map(|set| accept(135, Some(set.contains(sender(Field::NdTarget)))));
    [143, 131, 132, 133]
        .map(|kind| accept(kind, None))
        .into_iter()
        .chain(own)
        .chain([vec![deny(Reason::Ipv6)]])
        .collect()
}
