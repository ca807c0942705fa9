//! The way out of a network, and between networks: the chains of the ruleset that connections of pods pass once they are
//! routed. Each is there only where some network wants it, as packets pay for it.

use tartan_model::NAME_SERVERS;

use crate::chain::{DEVICES, IPV4, IPV6, PODS, PRIORITY, TCP, UDP, base, chain, is};
use crate::name_server;
use crate::nftables::{BaseKind, Chain, Field, Holds, Hook, KeyType, Rule, Set, Statement};
use crate::reason::{Reason, deny};

/// The chain that tells that connections take the node's address.
pub(crate) const MASQUERADE: &str = "way_out";
/// The chain that tells that networks are kept apart.
pub(crate) const APART: &str = "apart";

/// Where addresses of sources are translated (NF_IP_PRI_NAT_SRC), beside kube-proxy's: the first to translate a
/// connection has it, and both give it the same address.
pub(crate) const SOURCE_NAT: i32 = 100;
/// Before connections are tracked (NF_IP_PRI_RAW).
const RAW: i32 = -300;
/// The ports that connections leave by. Below are those that somebody listens at, the tunnel's (8472) among them: as its
/// packets are not tracked, an answer to it would not find its way back.
const PORTS: (u16, u16) = (32768, 65535);

/// Sets of pairs of ranges, source and destination, and of pods in a segment that are here.
pub(crate) fn sets() -> [Set; 12] {
    let pairs = |name, part: KeyType| Set { name, key: vec![part, part], holds: Holds::Ranges };
    let single = |name, part: KeyType| Set { name, key: vec![part], holds: Holds::Keys };
    [
        pairs("masquerade_ipv4", KeyType::Ipv4),
        pairs("masquerade_ipv6", KeyType::Ipv6),
        pairs("kept_ipv4", KeyType::Ipv4),
        pairs("kept_ipv6", KeyType::Ipv6),
        pairs("across_ipv4", KeyType::Ipv4),
        pairs("across_ipv6", KeyType::Ipv6),
        pairs("internal_ipv4", KeyType::Ipv4),
        pairs("internal_ipv6", KeyType::Ipv6),
        pairs("services_ipv4", KeyType::Ipv4),
        pairs("services_ipv6", KeyType::Ipv6),
        single("local_ipv4", KeyType::Ipv4),
        single("local_ipv6", KeyType::Ipv6),
    ]
}

/// What pods send to somebody outside takes the node's address, and in a segment what comes from outside for pods on other nodes.
/// The tunnel's own packets are neither tracked nor translated, whoever else would: they are judged by themselves, and their source
/// is what they are judged by.
pub(crate) fn masquerade() -> Vec<Chain> {
    let leaves = |[set, kept, local]: [&'static str; 3], family, pair: fn() -> Vec<Field>, destination| {
        vec![
            is(Field::Nfproto, family),
            Statement::In(set, pair()),
            Statement::NotIn(kept, pair()),
            Statement::NotIn(local, vec![destination]),
            Statement::Goto("leave"),
        ]
    };
    // Bridged frames come here, too, such as those to 255.255.255.255, and their receivers' policies need the real sender. They
    // leave by a device of Tartan's, from a pod and to no pod. Only a pod's address is in the set when it is paired with itself.
    let is_bridged = |set, family, source, destination| {
        let (from_pod, to_no_pod) =
            (Statement::In(set, vec![source; 2]), Statement::NotIn(set, vec![destination; 2]));
        vec![is(Field::Oifname, DEVICES), is(Field::Nfproto, family), from_pod, to_no_pod, Statement::Accept]
    };
    let out = vec![
        is_bridged("masquerade_ipv4", IPV4, Field::Ipv4Source, Field::Ipv4Destination),
        is_bridged("masquerade_ipv6", IPV6, Field::Ipv6Source, Field::Ipv6Destination),
        leaves(["masquerade_ipv4", "kept_ipv4", "local_ipv4"], IPV4, ipv4, Field::Ipv4Destination),
        leaves(["masquerade_ipv6", "kept_ipv6", "local_ipv6"], IPV6, ipv6, Field::Ipv6Destination),
    ];
    let outer = vec![
        is(Field::Protocol, UDP),
        Statement::In("tunnels", vec![Field::Protocol, Field::DestinationPort]),
        Statement::Goto("outer"),
    ];
    vec![
        base(MASQUERADE, BaseKind::Nat, Hook::Postrouting, SOURCE_NAT, out),
        chain(
            "outer",
            [vec![between_nodes(IPV4), between_nodes(IPV6)], [PODS, DEVICES].map(posing).into()].concat(),
        ),
        base("outer_in", BaseKind::Filter, Hook::Prerouting, RAW, vec![outer.clone()]),
        base("outer_out", BaseKind::Filter, Hook::Output, RAW, vec![outer]),
    ]
}

