//! Lowering: translates a [`Choice`] into rows. A row is a kernel object as a value, such as a link, an address, a
//! route, a sysctl or an nftables set element.

pub(crate) mod bandwidth;
pub(crate) mod endpoint;
pub(crate) mod segment;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tartan_dataplane::antispoof::{CONTROL_PORTS, NODES, TUNNEL_PORTS, VNIS};
use tartan_dataplane::host_ports::Forwarding;
use tartan_dataplane::masquerade::{CROSS_NETWORK, MASQUERADED, NOT_MASQUERADED, SERVICE_RANGES};
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::plain::{ENCRYPTED_RANGES, ENCRYPTED_VNIS};
use tartan_dataplane::reserved::metric;
use tartan_dataplane::{
    Address, Link, LinkKind, NetnsToken, NextHops, Parts, Protocol, Route, RouteKind, Row, Ruleset,
    Scope as AddressScope, Sysctl, SysctlKey, exposure, name_server,
};
use tartan_model::{Attachment, Cidr, Family, IfName, InterfaceAddress, Mac, Mtu};
use tartan_objects::network::VxlanDriver;
use tartan_paths::SelectedPath;

use crate::choice::BGP_PORTS;
use crate::lower::endpoint::{lower_endpoint, lower_guard};
use crate::lower::segment::{lower_segment, lower_stations};
use crate::paths::{self, vxlan::vxlan_port};
use crate::{Choice, NetworkChoice, NodeChoice, PeerChoice, PeerRoutes, RetriedPath};

/// The IPv4 gateway of every routed pod. It is a link-local address (RFC 3927) on the host end of the veth pair.
pub const GATEWAY_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));

/// The IPv6 gateway of every routed pod. It is a link-local address on the host end of the veth pair.
pub const GATEWAY_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));

/// The `rp_filter` value for loose mode, in which the source only has to be reachable through some link.
const RP_FILTER_LOOSE: u32 = 2;

/// The ports on which agents communicate with each other. Pods may not reach these ports on any node.
pub(crate) const AGENT_PORTS: [(Protocol, u16); 3] =
    [(Protocol::Udp, 8473), (Protocol::Tcp, 8474), (Protocol::Udp, 8474)];

/// The nftables tables that filter pod traffic: `bridge` for bridged pods and `inet` for routed pods.
const POD_TABLES: [TableFamily; 2] = [TableFamily::Bridge, TableFamily::Inet];

/// Returns the rows for a choice. If a pod's veth pair has yet to be created, `netns` is the namespace for the pod's
/// end.
pub fn lower(choice: &Choice, netns: Option<NetnsToken>) -> Vec<Row> {
    match choice {
        Choice::Node(node) => lower_node(node),
        Choice::Network(network) => lower_network(network),
        Choice::Peer(peer) => lower_peer(peer),
        Choice::Endpoint(endpoint) => lower_endpoint(endpoint, netns),
        Choice::Guard(endpoint, policy_rows) => {
            lower_guard(endpoint).into_iter().chain(policy_rows.iter().cloned().map(Row::Policy)).collect()
        }
        Choice::Policy(rows) => rows.iter().cloned().map(Row::Policy).collect(),
        Choice::Services(rows) | Choice::Gateways(rows) => rows.clone(),
    }
}

