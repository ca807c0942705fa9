//! A pod's interface in the kernel: the end inside the pod's namespace, and that of the host.

use std::net::{IpAddr, SocketAddr};

use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::{
    Address, ElementValue, Link, LinkKind, Neighbor, NetnsToken, Peer, Route, RouteKind, Row, Rows,
    Scope as AddressScope, Sysctl, SysctlKey, receiver_tag,
};
use tartan_model::{
    Attachment, Cidr, Endpoint, Family, HostPort, IfName, InterfaceAddress, Mac, Runtime, SleeveEnd,
};

use super::{GATEWAY_IPV4, GATEWAY_IPV6, carries, element, link_local, link_local_of, via};
use crate::containers::is_first_of_podman;
use crate::lower::bandwidth::limit;
use crate::policy::aliases::address_for;
use crate::{EndpointChoice, PodNetwork};

/// The metric of the default routes that podman makes for its own networks, in both families (netavark,
/// `src/network/constants.rs`).
const PODMAN_METRIC: u32 = 100;

/// The rows inside a pod's namespace.
pub fn inside(choice: &EndpointChoice) -> Rows {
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

/// The address as the pod's interface carries it.
pub(crate) fn pod_address(address: IpAddr, network: &PodNetwork) -> InterfaceAddress {
    InterfaceAddress::new(address, network.range.length()).unwrap_or_else(|| InterfaceAddress::host(address))
}

fn inside_address(choice: &EndpointChoice, link: &IfName, address: IpAddr, network: &PodNetwork) -> Vec<Row> {
    let endpoint = &choice.endpoint;
    let gateway = network.gateway;
    let address = pod_address(address, network);
    let mut rows = vec![Row::Address(Address { link: link.clone(), address, scope: AddressScope::Global })];
    let metric = metric_inside(endpoint, network.range.family());
    let route = |dst| Route { metric, ..via(dst, gateway, link, None) };
    rows.extend(routes_of(endpoint, network).map(|dst| Row::Route(route(dst))));
    if endpoint.attachment == Attachment::Routed && address.family() == Family::Ipv4 {
        // Without it the kernel takes the gateway for no other route than the default one, which is onlink: VPN clients and
        // the plugin `sbr` add routes by it.
        rows.push(Row::Route(Route {
            dst: Cidr::host(gateway),
            metric,
            kind: RouteKind::Link { link: link.clone() },
            source: None,
            mtu: None,
        }));
    }
    // No packet waits for the gateway's first answer, and no setting or firewall of the host keeps it from answering.
    rows.push(Row::Neighbor(Neighbor { link: link.clone(), address: gateway, mac: choice.gateway_mac }));
    rows
}

/// Docker makes the routes of its containers itself, moves the default one from network to network, and stumbles over others of
/// the same metric. Ours stand behind them, for when an interface had to be made again. In a container of podman, the default route
/// of `eth0` counts, whoever made it.
fn metric_inside(endpoint: &Endpoint, family: Family) -> u32 {
    let (container, usual) = (endpoint.container.as_ref(), Route::usual_metric(family));
    match is_first_of_podman(&endpoint.key, container) {
        Some(true) => usual.min(PODMAN_METRIC - 1),
        Some(false) => usual.max(PODMAN_METRIC + 1),
        None => usual + u32::from(container.is_some_and(|it| it.runtime == Runtime::Docker)),
    }
}

/// What a pod reaches by the gateway of one of its addresses.
pub(crate) fn routes_of(endpoint: &Endpoint, network: &PodNetwork) -> impl Iterator<Item = Cidr> {
    let range = network.range;
    endpoint.routes.iter().copied().filter(move |dst| dst.family() == range.family() && *dst != range)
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
    let mut filter: Vec<Row> = choice.judged.iter().cloned().map(Row::Policy).collect();
    if choice.open {
        filter.extend(lower_guard(endpoint));
        filter.extend(lower_host_ports(endpoint));
        filter.extend(lower_receiver(endpoint).filter(|_| choice.is_receiver));
        let local = endpoint.addresses.iter().filter(|_| choice.in_segment).copied();
        filter.extend(local.map(|address| element(TableFamily::Inet, ElementValue::LocalPod(address))));
    } else if choice.awaits_labels {
        // Its kernel reports multicast groups from `::` as soon as the link is up, which would be noted as denied. Whatever has
        // another source still is.
        let frame = ElementValue::Mac(endpoint.link.clone(), endpoint.mac);
        filter.push(element(TableFamily::Inet, frame));
    }
    if !choice.open || endpoint.attachment == Attachment::Bridge {
        // The node finds its pods whatever their address was before.
        let on = choice.bridge.as_ref().filter(|_| choice.open).into_iter();
        let known = on.flat_map(|bridge| {
            let at =
                |address: &IpAddr| Neighbor { link: bridge.clone(), address: *address, mac: endpoint.mac };
            endpoint.addresses.iter().map(at).map(Row::Neighbor)
        });
        return [Row::Link(end)].into_iter().chain(limit).chain(filter).chain(known).collect();
    }
    let mut rows = carries(end, &endpoint.addresses.iter().copied().map(Family::of).collect());
    if has_loopback_ports(endpoint) {
        rows.push(Row::Sysctl(Sysctl { key: SysctlKey::RouteLocalnet(endpoint.link.clone()), value: 1 }));
    }
    rows.extend(limit);
    rows.extend(filter);
    rows.extend(endpoint.addresses.iter().flat_map(|address| lower_routed(choice, *address)));
    rows
}

/// The tags that stray frames get at a bridged pod's port.
fn lower_receiver(endpoint: &Endpoint) -> impl Iterator<Item = Row> {
    Family::ALL.into_iter().filter_map(|family| {
        let tag = receiver_tag(address_for(family, &endpoint.addresses)?);
        Some(element(TableFamily::Bridge, ElementValue::Receiver(endpoint.link.clone(), family, tag)))
    })
}

/// The ports of the node that lead to a pod, and its way back to itself through them.
fn lower_host_ports(endpoint: &Endpoint) -> Vec<Row> {
    let of_address = |address: &IpAddr| {
        let address = *address;
        let ports = endpoint.host_ports.iter().filter(move |port| port.is_of(Family::of(address)));
        let ports = ports.map(move |port| ElementValue::HostPort {
            protocol: port.protocol,
            address: port.single_address(),
            port: port.port.get(),
            to: SocketAddr::new(address, port.to.get()),
        });
        ports.chain([ElementValue::Itself(address)])
    };
    let addresses = endpoint.addresses.iter().filter(|_| !endpoint.host_ports.is_empty());
    addresses.flat_map(of_address).map(|member| element(TableFamily::Inet, member)).collect()
}

/// Whether ports of 127.0.0.1 lead to a pod. The kernel forwards nothing from or to ::1.
pub(crate) fn has_loopback_ports(endpoint: &Endpoint) -> bool {
    let is_loopback = |port: &HostPort| {
        port.is_of(Family::Ipv4) && port.single_address().is_none_or(|address| address.is_loopback())
    };
    endpoint.addresses.iter().any(IpAddr::is_ipv4) && endpoint.host_ports.iter().any(is_loopback)
}

/// What a pod may send. Beside the addresses given to it that is the link-local one that its own kernel makes.
pub(super) fn lower_guard(endpoint: &Endpoint) -> Vec<Row> {
    let Endpoint { link, mac, .. } = endpoint;
    let tables: &[TableFamily] = match endpoint.attachment {
        Attachment::Bridge => &[TableFamily::Bridge],
        Attachment::Routed => &[TableFamily::Inet, TableFamily::Arp],
    };
    let addresses = || endpoint.addresses.iter().copied().chain([link_local_of(*mac)]);
    let of_table = |table: &TableFamily| {
        let table = *table;
        let fitting = addresses().filter(move |address| table != TableFamily::Arp || address.is_ipv4());
        let sources = fitting.map(|address| ElementValue::Source(link.clone(), *mac, address));
        // ARP is judged by what it says, not by its frame.
        let frames = (table != TableFamily::Arp).then(|| ElementValue::Mac(link.clone(), *mac));
        frames.into_iter().chain(sources).map(move |member| element(table, member))
    };
    // Frames for one may go back by the port that they came by, those for many must not.
    let port = tables.contains(&TableFamily::Bridge).then(|| ElementValue::Port(link.clone()));
    let port = port.map(|member| element(TableFamily::Bridge, member));
    tables.iter().flat_map(of_table).chain(port).collect()
}

/// The kernel takes 255 bytes (IFALIASZ), the one that ends the text among them; names are ASCII.
fn alias(text: &str) -> String {
    text.chars().take(254).collect()
}

fn lower_routed(choice: &EndpointChoice, address: IpAddr) -> [Row; 3] {
    let family = Family::of(address);
    let link = &choice.endpoint.link;
    let gateway = match family {
        Family::Ipv4 => link_local(link, GATEWAY_IPV4, 32),
        Family::Ipv6 => link_local(link, GATEWAY_IPV6, 64),
    };
    let route = Route {
        dst: Cidr::host(address),
        metric: Route::usual_metric(family),
        kind: RouteKind::Link { link: link.clone() },
        source: choice.sources.iter().copied().find(|source| Family::of(*source) == family),
        mtu: None,
    };
    [
        gateway,
        Row::Neighbor(Neighbor { link: link.clone(), address, mac: choice.endpoint.mac }),
        Row::Route(route),
    ]
}

/// The MAC address of the host's end: the pod's with its last bit turned.
pub(crate) fn host_mac(pod: Mac) -> Mac {
    let [a, b, c, d, e, f] = pod.bytes();
    Mac::from_bytes([a, b, c, d, e, f ^ 1])
}
