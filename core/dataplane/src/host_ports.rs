//! Host ports: the chains that DNAT connections from a port of the node to a pod.

use std::net::{IpAddr, SocketAddr};

use serde::Serialize;
use tartan_model::{Family, Protocol};

use crate::nftables::Field::{Destination, Source};
use crate::nftables::KeyType::{self, Address, Port};
use crate::nftables::{
    ACCEPT, ByFamily, Chain, DEVICES, DROP, Data, Element, Field, Hook, PODS, Set, Statement, TableFamily,
    Value, goto, is, is_family,
};
use crate::reserved::priority::{self, GUARDS, SOURCE_NAT};
use crate::{Row, by_family};

/// Maps a port on one address of the node to a pod's address and port.
static ON_ADDRESS: ByFamily = by_family!("host_ports", |name, F| {
    Set::new(name, &[Address(F), KeyType::Protocol, Port]).with(Data::Values(&[Address(F), Port]))
});
/// Maps a port on all addresses of the node to a pod's address and port.
static ON_ANY_ADDRESS: ByFamily = by_family!("any_host_ports", |name, F| {
    Set::new(name, &[KeyType::Protocol, Port]).with(Data::Values(&[Address(F), Port]))
});
/// The addresses of pods that may reach themselves through a host port, each paired with itself.
pub static HAIRPIN: ByFamily = by_family!("itself", |name, F| Set::new(name, &[Address(F); 2]));

pub(crate) const CHAIN: &str = "host_ports";
/// The first byte of loopback addresses, 127.0.0.0/8.
const LOOPBACK: &[u8] = &[127];

/// A port of the node that is forwarded to a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Forwarding {
    pub protocol: Protocol,
    /// The node's address, or `None` for all addresses in the family of `to`.
    pub address: Option<IpAddr>,
    pub port: u16,
    pub to: SocketAddr,
}

impl Forwarding {
    pub fn row(self) -> Row {
        let Forwarding { protocol, address, port, to } = self;
        match address {
            Some(address) => {
                ON_ADDRESS.element(TableFamily::Inet, (address, protocol, port, to.ip(), to.port()))
            }
            None => ON_ANY_ADDRESS.element(TableFamily::Inet, (protocol, port, to.ip(), to.port())),
        }
    }

    /// Parses a host port from its nftables map element. Returns `None` for elements of other sets.
    pub fn of(element: &Element) -> Option<Forwarding> {
        let ([on @ .., Value::Protocol(protocol), Value::Port(port)], [Value::Address(pod), Value::Port(to)]) =
            element.key_and_data()
        else {
            return None;
        };
        let address = if let [Value::Address(address)] = on { Some(*address) } else { None };
        let forwarding =
            Forwarding { protocol: *protocol, address, port: *port, to: SocketAddr::new(*pod, *to) };
        (ON_ADDRESS.has(element) || ON_ANY_ADDRESS.has(element)).then_some(forwarding)
    }
}

pub(crate) fn sets() -> impl Iterator<Item = &'static Set> {
    [&ON_ADDRESS, &ON_ANY_ADDRESS, &HAIRPIN].into_iter().flat_map(|sets| &sets.0)
}

/// Returns the DNAT chains for host ports. They jump to the masquerading chain, [`crate::masquerade::leave`].
pub(crate) fn chains() -> Vec<Chain> {
    let to_this_host = || vec![vec![Statement::ToThisHost, goto("to_host_port")]];
    let redirects = Family::ALL.map(|f| {
        let key = [Destination(f), Field::Protocol, Field::DestinationPort];
        [(&ON_ADDRESS[f], &key[..]), (&ON_ANY_ADDRESS[f], &key[1..])]
            .map(|(map, key)| vec![is_family(f), Statement::Redirect(f, map.name.clone(), key.into())])
    });
    // Replies must return through the node: a pod would drop packets from its own address, and cannot reach 127.0.0.1.
    let hairpin = Family::ALL
        .map(|f| vec![is_family(f), HAIRPIN[f].contains([Source(f), Destination(f)]), goto("leave")]);
    let is_ipv4 = || is_family(Family::Ipv4);
    let from_loopback = [PODS, DEVICES].map(|link| {
        vec![is_ipv4(), is(Field::Ipv4SourceHead, LOOPBACK), is(Field::Oifname, link), goto("leave")]
    });
    // With `route_localnet`, a link would also accept whatever a pod sends to 127.0.0.1. Replies still have the node's
    // address on this hook, so they pass.
    let to_loopback = [PODS, DEVICES].map(|link| {
        vec![is(Field::Iifname, link), is_ipv4(), is(Field::Ipv4DestinationHead, LOOPBACK), DROP]
    });
    // The kernel would reject another machine's packet to a loopback address only after the translation.
    let mut arriving = vec![vec![is_ipv4(), is(Field::Ipv4DestinationHead, LOOPBACK), ACCEPT]];
    arriving.extend(to_this_host());
    vec![
        Chain::new("to_host_port", redirects.concat()),
        Chain::nat(CHAIN, Hook::Prerouting, priority::HOST_PORTS, arriving),
        Chain::nat("host_ports_out", Hook::Output, priority::HOST_PORTS, to_this_host()),
        Chain::nat("host_ports_back", Hook::Postrouting, SOURCE_NAT, [hairpin, from_loopback].concat()),
        Chain::filter("loopback", Hook::Prerouting, GUARDS, to_loopback.into()),
    ]
}
