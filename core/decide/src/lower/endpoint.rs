//! Rows for a pod's veth pair: the end inside the pod's network namespace, and the end on the host.

use std::net::{IpAddr, SocketAddr};

use tartan_dataplane::antispoof::{EXTRA_SOURCES, HAIRPIN_PORTS, MACS, SOURCES};
use tartan_dataplane::host_ports::{Forwarding, HAIRPIN};
use tartan_dataplane::masquerade::{INTERNAL, LOCAL_PODS};
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::strays::RECEIVERS;
use tartan_dataplane::{
    Address, Link, LinkKind, Neighbor, NetnsToken, Peer, Route, Row, Rows, Scope as AddressScope, Sysctl,
    SysctlKey, egress, receiver_tag,
};
use tartan_model::{
    Attachment, Cidr, Endpoint, Family, HostPort, IfName, InterfaceAddress, Mac, Runtime, SleeveEnd,
};

use super::{GATEWAY_IPV4, GATEWAY_IPV6, forwarding_link, link_local};
use crate::containers::{internal_ranges, is_podman_primary};
use crate::lower::bandwidth::limit;
use crate::policy::aliases::address_for;
use crate::{EndpointChoice, PodNetwork};

/// The metric of the default routes that podman creates for its own networks, in both families (netavark,
/// `src/network/constants.rs`).
const PODMAN_METRIC: u32 = 100;

/// Returns the rows inside a pod's network namespace.
pub fn rows_inside_pod(choice: &EndpointChoice) -> Rows {
    let endpoint = &choice.endpoint;
    let link = endpoint.interface().clone();
    let end = Link {
        name: link.clone(),
        kind: LinkKind::Veth,
        mac: endpoint.mac,
        mtu: choice.mtu,
        up: true,
        master: None,
        hairpin_nat: false,
        in_segment: false,
        gso_max_size: choice.may_take_sleeve.then_some(SleeveEnd::GSO_MAX_SIZE),
        alias: Box::default(),
        peer: None,
    };
    let mut rows = Rows::from_iter([Row::Link(end)]);
    rows.extend(endpoint.bandwidth.egress.map(|rate| limit(&link, rate, choice.mtu)));
    for (address, network) in endpoint.addresses.iter().zip(&choice.networks) {
        rows.extend(inside_address(choice, &link, *address, network));
    }
    rows
}

/// Returns a pod's address with the prefix length that it has on the pod's interface.
pub(crate) fn pod_address(address: IpAddr, network: &PodNetwork) -> InterfaceAddress {
    InterfaceAddress::new(address, network.range.length()).unwrap_or_else(|| InterfaceAddress::host(address))
}

fn inside_address(choice: &EndpointChoice, link: &IfName, address: IpAddr, network: &PodNetwork) -> Vec<Row> {
    let endpoint = &choice.endpoint;
    let gateway = network.gateway;
    let address = pod_address(address, network);
    let mut rows = vec![Row::Address(Address { link: link.clone(), address, scope: AddressScope::Global })];
    let metric = metric_inside(endpoint, network.range.family());
    let on_link = |dst| Route { metric, ..Route::onto(dst, link, None) };
    let route = |dst: Cidr| match dst.first().is_multicast() {
        true => on_link(dst),
        false => Route { metric, ..Route::via(dst, gateway, link, None) },
    };
    rows.extend(routes_of(choice, network).map(|dst| Row::Route(route(dst))));
    if endpoint.attachment == Attachment::Routed && address.family() == Family::Ipv4 {
        // The default route is `onlink`, but other routes need a route to the gateway, or the kernel rejects them. VPN
        // clients and the CNI plugin `sbr` add such routes.
        rows.push(Row::Route(on_link(Cidr::host(gateway))));
    }
    // With a static neighbor entry, the first packet does not wait for ARP or NDP, and no setting or firewall on the
    // host can break the gateway's resolution.
    rows.push(Row::Neighbor(Neighbor { link: link.clone(), address: gateway, mac: choice.gateway_mac }));
    rows
}

/// Returns the metric of the routes inside a pod.
///
/// Docker creates its containers' routes itself, moves the default route between networks, and fails if another route
/// has the same metric. Tartan's routes therefore get a higher metric, and matter only after an interface has been
/// recreated. In a podman container, the default route of `eth0` takes precedence, whichever network created it.
fn metric_inside(endpoint: &Endpoint, family: Family) -> u32 {
    let (container, usual) = (endpoint.container.as_ref(), Route::default_metric(family));
    let ordinal = container.map_or(0, |container| u32::from(container.ordinal));
    match is_podman_primary(&endpoint.key, container) {
        Some(true) => usual.min(PODMAN_METRIC - 1),
        Some(false) => usual.max(PODMAN_METRIC + 1) + ordinal,
        None => usual + u32::from(container.is_some_and(|it| it.runtime == Runtime::Docker)) + ordinal,
    }
}

