//! The nftables table that redirects DNS queries to the agent's name server. It exists only while that server runs.
//!
//! The server does not bind port 53, because that would stop other programs from binding it on the wildcard address.
//! The table rewrites the port after all filters have seen a query, and restores it before any of them sees the reply.
//! Firewalls, policies and connection tracking therefore see port 53 only.

use std::net::IpAddr;

use tartan_model::Family;

use crate::nftables::Field::{Destination, DestinationPort, Source, SourcePort};
use crate::nftables::{
    Chain, DEVICES, DROP, Field, Hook, PODS, Rule, Set, Statement, TCP, Table, TableId, UDP, goto, is,
    is_address, is_family, is_port,
};
use crate::reserved::priority;

pub const TABLE: &str = "tartan-names";
pub const PORT: u16 = 53;

/// The sets that count UDP queries by interface, before and after the input chains of the host's firewall.
pub static COUNTERS: [Set; 2] = [Set::counters("arrived"), Set::counters("passed")];

/// The end of a name in the zone `tartan.`, as DNS encodes it (RFC 1035, section 3.1).
const ZONE: &[u8] = b"\x06tartan\x00";
/// The length of the DNS header, after which the queried name begins.
const HEADER: u8 = 12;
/// The maximum encoded length of the labels before `tartan.` in a query: a 63-byte label plus the label `all`.
const MAX_PREFIX: u8 = 68;

/// An address on which the name server listens, with the ports of its UDP and TCP sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    pub address: IpAddr,
    pub udp: u16,
    pub tcp: u16,
}

/// Returns the table for a server with at most one listener for each address family.
pub fn table(listeners: &[Listener]) -> Table {
    let to_server =
        listeners.iter().map(|it| vec![is_family(Family::of(it.address)), Statement::RedirectTo(it.address)]);
    // Queries for the zone `tartan.` are intercepted regardless of their destination, as no other server knows the
    // zone. This serves host programs, containers with their own `--dns`, and podman's name server, which forwards to
    // the host's resolvers.
    let is_in_zone = |prefix: u8| vec![is(Field::UdpPayload(HEADER + prefix), ZONE), goto("to_server")];
    let for_zone = |sender: Option<&'static [u8]>| -> Rule {
        let query = [is(Field::Protocol, UDP), is_port(DestinationPort, PORT), goto("zone")];
        sender.map(|link| is(Field::Iifname, link)).into_iter().chain(query).collect()
    };
    let sockets = || listeners.iter().flat_map(|it| [(it.address, UDP, it.udp), (it.address, TCP, it.tcp)]);
    let to = |address, protocol, port, then| -> Rule {
        let rest = [is(Field::Protocol, protocol), is_port(DestinationPort, port), then];
        is_address(Destination, address).into_iter().chain(rest).collect()
    };
    // DNAT to the same address does not change the packet, but stops a host port rule for port 53 from redirecting it.
    let claim = || sockets().map(|(address, protocol, _)| to(address, protocol, PORT, goto("to_server")));
    // Drop queries sent directly to the socket's real port, as they would bypass the firewall's rules for port 53.
    let mut queries: Vec<Rule> =
        sockets().map(|(address, protocol, port)| to(address, protocol, port, DROP)).collect();
    queries.extend(sockets().map(|(address, protocol, port)| {
        to(address, protocol, PORT, Statement::SetPort(DestinationPort, port))
    }));
    let replies = sockets().map(|(address, protocol, port)| {
        let rest =
            [is(Field::Protocol, protocol), is_port(SourcePort, port), Statement::SetPort(SourcePort, PORT)];
        is_address(Source, address).into_iter().chain(rest).collect()
    });
    let from_pods = claim().chain([for_zone(Some(PODS)), for_zone(Some(DEVICES))]).collect();
    let mut chains = vec![
        Chain::new("to_server", to_server.collect()),
        Chain::new("zone", (2..=MAX_PREFIX).map(is_in_zone).collect()),
        Chain::nat("from_pods", Hook::Prerouting, priority::NAME_SERVER_DNAT, from_pods),
        Chain::nat(
            "from_host",
            Hook::Output,
            priority::NAME_SERVER_DNAT,
            claim().chain([for_zone(None)]).collect(),
        ),
        Chain::filter("queries", Hook::Input, priority::NAME_SERVER_QUERIES, queries),
        Chain::filter("replies", Hook::Output, priority::NAME_SERVER_REPLIES, replies.collect()),
    ];
    for (set, priority) in COUNTERS.iter().zip([priority::BEFORE_FIREWALLS, priority::AFTER_FIREWALLS]) {
        let count =
            |it: &Listener| to(it.address, UDP, PORT, Statement::Count(set.name.clone(), Field::Iifname));
        chains.push(Chain::filter(
            set.name.clone(),
            Hook::Input,
            priority,
            listeners.iter().map(count).collect(),
        ));
    }
    Table { id: TableId::inet(TABLE), sets: COUNTERS.iter().collect(), chains }
}
