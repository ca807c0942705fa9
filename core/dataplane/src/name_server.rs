//! The nftables table that leads DNS queries to the agent's name server. It exists only while that server runs.
//!
//! The server does not bind port 53, because no other program could then listen on that port of all addresses. The table rewrites
//! the port after all filters have seen a query, and restores it before any of them sees the reply. Firewalls, policies and
//! connection tracking therefore see port 53 only.

use std::net::IpAddr;

use crate::chain::{DEVICES, IPV4, IPV6, PODS, TCP, UDP, base, chain, is};
use crate::nftables::{BaseKind, Field, Holds, Hook, KeyType, Rule, Set, Statement, Table, TableFamily};

/// The name of the table.
pub const TABLE: &str = "tartan-names";
/// The port of DNS.
pub const PORT: u16 = 53;

/// The sets that count UDP queries by interface, before and after the input chains of the host's firewall.
pub const COUNTERS: [&str; 2] = ["arrived", "passed"];

/// Before and after the priorities that firewalls use (0 to 10). Tartan's policies come later.
const AROUND_FIREWALLS: [i32; 2] = [-5, 105];
/// A priority before the DNAT of Docker (`NF_IP_PRI_NAT_DST`, -100) and of Tartan's host ports. The first DNAT rule that matches wins.
const BEFORE_PUBLISHED_PORTS: i32 = -110;
/// After the usual priorities of filters and NAT.
const AFTER_FILTERS: i32 = 1000;
/// Before connection tracking and the chains of priority `raw`.
const BEFORE_FILTERS: i32 = -450;

/// The end of a name in the zone `tartan.`, as DNS encodes it (RFC 1035, section 3.1).
const ZONE: &[u8] = b"\x06tartan\x00";
/// The length of the DNS header, after which the queried name begins.
const HEADER: u8 = 12;
/// The longest encoded name before the zone that is recognized: a label of 63 bytes and the label `all`.
const MAX_PREFIX: u8 = 68;

/// An address of the name server, and the ports that its sockets have there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    /// The address.
    pub address: IpAddr,
    /// The port of the UDP socket.
    pub udp: u16,
    /// The port of the TCP socket.
    pub tcp: u16,
}

/// Returns the table for a server with at most one listener for each address family.
pub fn table(listeners: &[Listener]) -> Table {
    let to_server: Vec<Rule> = listeners
        .iter()
        .map(|listener| {
            vec![is(Field::Nfproto, nfproto(listener.address)), Statement::RedirectTo(listener.address)]
        })
        .collect();
    // A query for the zone is answered whichever server it was sent to, as no other server knows the zone. This serves the host's
    // programs, containers with their own `--dns`, and podman's name server, which forwards to the host's resolvers.
    let is_in_zone =
        |prefix: u8| vec![is(Field::UdpPayload(HEADER + prefix), ZONE), Statement::Goto("to_server")];
    let for_zone = |sender: Option<&'static [u8]>| {
        let query =
            [is(Field::Protocol, UDP), is_port(Field::DestinationPort, PORT), Statement::Goto("zone")];
        sender.map(|link| is(Field::Iifname, link)).into_iter().chain(query).collect::<Rule>()
    };
    // DNAT to the same address changes nothing, but keeps the rules of a published port 53 from taking the query.
    let claim = each_socket(listeners, |address, protocol, _| {
        [matching(End::Destination, address, protocol, PORT), vec![Statement::Goto("to_server")]].concat()
    });
    // A query to the real port would bypass the firewall's rules for port 53.
    let mut queries = each_socket(listeners, |address, protocol, port| {
        [matching(End::Destination, address, protocol, port), vec![Statement::Drop]].concat()
    });
    queries.extend(each_socket(listeners, |address, protocol, port| {
        let rewrite = Statement::SetPort(Field::DestinationPort, port);
        [matching(End::Destination, address, protocol, PORT), vec![rewrite]].concat()
    }));
    let replies = each_socket(listeners, |address, protocol, port| {
        [matching(End::Source, address, protocol, port), vec![Statement::SetPort(Field::SourcePort, PORT)]]
            .concat()
    });
    let from_pods = [claim.clone(), vec![for_zone(Some(PODS)), for_zone(Some(DEVICES))]].concat();
    let from_host = [claim, vec![for_zone(None)]].concat();
    let mut chains = vec![
        chain("to_server", to_server),
        chain("zone", (2..=MAX_PREFIX).map(is_in_zone).collect()),
        base("from_pods", BaseKind::Nat, Hook::Prerouting, BEFORE_PUBLISHED_PORTS, from_pods),
        base("from_host", BaseKind::Nat, Hook::Output, BEFORE_PUBLISHED_PORTS, from_host),
        base("queries", BaseKind::Filter, Hook::Input, AFTER_FILTERS, queries),
        base("replies", BaseKind::Filter, Hook::Output, BEFORE_FILTERS, replies),
    ];
    for (set, priority) in COUNTERS.into_iter().zip(AROUND_FIREWALLS) {
        let count = |it: &Listener| {
            [matching(End::Destination, it.address, UDP, PORT), vec![Statement::Count(set, Field::Iifname)]]
                .concat()
        };
        chains.push(base(
            set,
            BaseKind::Filter,
            Hook::Input,
            priority,
            listeners.iter().map(count).collect(),
        ));
    }
    let sets = COUNTERS.map(|name| Set { name, key: vec![KeyType::IfName], holds: Holds::Counters }).into();
    Table { family: TableFamily::Inet, name: TABLE.into(), sets, chains }
}

/// Returns the statements that match a packet to the server's address, but not to its port.
pub(crate) fn to_other_port(address: IpAddr) -> Rule {
    vec![
        is(Field::Nfproto, nfproto(address)),
        is_address(End::Destination, address),
        Statement::Not(Field::DestinationPort, PORT.to_be_bytes().to_vec().into()),
    ]
}

#[derive(Clone, Copy)]
enum End {
    Source,
    Destination,
}

/// Returns one rule for each socket, from its address, protocol and port.
fn each_socket(listeners: &[Listener], rule: impl Fn(IpAddr, &'static [u8], u16) -> Rule) -> Vec<Rule> {
    let both = |it: &Listener| [rule(it.address, UDP, it.udp), rule(it.address, TCP, it.tcp)];
    listeners.iter().flat_map(both).collect()
}

fn matching(end: End, address: IpAddr, protocol: &'static [u8], port: u16) -> Rule {
    let port_field = match end {
        End::Source => Field::SourcePort,
        End::Destination => Field::DestinationPort,
    };
    vec![
        is(Field::Nfproto, nfproto(address)),
        is_address(end, address),
        is(Field::Protocol, protocol),
        is_port(port_field, port),
    ]
}

fn is_address(end: End, address: IpAddr) -> Statement {
    let (ipv4, ipv6) = match end {
        End::Source => (Field::Ipv4Source, Field::Ipv6Source),
        End::Destination => (Field::Ipv4Destination, Field::Ipv6Destination),
    };
    match address {
        IpAddr::V4(address) => Statement::Is(ipv4, address.octets().to_vec().into()),
        IpAddr::V6(address) => Statement::Is(ipv6, address.octets().to_vec().into()),
    }
}

fn is_port(field: Field, port: u16) -> Statement {
    Statement::Is(field, port.to_be_bytes().to_vec().into())
}

fn nfproto(address: IpAddr) -> &'static [u8] {
    if address.is_ipv4() { IPV4 } else { IPV6 }
}