/// Returns the gateway of a further routed interface of a Docker container, or `None` if the interface has the usual one. Docker
/// finds the interface for a route by looking up its gateway, so two interfaces must not share one.
pub(crate) fn own_gateway(endpoint: &Endpoint, family: Family) -> Option<IpAddr> {
    let container = endpoint.container.as_ref().filter(|_| endpoint.attachment == Attachment::Routed)?;
    (container.runtime == Runtime::Docker && container.ordinal > 0).then(|| match family {
        Family::Ipv4 => [169, 254, 2, container.ordinal].into(),
        Family::Ipv6 => [0xfe80, 0, 0, 0, 0, 0, 2, container.ordinal.into()].into(),
    })
}

/// Returns the destinations that a pod reaches through the gateway of one of its addresses.
pub(crate) fn routes_of(choice: &EndpointChoice, network: &PodNetwork) -> impl Iterator<Item = Cidr> {
    let range = network.range;
    let all = choice.endpoint.routes.iter().chain(&choice.service_routes).copied();
    all.filter(move |dst| dst.family() == range.family() && *dst != range)
}

pub(super) fn lower_endpoint(choice: &EndpointChoice, netns: Option<NetnsToken>) -> Vec<Row> {
    let endpoint = &choice.endpoint;
    let peer = netns.map(|netns| Peer { netns, name: endpoint.interface().clone(), mac: endpoint.mac });
    let end = Link {
        name: endpoint.link.clone(),
        kind: LinkKind::Veth,
        mac: host_mac(endpoint.mac),
        mtu: choice.mtu,
        up: choice.is_up(),
        master: choice.bridge.clone().filter(|_| choice.open),
        hairpin_nat: choice.bridge.is_some() && choice.open,
        in_segment: false,
        gso_max_size: None,
        alias: alias(&format!("tartan pod {}", endpoint.pod)).into(),
        peer: peer.map(Box::new),
    };
    let limit = endpoint.bandwidth.ingress.map(|rate| limit(&endpoint.link, rate, choice.mtu));
    let mut filter: Vec<Row> = choice.policy_rows.iter().cloned().map(Row::Policy).collect();
    // These rows stay until the link is down, because they keep a selected pod from leaving with another address.
    if let Some(destinations) = &choice.gateway_destinations {
        for address in endpoint.addresses.iter().copied() {
            filter.push(egress::LOCAL_PODS.element(egress::TABLE, (address,)));
            if !destinations.is_empty() {
                filter.extend(egress::selected(address, destinations));
            }
        }
    }
    if choice.open {
        filter.extend(lower_guard(endpoint));
        let extra = |range: &Cidr| {
            EXTRA_SOURCES.element(TableFamily::Bridge, (endpoint.link.clone(), endpoint.mac, *range))
        };
        filter.extend(choice.extra_sources.iter().map(extra));
        filter.extend(lower_host_ports(endpoint));
        filter.extend(lower_receiver(endpoint).filter(|_| choice.is_receiver));
        filter.extend(
            endpoint.addresses.iter().map(|address| LOCAL_PODS.element(TableFamily::Inet, (*address,))),
        );
    } else if choice.awaits_labels {
        // As soon as the link is up, the pod's kernel sends multicast listener reports from `::`. Allowing the pod's
        // MAC address keeps them from being reported as denied. Packets with any other source address are still
        // reported.
        filter.push(MACS.element(TableFamily::Inet, (endpoint.link.clone(), endpoint.mac)));
    }
    if !choice.open || endpoint.attachment == Attachment::Bridge {
        // Static neighbor entries let the node reach a bridged pod at once, even if its address belonged to another pod
        // before.
        let on = choice.bridge.as_ref().filter(|_| choice.open).into_iter();
        let known = on.flat_map(|bridge| {
            let at =
                |address: &IpAddr| Neighbor { link: bridge.clone(), address: *address, mac: endpoint.mac };
            endpoint.addresses.iter().map(at).map(Row::Neighbor)
        });
        return [Row::Link(end)].into_iter().chain(limit).chain(filter).chain(known).collect();
    }
    let mut rows = forwarding_link(end, &endpoint.addresses.iter().copied().map(Family::of).collect());
    if has_loopback_ports(endpoint) {
        rows.push(Row::Sysctl(Sysctl { key: SysctlKey::RouteLocalnet(endpoint.link.clone()), value: 1 }));
    }
    rows.extend(limit);
    rows.extend(filter);
    rows.extend(endpoint.addresses.iter().flat_map(|address| lower_routed(choice, *address)));
    rows
}