fn lower_node(node: &NodeChoice) -> Vec<Row> {
    // The rules that limit forwarding come with the egress rules.
    let forward = node.forward.iter().filter(|_| node.egress.is_some()).map(|family| match family {
        Family::Ipv4 => SysctlKey::Ipv4Forward,
        Family::Ipv6 => SysctlKey::Ipv6Forward,
    });
    let from =
        node.forward_from.iter().filter(|_| node.egress.is_some()).cloned().map(SysctlKey::UplinkForward);
    let loose = node.loose_rp_filter_on.iter().cloned().map(SysctlKey::UplinkRpFilter);
    let loopback =
        node.enable_ipv6_on_lo.then_some(Sysctl { key: SysctlKey::DisableIpv6(IfName::LOOPBACK), value: 0 });
    let by_link = loose.map(|key| Sysctl { key, value: RP_FILTER_LOOSE }).chain(loopback);
    let sysctls = by_link.chain(forward.chain(from).map(|key| Sysctl { key, value: 1 })).map(Row::Sysctl);
    let mut rows = lower_egress(node);
    rows.extend(node.name_servers.iter().map(|address| own_address(&IfName::LOOPBACK, *address)));
    rows.extend(
        node.fallback_resolvers.iter().flat_map(|(server, resolver)| lower_fallback(*server, *resolver)),
    );
    let to_peer = |(peer, gateway, link): &(IpAddr, IpAddr, IfName)| {
        Route::via(Cidr::host(*peer), *gateway, link, None)
    };
    rows.extend(node.routes_to_peers.iter().map(to_peer).map(Row::Route));
    let shared = |name, kind, alias: &str, mtu| link(name, kind, Mac::from_bytes([0; 6]), mtu, alias.into());
    let sleeve = node.sleeve.map(|mtu| shared(&IfName::SLEEVE, LinkKind::Tun, "tartan sleeve", mtu));
    let wireguard =
        node.wireguard.map(|mtu| shared(&IfName::WIREGUARD, LinkKind::WireGuard, "tartan wireguard", mtu));
    rows.extend(sleeve.into_iter().chain(wireguard).flat_map(|device| lower_shared_tunnel(node, device)));
    for table in POD_TABLES {
        rows.extend(node.addresses.iter().map(|address| NODES.element(table, (*address,))));
        rows.extend(node.tunnels.iter().map(|port| TUNNEL_PORTS.element(table, (Protocol::Udp, *port))));
        let control = AGENT_PORTS.into_iter().chain(BGP_PORTS.into_iter().filter(|_| node.speaks_bgp));
        rows.extend(control.map(|port| CONTROL_PORTS.element(table, port)));
    }
    rows.extend(sysctls);
    rows
}

/// Returns the rows that forward DNS queries to a resolver. While the agent runs, the table of
/// [`tartan_dataplane::name_server`] takes the queries first.
fn lower_fallback(server: IpAddr, resolver: IpAddr) -> [Row; 2] {
    let (address, port) = (Some(server), name_server::PORT);
    let to = SocketAddr::new(resolver, port);
    [Protocol::Udp, Protocol::Tcp].map(|protocol| Forwarding { protocol, address, port, to }.row())
}

/// Returns the rows for a tunnel device that all networks share.
fn lower_shared_tunnel(node: &NodeChoice, device: Link) -> Vec<Row> {
    let name = device.name.clone();
    let mut rows = forwarding_link(device, &node.forward.iter().copied().collect());
    if node.forward.contains(&Family::Ipv4) {
        rows.extend(accept_any_source(&name));
    }
    rows
}

/// Lets a tunnel device accept IPv4 packets whose replies leave through another device, because a peer may switch paths
/// before this node does. On a device without an IPv4 address, loose `rp_filter` behaves like strict
/// (net/ipv4/fib_frontend.c, `__fib_validate_source`), so the device gets a host-scoped address that is never used as a
/// source.
fn accept_any_source(device: &IfName) -> [Row; 2] {
    let filter = Sysctl { key: SysctlKey::LinkRpFilter(device.clone()), value: RP_FILTER_LOOSE };
    let address = InterfaceAddress::host(GATEWAY_IPV4);
    let address = Address { link: device.clone(), address, scope: AddressScope::Host };
    [Row::Sysctl(filter), Row::Address(address)]
}

