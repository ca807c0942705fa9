//! Ports of the node that lead to pods: the chains of the ruleset that translate a connection's destination. They are there
//! only while a pod has such ports, as they have the kernel track all connections.

use tartan_model::Family;

use crate::chain::{DEVICES, IPV4, IPV6, PODS, PRIORITY, base, chain, is};
use crate::nftables::{BaseKind, Chain, Field, Holds, Hook, KeyType, Rule, Set, Statement};
use crate::way_out::SOURCE_NAT;

/// The chain that tells that there are such ports.
pub(crate) const HOST_PORTS: &str = "host_ports";

/// Behind kube-proxy's rules, which ask for more than a port (NF_IP_PRI_NAT_DST): a Service with the same port wins
/// (CVE-2019-9946).
pub const HOST_PORT_PRIORITY: i32 = -99;
/// The first byte of loopback addresses, 127.0.0.0/8.
const LOOPBACK: &[u8] = &[127];

/// Maps of the node's ports, those of one address and those of all, and pairs of a pod's address with itself.
pub(crate) fn sets() -> Vec<Set> {
    const TO_IPV4: &[KeyType] = &[KeyType::Ipv4, KeyType::Port];
    const TO_IPV6: &[KeyType] = &[KeyType::Ipv6, KeyType::Port];
    let map = |name, key: &[KeyType], to| Set { name, key: key.to_vec(), holds: Holds::Values(to) };
    let pairs = |name, part: KeyType| Set { name, key: vec![part, part], holds: Holds::Keys };
    vec![
        map("host_ports_ipv4", &[KeyType::Ipv4, KeyType::Protocol, KeyType::Port], TO_IPV4),
        map("host_ports_ipv6", &[KeyType::Ipv6, KeyType::Protocol, KeyType::Port], TO_IPV6),
        map("any_host_ports_ipv4", &[KeyType::Protocol, KeyType::Port], TO_IPV4),
        map("any_host_ports_ipv6", &[KeyType::Protocol, KeyType::Port], TO_IPV6),
        pairs("itself_ipv4", KeyType::Ipv4),
        pairs("itself_ipv6", KeyType::Ipv6),
    ]
}

/// The chains; that which masquerades is among those of the way out.
pub(crate) fn chains() -> Vec<Chain> {
    let to_this_host = || vec![vec![Statement::ToThisHost, Statement::Goto("to_host_port")]];
    let port = || vec![Field::Protocol, Field::DestinationPort];
    let of_address = |address| [vec![address], port()].concat();
    let redirect = |nfproto, family, map, fields| {
        vec![is(Field::Nfproto, nfproto), Statement::Redirect(family, map, fields)]
    };
    let ports = vec![
        redirect(IPV4, Family::Ipv4, "host_ports_ipv4", of_address(Field::Ipv4Destination)),
        redirect(IPV4, Family::Ipv4, "any_host_ports_ipv4", port()),
        redirect(IPV6, Family::Ipv6, "host_ports_ipv6", of_address(Field::Ipv6Destination)),
        redirect(IPV6, Family::Ipv6, "any_host_ports_ipv6", port()),
    ];
    vec![
        chain("to_host_port", ports),
        base(HOST_PORTS, BaseKind::Nat, Hook::Prerouting, HOST_PORT_PRIORITY, to_this_host()),
        base("host_ports_out", BaseKind::Nat, Hook::Output, HOST_PORT_PRIORITY, to_this_host()),
        base("host_ports_back", BaseKind::Nat, Hook::Postrouting, SOURCE_NAT, returning()),
        base("loopback", BaseKind::Filter, Hook::Prerouting, PRIORITY, [PODS, DEVICES].map(intruding).into()),
    ]
}

/// Answers have to come back through the node: a pod would drop those from itself, and has no way to 127.0.0.1.
fn returning() -> Vec<Rule> {
    let itself = |nfproto, set, source, destination| {
        let pair = vec![source, destination];
        vec![is(Field::Nfproto, nfproto), Statement::In(set, pair), Statement::Goto("leave")]
    };
    let from_loopback = |prefix: &'static [u8]| {
        vec![
            is(Field::Nfproto, IPV4),
            is(Field::Ipv4SourceHead, LOOPBACK),
            is(Field::Oifname, prefix),
            Statement::Goto("leave"),
        ]
    };
    vec![
        itself(IPV4, "itself_ipv4", Field::Ipv4Source, Field::Ipv4Destination),
        itself(IPV6, "itself_ipv6", Field::Ipv6Source, Field::Ipv6Destination),
        from_loopback(PODS),
        from_loopback(DEVICES),
    ]
}

/// A link that takes answers for 127.0.0.1 (`route_localnet`) would also take whatever a pod sends there. Answers still bear the
/// node's address here, before it is translated back.
fn intruding(prefix: &'static [u8]) -> Rule {
    vec![
        is(Field::Iifname, prefix),
        is(Field::Nfproto, IPV4),
        is(Field::Ipv4DestinationHead, LOOPBACK),
        Statement::Drop,
    ]
}