/// Returns the tags by which policies identify this pod as the receiver of a broadcast, multicast or other stray frame.
fn lower_receiver(endpoint: &Endpoint) -> impl Iterator<Item = Row> {
    Family::ALL.into_iter().filter_map(|family| {
        let tag = receiver_tag(address_for(family, &endpoint.addresses)?);
        Some(RECEIVERS[family].element(TableFamily::Bridge, (endpoint.link.clone(), IpAddr::V4(tag))))
    })
}

/// Returns the rows that forward host ports to a pod, and that let the pod reach itself through them (hairpin NAT).
fn lower_host_ports(endpoint: &Endpoint) -> Vec<Row> {
    let of_address = |address: &IpAddr| {
        let address = *address;
        let ports = endpoint.host_ports.iter().filter(move |port| port.is_of(Family::of(address)));
        let forward = move |port: &HostPort| Forwarding {
            protocol: port.protocol,
            address: port.single_address(),
            port: port.port.get(),
            to: SocketAddr::new(address, port.to.get()),
        };
        ports
            .map(forward)
            .map(Forwarding::row)
            .chain([HAIRPIN.element(TableFamily::Inet, (address, address))])
    };
    endpoint.addresses.iter().filter(|_| !endpoint.host_ports.is_empty()).flat_map(of_address).collect()
}

/// Returns true if a host port on 127.0.0.1 is forwarded to the pod. The kernel cannot forward packets from or to ::1.
pub(crate) fn has_loopback_ports(endpoint: &Endpoint) -> bool {
    let is_loopback = |port: &HostPort| {
        port.is_of(Family::Ipv4) && port.single_address().is_none_or(|address| address.is_loopback())
    };
    endpoint.addresses.iter().any(IpAddr::is_ipv4) && endpoint.host_ports.iter().any(is_loopback)
}

/// Returns a pod's anti-spoofing rows. The pod may send from its assigned addresses and from its IPv6 link-local
/// address.
pub(super) fn lower_guard(endpoint: &Endpoint) -> Vec<Row> {
    let Endpoint { link, mac, .. } = endpoint;
    let tables: &[TableFamily] = match endpoint.attachment {
        Attachment::Bridge => &[TableFamily::Bridge],
        Attachment::Routed => &[TableFamily::Inet, TableFamily::Arp],
    };
    let addresses = || endpoint.addresses.iter().copied().chain([mac.link_local()]);
    let of_table = |table: &TableFamily| {
        let table = *table;
        let fitting = addresses().filter(move |address| table != TableFamily::Arp || address.is_ipv4());
        let sources = fitting.map(move |address| SOURCES.element(table, (link.clone(), *mac, address)));
        // ARP packets are checked by the sender addresses in their payload, not by the Ethernet header.
        let frames = (table != TableFamily::Arp).then(|| MACS.element(table, (link.clone(), *mac)));
        frames.into_iter().chain(sources)
    };
    // In hairpin mode a unicast frame may return through the port that it came from, but broadcast and multicast must
    // not.
    let port = tables
        .contains(&TableFamily::Bridge)
        .then(|| HAIRPIN_PORTS.element(TableFamily::Bridge, (link.clone(), link.clone())));
    tables.iter().flat_map(of_table).chain(port).chain(lower_internal(endpoint)).collect()
}

/// Returns the rows that confine an internal interface to its network.
fn lower_internal(endpoint: &Endpoint) -> impl Iterator<Item = Row> {
    endpoint.addresses.iter().filter(|_| endpoint.is_internal()).flat_map(|address| {
        let ranges = internal_ranges(endpoint, *address).into_iter();
        ranges.map(|range| INTERNAL.element(TableFamily::Inet, (*address, range)))
    })
}

/// Truncates a link alias to the kernel's limit of 255 bytes (IFALIASZ), including the terminating NUL. Names are
/// ASCII.
fn alias(text: &str) -> String {
    text.chars().take(254).collect()
}

fn lower_routed(choice: &EndpointChoice, address: IpAddr) -> [Row; 3] {
    let family = Family::of(address);
    let link = &choice.endpoint.link;
    let own = own_gateway(&choice.endpoint, family);
    let gateway = match family {
        Family::Ipv4 => link_local(link, own.unwrap_or(GATEWAY_IPV4), 32),
        Family::Ipv6 => link_local(link, own.unwrap_or(GATEWAY_IPV6), 64),
    };
    let source = choice.sources.iter().copied().find(|source| Family::of(*source) == family);
    let route = Route::onto(Cidr::host(address), link, source);
    [
        gateway,
        Row::Neighbor(Neighbor { link: link.clone(), address, mac: choice.endpoint.mac }),
        Row::Route(route),
    ]
}

/// Returns the MAC address of the host end of the veth pair: the pod's address with the last bit flipped. The flow
/// cache relies on this (io/bpf/src/learn.h).
pub(crate) fn host_mac(pod: Mac) -> Mac {
    let [a, b, c, d, e, f] = pod.bytes();
    Mac::from_bytes([a, b, c, d, e, f ^ 1])
}
