//! The chains for routed connections of pods: masquerading, and isolation between networks.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, IfName, NAME_SERVERS};

use crate::antispoof::{NODES, PORT, TUNNEL_PORTS, VNI, VNIS};
use crate::nftables::Field::{Destination, Source};
use crate::nftables::KeyType::{self, Address, Prefix};
use crate::nftables::{
    ACCEPT, ByFamily, Chain, DEVICES, DROP, Data, Field, Hook, PODS, Rule, Set, Statement, TCP, TableId, UDP,
    goto, is, is_address, is_family, is_not, jump,
};
use crate::reason::{Reason, deny};
use crate::reserved::priority::{GUARDS, SOURCE_NAT, TUNNEL_NOTRACK};
use crate::{Row, by_family, name_server};

/// The sources and destinations of connections that are masqueraded.
pub static MASQUERADED: ByFamily =
    by_family!("masquerade", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
/// The sources and destinations that are exempt from masquerading, even if they are in [`MASQUERADED`].
pub static NOT_MASQUERADED: ByFamily =
    by_family!("kept", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
/// Pairs of ranges that are in different networks.
pub static CROSS_NETWORK: ByFamily =
    by_family!("across", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
/// Pairs a pod in an internal network with each range that it may reach. One range contains the pod's own address.
pub static INTERNAL: ByFamily =
    by_family!("internal", |name, F| Set::new(name, &[Address(F), Prefix(F)]).intervals());
/// The ranges of Service addresses that this node announces, each paired with itself.
pub static SERVICE_RANGES: ByFamily =
    by_family!("services", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
/// The addresses of this node's pods. Connections to them are never masqueraded.
pub static LOCAL_PODS: ByFamily = by_family!("local", |name, F| Set::new(name, &[Address(F)]));
/// Maps destinations and an outgoing interface to a source. Every table with the chain [`leave`] has this set.
pub(crate) static FIXED_SOURCES: Set = Set::new("fixed_sources", &[Prefix(Family::Ipv6), KeyType::IfName])
    .intervals()
    .with(Data::Values(&[Address(Family::Ipv6)]));

/// An IPv6 address that masquerading uses instead of the kernel's choice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedSource {
    pub destinations: Cidr,
    pub link: IfName,
    pub source: IpAddr,
}

impl FixedSource {
    pub fn row(&self, table: impl Into<TableId>) -> Row {
        FIXED_SOURCES.element(table, (self.destinations, self.link.clone(), self.source))
    }
}

pub(crate) const MASQUERADE_CHAIN: &str = "way_out";
pub(crate) const TUNNEL_CHAIN: &str = "outer";
pub(crate) const ISOLATION_CHAIN: &str = "apart";

/// The source ports of masqueraded connections. Servers listen on lower ones, and so does VXLAN (8472): its packets are
/// not tracked, so a reply to that port would not be translated back.
const SOURCE_PORTS: (u16, u16) = (32768, 65535);

pub(crate) fn sets() -> impl Iterator<Item = &'static Set> {
    [&MASQUERADED, &NOT_MASQUERADED, &CROSS_NETWORK, &INTERNAL, &SERVICE_RANGES, &LOCAL_PODS]
        .into_iter()
        .flat_map(|sets| &sets.0)
        .chain([&FIXED_SOURCES])
}

/// Returns the chain that masquerades pods' connections to the outside, and in a cross-node layer 2 segment also
/// connections from the outside to pods on other nodes.
pub(crate) fn chain() -> Chain {
    // Most connections are between pods. These rules spare them the slow lookups in interval sets.
    let mut rules = vec![vec![is(Field::Iifname, PODS), is(Field::Oifname, DEVICES), ACCEPT]];
    rules.extend(Family::ALL.map(|f| vec![is_family(f), LOCAL_PODS[f].contains([Destination(f)]), ACCEPT]));
    let kept = Family::ALL
        .map(|f| vec![is_family(f), NOT_MASQUERADED[f].contains([Source(f), Destination(f)]), ACCEPT]);
    // Bridged frames pass this hook too, such as those to 255.255.255.255, and their receivers' policies need the real
    // sender. Looking up the pair (address, address) in the set tests whether it is a pod's.
    let bridged = Family::ALL.map(|f| {
        let (from_pod, to_no_pod) =
            (MASQUERADED[f].contains([Source(f); 2]), MASQUERADED[f].lacks([Destination(f); 2]));
        vec![is(Field::Oifname, DEVICES), is_family(f), from_pod, to_no_pod, ACCEPT]
    });
    let leaving = Family::ALL
        .map(|f| vec![is_family(f), MASQUERADED[f].contains([Source(f), Destination(f)]), goto("leave")]);
    Chain::nat(
        MASQUERADE_CHAIN,
        Hook::Postrouting,
        SOURCE_NAT,
        [&rules[..], &kept, &bridged, &leaving].concat(),
    )
}

/// Returns the chains that exempt tunnel packets between nodes from conntrack, so that no program translates the source
/// address by which the anti-spoofing rules accept them.
pub(crate) fn tunnel_chains() -> [Chain; 3] {
    let between_nodes = Family::ALL.map(|f| {
        vec![
            is_family(f),
            NODES[f].contains([Source(f)]),
            NODES[f].contains([Destination(f)]),
            Statement::Notrack,
        ]
    });
    // Once masqueraded, a pod's packet to an unpublished address of a node would pass for a tunnel packet.
    let forged =
        [PODS, DEVICES].map(|link| vec![is(Field::Iifname, link), VNIS.contains(VNI), deny(Reason::Tunnel)]);
    let to_tunnel = || vec![vec![is(Field::Protocol, UDP), TUNNEL_PORTS.contains(PORT), goto(TUNNEL_CHAIN)]];
    [
        Chain::new(TUNNEL_CHAIN, [between_nodes, forged].concat()),
        Chain::filter("outer_in", Hook::Prerouting, TUNNEL_NOTRACK, to_tunnel()),
        Chain::filter("outer_out", Hook::Output, TUNNEL_NOTRACK, to_tunnel()),
    ]
}

/// Returns the chain that masquerades every connection that reaches it.
pub(crate) fn leave() -> Chain {
    let mut rules = Vec::new();
    for (protocol, ports) in [(Some(TCP), Some(SOURCE_PORTS)), (Some(UDP), Some(SOURCE_PORTS)), (None, None)]
    {
        let matches = Vec::from_iter(protocol.map(|protocol| is(Field::Protocol, protocol)));
        let key = vec![Destination(Family::Ipv6), Field::Oifname];
        let fixed = Statement::MasqueradeAs(Family::Ipv6, FIXED_SOURCES.name.clone(), key, ports);
        rules.push([&[is_family(Family::Ipv6)], &matches[..], &[fixed]].concat());
        rules.push([matches, vec![Statement::Masquerade(ports)]].concat());
    }
    Chain::new("leave", rules)
}

/// Returns the chains that drop forwarded packets between networks (after DNAT), between an internal network and the
/// outside, and to unused Service addresses.
pub(crate) fn isolation() -> [Chain; 2] {
    // The pair (address, address) is in the set only if the address belongs to a pod in an internal network.
    let is_internal = |family: Family, pod| INTERNAL[family].contains([pod; 2]);
    // The name server's address belongs to the node, so every service of the node listens there, too.
    let to_node = NAME_SERVERS.map(|server| {
        let (f, other_port) =
            (Family::of(server), is_not(Field::DestinationPort, name_server::PORT.to_be_bytes().to_vec()));
        [&is_address(Destination, server)[..], &[other_port, is_internal(f, Source(f)), deny(Reason::Across)]]
            .concat()
    });
    let across = Family::ALL.map(|f| {
        vec![is_family(f), CROSS_NETWORK[f].contains([Source(f), Destination(f)]), deny(Reason::Across)]
    });
    let [ipv4, ipv6] = Family::ALL.map(|f| {
        [(Source(f), Destination(f)), (Destination(f), Source(f))].map(|(pod, other)| {
            vec![is_family(f), is_internal(f, pod), INTERNAL[f].lacks([pod, other]), deny(Reason::Across)]
        })
    });
    // No Service has translated the destination. The next router would send the packet back, because this node
    // announces the range.
    let mut forward: Vec<Rule> =
        Family::ALL.map(|f| vec![is_family(f), SERVICE_RANGES[f].contains([Destination(f); 2]), DROP]).into();
    forward.push(vec![jump("across")]);
    [
        Chain::new("across", [to_node, across, ipv4, ipv6].concat()),
        Chain::filter(ISOLATION_CHAIN, Hook::Forward, GUARDS, forward),
    ]
}