/// Returns the rows for masquerading and network isolation. While these rules are unknown, `parts` is `None`, which
/// leaves the kernel's existing rules in place.
fn lower_egress(node: &NodeChoice) -> Vec<Row> {
    let egress = node.egress.as_ref();
    let parts = egress.map(|out| Parts {
        masquerade: !out.masquerade.is_empty(),
        isolation: !out.cross_network.is_empty() || !out.services.is_empty() || node.has_internal_pods,
        bridge_policy: node.has_bridge_policy,
        host_ports: node.has_host_ports || !node.fallback_resolvers.is_empty(),
        no_bridged_pods: !node.attachments.contains(&Attachment::Bridge),
        no_routed_pods: !node.attachments.contains(&Attachment::Routed),
        no_tunnels: !out.masquerade.is_empty() && node.tunnels.is_empty(),
    });
    let mut features: Vec<_> = node.services.iter().map(tartan_dataplane::services::table).collect();
    if !node.reply_links.is_empty() {
        features.push(tartan_dataplane::replies::table(&node.reply_links));
    }
    if node.has_gateways {
        features.push(tartan_dataplane::egress::table());
    }
    if let Some(out) = egress {
        features.push(exposure::table(&exposure::Options {
            forwarded: node.forward.clone(),
            closes_pods: !out.closed.is_empty(),
            guards_store: !node.open_store.is_empty(),
            has_name_server: !node.name_servers.is_empty() || !node.fallback_resolvers.is_empty(),
        }));
    }
    let mut rows = vec![Row::Ruleset(Ruleset {
        intact: true,
        is_outdated: false,
        parts,
        refuses_plain: node.refuses_plain,
        features,
        known_attachments: if parts.is_none() { node.attachments.clone() } else { BTreeSet::new() },
    })];
    if let Some(out) = egress {
        let pairs = [
            (&MASQUERADED, &out.masquerade),
            (&NOT_MASQUERADED, &out.no_masquerade),
            (&CROSS_NETWORK, &out.cross_network),
        ];
        for (sets, pairs) in pairs {
            rows.extend(pairs.iter().map(|pair| sets.element(TableFamily::Inet, *pair)));
        }
        rows.extend(
            out.services.iter().map(|range| SERVICE_RANGES.element(TableFamily::Inet, (*range, *range))),
        );
        let encrypted = out.pods.iter().filter(|_| node.refuses_plain);
        rows.extend(encrypted.map(|range| ENCRYPTED_RANGES.element(TableFamily::Inet, (*range, *range))));
        for (sets, ranges) in [(&exposure::POOLS, &out.pods), (&exposure::CLOSED, &out.closed)] {
            rows.extend(ranges.iter().map(|range| sets.element(exposure::TABLE, (*range, *range))));
        }
        rows.extend(out.admitted.iter().map(|pair| exposure::ADMITTED.element(exposure::TABLE, *pair)));
        rows.extend(node.fixed_sources.iter().map(|source| source.row(TableFamily::Inet)));
        rows.extend(node.open_store.iter().map(store_guard));
        let local_port = |port: &u16| exposure::LOCAL_STORE_PORTS.element(exposure::TABLE, (*port,));
        rows.extend(node.open_store_ports.iter().map(local_port));
    }
    rows
}

fn store_guard(server: &SocketAddr) -> Row {
    exposure::STORE.element(exposure::TABLE, (server.ip(), server.port()))
}