/// The chain by which connections take the node's address.
pub(crate) fn leave() -> Chain {
    let rules = vec![
        vec![is(Field::Protocol, TCP), Statement::Masquerade(Some(PORTS))],
        vec![is(Field::Protocol, UDP), Statement::Masquerade(Some(PORTS))],
        vec![Statement::Masquerade(None)],
    ];
    chain("leave", rules)
}

/// A pod's packet that a node would take for a tunnel's once it has this node's address: it may go to an address of a node
/// that is not published.
fn posing(prefix: &'static [u8]) -> Rule {
    vec![
        is(Field::Iifname, prefix),
        Statement::In("vnis", vec![Field::DestinationPort, Field::Vni]),
        deny(Reason::Tunnel),
    ]
}

fn between_nodes(family: &'static [u8]) -> Rule {
    let (nodes, source, destination) = if family == IPV4 {
        ("nodes_ipv4", Field::Ipv4Source, Field::Ipv4Destination)
    } else {
        ("nodes_ipv6", Field::Ipv6Source, Field::Ipv6Destination)
    };
    vec![
        is(Field::Nfproto, family),
        Statement::In(nodes, vec![source]),
        Statement::In(nodes, vec![destination]),
        Statement::Notrack,
    ]
}

/// Nothing is forwarded from one network to another, whatever its addresses were translated to, and nothing between an internal
/// pod and the outside. Nor is anything forwarded to an unused Service address.
pub(crate) fn apart() -> [Chain; 2] {
    let across = |set, family, pair: fn() -> Vec<Field>| {
        vec![is(Field::Nfproto, family), Statement::In(set, pair()), deny(Reason::Across)]
    };
    // Only an internal pod's address is in the set when it is paired with itself.
    let leaves = |set, family, pod, other| {
        let (is_internal, is_outside) =
            (Statement::In(set, vec![pod; 2]), Statement::NotIn(set, vec![pod, other]));
        vec![is(Field::Nfproto, family), is_internal, is_outside, deny(Reason::Across)]
    };
    // The name server's address belongs to the node, so every service of the node listens there, too.
    let [to_node_ipv4, to_node_ipv6] = NAME_SERVERS.map(|server| {
        let (set, pod) = if server.is_ipv4() {
            ("internal_ipv4", Field::Ipv4Source)
        } else {
            ("internal_ipv6", Field::Ipv6Source)
        };
        [name_server::to_other_port(server), vec![Statement::In(set, vec![pod; 2]), deny(Reason::Across)]]
            .concat()
    });
    let rules = vec![
        to_node_ipv4,
        to_node_ipv6,
        across("across_ipv4", IPV4, ipv4),
        across("across_ipv6", IPV6, ipv6),
        leaves("internal_ipv4", IPV4, Field::Ipv4Source, Field::Ipv4Destination),
        leaves("internal_ipv4", IPV4, Field::Ipv4Destination, Field::Ipv4Source),
        leaves("internal_ipv6", IPV6, Field::Ipv6Source, Field::Ipv6Destination),
        leaves("internal_ipv6", IPV6, Field::Ipv6Destination, Field::Ipv6Source),
    ];
    // No Service has translated the destination. The next router would send the packet back, because this node announces the range.
    let unused_service = |set, family, destination| {
        vec![is(Field::Nfproto, family), Statement::In(set, vec![destination; 2]), Statement::Drop]
    };
    let forward = vec![
        unused_service("services_ipv4", IPV4, Field::Ipv4Destination),
        unused_service("services_ipv6", IPV6, Field::Ipv6Destination),
        vec![Statement::Jump("across")],
    ];
    [chain("across", rules), base(APART, BaseKind::Filter, Hook::Forward, PRIORITY, forward)]
}

/// Nor does a pod reach an address that this node has in another network.
pub(crate) fn apart_on_node() -> [Rule; 2] {
    [PODS, DEVICES].map(|prefix| vec![is(Field::Iifname, prefix), Statement::Jump("across")])
}

fn ipv4() -> Vec<Field> {
    vec![Field::Ipv4Source, Field::Ipv4Destination]
}

fn ipv6() -> Vec<Field> {
    vec![Field::Ipv6Source, Field::Ipv6Destination]
}