fn lower_network(network: &NetworkChoice) -> Vec<Row> {
    let pools = network.segment.iter().flat_map(|segment| &segment.pools);
    let families: BTreeSet<Family> = network.blocks.iter().chain(pools).map(Cidr::family).collect();
    let mut devices: Vec<Link> =
        network.underlay_addresses.iter().map(|local| vxlan(network, *local)).collect();
    // Open vSwitch uses one device for all underlay addresses.
    devices.dedup();
    let routed_tunnels =
        devices.iter().filter(|_| network.segment.is_none()).map(|device| device.name.clone());
    let links: BTreeSet<IfName> = routed_tunnels.chain(network.address_link.clone()).collect();
    let mut rows: Vec<Row> = Vec::new();
    for device in devices {
        // In a segment the device is a bridge port, so reverse path filtering does not apply to it.
        if (network.loose_rp_filter || network.has_gateways) && network.segment.is_none() {
            rows.extend(accept_any_source(&device.name));
        }
        rows.extend(forwarding_link(device, &families));
    }
    // Routes name the node's first address as their preferred source. Masquerading ignores that, and takes any address of the
    // outgoing link (net/netfilter/nf_nat_masquerade.c). Every tunnel therefore holds that address, and if possible no other.
    let is_on_tunnel = network.segment.is_none() && !network.underlay_addresses.is_empty();
    let elsewhere = if is_on_tunnel && network.can_use_loopback {
        Some(&IfName::LOOPBACK)
    } else {
        network.address_link.as_ref()
    };
    let ordinary = || network.blocks.iter().filter(|block| !tartan_ipam::is_small(block));
    let mut has_source = BTreeSet::new();
    for address in ordinary().map(tartan_ipam::own_address).chain(network.single_addresses.iter().copied()) {
        let family = Family::of(address);
        if has_source.insert(family) {
            let shared =
                network.shared_tunnels.iter().filter(|(_, it)| *it == family).map(|(device, _)| device);
            rows.extend(links.iter().chain(shared).map(|link| own_address(link, address)));
        } else {
            rows.extend(elsewhere.map(|link| own_address(link, address)));
        }
    }
    if network.restricts_vxlan_sources && !network.underlay_addresses.is_empty() {
        rows.push(VNIS.element(TableFamily::Inet, (network.port, network.vni)));
    }
    if !network.blackholed.is_empty() && !network.underlay_addresses.is_empty() {
        rows.push(ENCRYPTED_VNIS.element(TableFamily::Inet, (network.port, network.vni)));
    }
    if network.segment.is_none() {
        rows.extend(
            network.blocks.iter().chain(&network.blackholed).map(|range| Row::Route(blackhole(*range))),
        );
    }
    if let Some(bridge) = &network.bridge {
        let alias = format!("tartan network {}", network.network);
        let bridge_link = link(&bridge.name, LinkKind::Bridge, bridge.mac, network.mtu, alias);
        let bridge_link = Link { in_segment: network.segment.is_some(), ..bridge_link };
        rows.extend(forwarding_link(bridge_link, &families));
    }
    if let Some(bridge) = network.bridge.as_ref().filter(|bridge| bridge.pods) {
        // The row is also written when the value is 0, because the setting would otherwise outlive the last such pod.
        let localnet = SysctlKey::RouteLocalnet(bridge.name.clone());
        rows.push(Row::Sysctl(Sysctl { key: localnet, value: network.has_loopback_ports.into() }));
        if network.has_gateways && network.segment.is_some() {
            rows.push(Row::Sysctl(Sysctl {
                key: SysctlKey::LinkRpFilter(bridge.name.clone()),
                value: RP_FILTER_LOOSE,
            }));
        }
        match &network.segment {
            Some(segment) => rows.extend(lower_segment(network, segment, &bridge.name)),
            None => rows.extend(ordinary().flat_map(|block| onto_bridge(&bridge.name, block))),
        }
        if families.contains(&Family::Ipv6) {
            // Without a link-local address, the kernel sends no neighbor solicitations for packets that it forwards
            // (net/ipv6/ndisc.c, `ndisc_send_ns`).
            rows.push(link_local(&bridge.name, GATEWAY_IPV6, 64));
        }
    }
    rows
}

/// Returns the row for one of the node's own addresses. An IPv4 address on the loopback interface gets link scope. With
/// global scope, the kernel would use it as the source on any interface that has no address (net/ipv4/devinet.c,
/// `inet_select_addr`).
fn own_address(link: &IfName, address: IpAddr) -> Row {
    let scope = match Family::of(address) {
        Family::Ipv4 if *link == IfName::LOOPBACK => AddressScope::Link,
        _ => AddressScope::Global,
    };
    Row::Address(Address { link: link.clone(), address: InterfaceAddress::host(address), scope })
}

/// Returns a link together with the sysctls that it needs to forward these families. A new link inherits these settings
/// from the namespace's defaults, which the agent does not control.
fn forwarding_link(link: Link, families: &BTreeSet<Family>) -> Vec<Row> {
    let settings = families.iter().map(|family| match family {
        Family::Ipv4 => Sysctl { key: SysctlKey::LinkForward(link.name.clone()), value: 1 },
        Family::Ipv6 => Sysctl { key: SysctlKey::DisableIpv6(link.name.clone()), value: 0 },
    });
    let mut rows: Vec<Row> = settings.map(Row::Sysctl).collect();
    rows.push(Row::Link(link));
    rows
}

fn vxlan(network: &NetworkChoice, local: IpAddr) -> Link {
    let kind = match network.driver {
        VxlanDriver::Kernel => LinkKind::Vxlan { vni: network.vni, local, port: network.port },
        VxlanDriver::Openvswitch => LinkKind::Veth,
    };
    device(network, &vxlan_port(network.vni, network.driver, Family::of(local)), kind)
}

/// Returns a tunnel device of a network. In a segment the device is a port of the network's bridge.
fn device(network: &NetworkChoice, name: &IfName, kind: LinkKind) -> Link {
    let alias = format!("tartan network {}", network.network);
    let bridge = network.bridge.as_ref().filter(|_| network.segment.is_some());
    let (master, in_segment) = (bridge.map(|bridge| bridge.name.clone()), bridge.is_some());
    Link { master, in_segment, ..link(name, kind, network.mac, network.mtu, alias) }
}

fn link(name: &IfName, kind: LinkKind, mac: Mac, mtu: Mtu, alias: String) -> Link {
    let hairpin_nat = kind == LinkKind::Bridge;
    let (name, alias) = (name.clone(), alias.into());
    let (up, master, in_segment, gso_max_size, peer) = (true, None, false, None, None);
    Link { name, kind, mac, mtu, up, master, hairpin_nat, in_segment, gso_max_size, alias, peer }
}

/// Returns a block's gateway address on the bridge, and the route to the block. The address is a host address with an
/// explicit route, because the agent would not own the kernel's automatic prefix route: if that route is deleted, only
/// removing and re-adding the address restores it.
fn onto_bridge(bridge: &IfName, block: &Cidr) -> [Row; 2] {
    let gateway = tartan_ipam::gateway(block);
    let address = InterfaceAddress::host(gateway);
    let route = Route::onto(*block, bridge, Some(gateway));
    [Row::Address(Address { link: bridge.clone(), address, scope: AddressScope::Global }), Row::Route(route)]
}

fn link_local(link: &IfName, address: IpAddr, length: u8) -> Row {
    let address = InterfaceAddress::new(address, length).unwrap_or_else(|| InterfaceAddress::host(address));
    Row::Address(Address { link: link.clone(), address, scope: AddressScope::Link })
}

/// Returns a blackhole route. It keeps packets for unused addresses of a local block from looping through the default
/// route, and it drops packets that must not leave unencrypted.
fn blackhole(block: Cidr) -> Route {
    Route { metric: metric::FALLBACK, ..Route::new(block, RouteKind::Blackhole) }
}

fn lower_peer(peer: &PeerChoice) -> Vec<Row> {
    let nodes =
        peer.addresses.iter().flat_map(|address| POD_TABLES.map(|table| NODES.element(table, (*address,))));
    let blackholed = peer.blackholed.iter().map(|block| Row::Route(blackhole(*block)));
    let routes = peer.routes.iter().flat_map(|routes| lower_routes(routes, Mac::of_node(&peer.id)));
    let mut rows: Vec<Row> = nodes.chain(blackholed).chain(routes).collect();
    if peer.is_admitted {
        rows.extend(
            peer.addresses.iter().map(|address| exposure::NODES.element(exposure::TABLE, (*address,))),
        );
    }
    rows.extend(peer.open_store.iter().map(store_guard));
    rows
}

fn lower_routes(routes: &PeerRoutes, mac: Mac) -> Vec<Row> {
    let over = |path: &SelectedPath, mtu, metric: Option<u32>| {
        paths::kind(path.path).rows(routes, path, mac).into_iter().map(move |row| match row {
            Row::Route(route) => Row::Route(Route { mtu, metric: metric.unwrap_or(route.metric), ..route }),
            row => row,
        })
    };
    let mut rows = match &routes.stations {
        Some(stations) => lower_stations(routes, stations),
        None => over(&routes.selected, routes.mtu, None).collect(),
    };
    for RetriedPath { path, mtu } in &routes.retried {
        rows.extend(over(path, *mtu, paths::kind(path.path).retry_metric()));
    }
    rows
}

/// Returns true if a route was learned from a routing protocol.
pub fn is_learned(route: &Route) -> bool {
    route.metric == metric::LEARNED
}

/// Returns true if a route belongs to a faulty path that is only being probed, while traffic takes another path.
pub fn is_retried(route: &Route) -> bool {
    [metric::RETRIED_DIRECT, metric::RETRIED_VXLAN].contains(&route.metric)
}

/// Returns the route for a prefix that was learned from a routing protocol.
pub(crate) fn learned_route(
    dst: Cidr,
    next_hops: NextHops,
    source: Option<IpAddr>,
    mtu: Option<Mtu>,
) -> Route {
    Route { metric: metric::LEARNED, source, mtu, ..Route::new(dst, RouteKind::Via { next_hops }) }
}
