//! Lowering: translates a [`Choice`] into rows. A row is a kernel object as a value, such as a link, an address, a
//! route, a sysctl or an nftables set element.

pub(crate) mod bandwidth;
pub(crate) mod endpoint;
pub(crate) mod segment;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::{
    Address, Element, ElementValue, Fdb, Link, LinkKind, Neighbor, NetnsToken, NextHops, Parts, Protocol,
    Route, RouteKind, Row, Ruleset, Scope as AddressScope, Sysctl, SysctlKey, name_server,
};
use tartan_model::{Attachment, Cidr, Family, IfName, InterfaceAddress, Mac, Mtu, Path};
use tartan_objects::network::VxlanDriver;
use tartan_paths::SelectedPath;

use crate::lower::endpoint::{lower_endpoint, lower_guard};
use crate::lower::segment::{lower_segment, lower_stations};
use crate::segment::vxlan_port;
use crate::{Choice, NetworkChoice, NodeChoice, PeerChoice, PeerRoutes, RetriedPath};

/// The IPv4 gateway of every routed pod. It is a link-local address (RFC 3927) on the host end of the veth pair.
pub const GATEWAY_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));

/// The IPv6 gateway of every routed pod. It is a link-local address on the host end of the veth pair.
pub const GATEWAY_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));

/// The metric of the fallback routes that cover a whole block or pool. Every route to a pod or peer takes precedence.
const FALLBACK_METRIC: u32 = 8400;

/// The metrics of routes over paths that currently lose packets. Only probes use these routes, unless the device of the
/// selected path disappears.
const RETRIED_METRICS: RangeInclusive<u32> = 8410..=8412;

/// The metric of routes learned through BGP. Every route that is derived from the cluster's store takes precedence.
const LEARNED_METRIC: u32 = 8450;

/// The `rp_filter` value for loose mode, in which the source only has to be reachable through some link.
const RP_FILTER_LOOSE: u32 = 2;

/// The ports on which agents communicate with each other. Pods may not reach these ports on any node.
const CONTROL_PORTS: [(Protocol, u16); 3] =
    [(Protocol::Udp, 8473), (Protocol::Tcp, 8474), (Protocol::Udp, 8474)];

/// The ports of BGP and BFD. While this node uses BGP, pods may not reach them on any node.
pub(crate) const BGP: [(Protocol, u16); 2] = [(Protocol::Tcp, 179), (Protocol::Udp, 3784)];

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
    }
}

fn lower_node(node: &NodeChoice) -> Vec<Row> {
    let forward = node.forward.iter().map(|family| match family {
        Family::Ipv4 => SysctlKey::Ipv4Forward,
        Family::Ipv6 => SysctlKey::Ipv6Forward,
    });
    let accept =
        node.accept_ra.iter().map(|link| Sysctl { key: SysctlKey::AcceptRa(link.clone()), value: 2 });
    let from = node.forward_from.iter().cloned().map(SysctlKey::UplinkForward);
    let loose = node.loose_rp_filter_on.iter().cloned().map(SysctlKey::UplinkRpFilter);
    let loopback =
        node.enable_ipv6_on_lo.then_some(Sysctl { key: SysctlKey::DisableIpv6(IfName::LOOPBACK), value: 0 });
    let by_link = accept.chain(loose.map(|key| Sysctl { key, value: RP_FILTER_LOOSE })).chain(loopback);
    let sysctls = by_link.chain(forward.chain(from).map(|key| Sysctl { key, value: 1 })).map(Row::Sysctl);
    let mut rows = lower_egress(node);
    rows.extend(node.name_servers.iter().map(|address| own_address(&IfName::LOOPBACK, *address)));
    rows.extend(
        node.fallback_resolvers.iter().flat_map(|(server, resolver)| lower_fallback(*server, *resolver)),
    );
    let to_peer =
        |(peer, gateway, link): &(IpAddr, IpAddr, IfName)| via(Cidr::host(*peer), *gateway, link, None);
    rows.extend(node.routes_to_peers.iter().map(to_peer).map(Row::Route));
    rows.extend(node.sleeve.iter().flat_map(|mtu| lower_sleeve(node, *mtu)));
    for table in POD_TABLES {
        rows.extend(node.addresses.iter().map(|address| element(table, ElementValue::Node(*address))));
        let tunnels = node.tunnels.iter().map(|port| ElementValue::Tunnel(Protocol::Udp, *port));
        let control = CONTROL_PORTS.into_iter().chain(BGP.into_iter().filter(|_| node.speaks_bgp));
        let control = control.map(|(protocol, port)| ElementValue::Control(protocol, port));
        rows.extend(tunnels.chain(control).map(|member| element(table, member)));
    }
    rows.extend(sysctls);
    rows
}

/// Returns the rows that forward DNS queries to a resolver. While the agent runs, the table of
/// [`tartan_dataplane::name_server`] takes the queries first.
fn lower_fallback(server: IpAddr, resolver: IpAddr) -> [Row; 2] {
    let (address, port) = (Some(server), name_server::PORT);
    let to = SocketAddr::new(resolver, port);
    [Protocol::Udp, Protocol::Tcp]
        .map(|protocol| element(TableFamily::Inet, ElementValue::HostPort { protocol, address, port, to }))
}

/// Returns the rows for the TUN device from which the sleeve reads packets.
fn lower_sleeve(node: &NodeChoice, mtu: Mtu) -> Vec<Row> {
    let device = link(&IfName::SLEEVE, LinkKind::Tun, Mac::from_bytes([0; 6]), mtu, "tartan sleeve".into());
    let mut rows = forwarding_link(device, &node.forward.iter().copied().collect());
    if node.forward.contains(&Family::Ipv4) {
        rows.extend(accept_any_source(&IfName::SLEEVE));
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
        judged: node.has_bridge_policy,
        host_ports: node.has_host_ports || !node.fallback_resolvers.is_empty(),
        no_bridged_pods: !node.attachments.contains(&Attachment::Bridge),
        no_routed_pods: !node.attachments.contains(&Attachment::Routed),
    });
    let mut rows = vec![Row::Ruleset(Ruleset { intact: true, parts, refuses_plain: node.refuses_plain })];
    let all = |pairs: &[(Cidr, Cidr)], member: fn(Cidr, Cidr) -> ElementValue| {
        let members = pairs.iter().map(|(from, to)| member(*from, *to));
        members.map(|member| element(TableFamily::Inet, member)).collect::<Vec<_>>()
    };
    if let Some(out) = egress {
        rows.extend(all(&out.masquerade, ElementValue::Masquerade));
        rows.extend(all(&out.no_masquerade, ElementValue::NoMasquerade));
        rows.extend(all(&out.cross_network, ElementValue::CrossNetwork));
        rows.extend(
            out.services.iter().map(|range| element(TableFamily::Inet, ElementValue::ServiceRange(*range))),
        );
        let encrypted = out.pods.iter().filter(|_| node.refuses_plain).copied();
        rows.extend(encrypted.map(|range| element(TableFamily::Inet, ElementValue::EncryptedRange(range))));
    }
    rows
}

fn element(table: TableFamily, member: ElementValue) -> Row {
    Row::Element(Element { table, value: member })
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
        if network.loose_rp_filter && network.segment.is_none() {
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
            let sleeve = network.sleeve_families.contains(&family).then_some(&IfName::SLEEVE);
            rows.extend(links.iter().chain(sleeve).map(|link| own_address(link, address)));
        } else {
            rows.extend(elsewhere.map(|link| own_address(link, address)));
        }
    }
    if network.restricts_vxlan_sources && !network.underlay_addresses.is_empty() {
        rows.push(element(TableFamily::Inet, ElementValue::Vxlan(network.port, network.vni)));
    }
    if !network.blackholed.is_empty() && !network.underlay_addresses.is_empty() {
        rows.push(element(TableFamily::Inet, ElementValue::EncryptedVxlan(network.port, network.vni)));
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
    let route = Route {
        dst: *block,
        metric: Route::usual_metric(block.family()),
        kind: RouteKind::Link { link: bridge.clone() },
        source: Some(gateway),
        mtu: None,
    };
    [Row::Address(Address { link: bridge.clone(), address, scope: AddressScope::Global }), Row::Route(route)]
}

fn link_local(link: &IfName, address: IpAddr, length: u8) -> Row {
    let address = InterfaceAddress::new(address, length).unwrap_or_else(|| InterfaceAddress::host(address));
    Row::Address(Address { link: link.clone(), address, scope: AddressScope::Link })
}

/// Returns a blackhole route. It keeps packets for unused addresses of a local block from looping through the default
/// route, and it drops packets that must not leave unencrypted.
fn blackhole(block: Cidr) -> Route {
    Route { dst: block, metric: FALLBACK_METRIC, kind: RouteKind::Blackhole, source: None, mtu: None }
}

fn lower_peer(peer: &PeerChoice) -> Vec<Row> {
    let nodes = peer.addresses.iter().map(|address| ElementValue::Node(*address));
    let nodes = nodes.flat_map(|member| POD_TABLES.map(|table| element(table, member.clone())));
    let blackholed = peer.blackholed.iter().map(|block| Row::Route(blackhole(*block)));
    let routes = peer.routes.iter().flat_map(|routes| lower_routes(routes, Mac::of_node(&peer.id)));
    nodes.chain(blackholed).chain(routes).collect()
}

fn lower_routes(routes: &PeerRoutes, mac: Mac) -> Vec<Row> {
    let mut rows = match &routes.stations {
        Some(stations) => lower_stations(routes, stations),
        None => lower_path(routes, &routes.selected, mac, |route| Route { mtu: routes.mtu, ..route }),
    };
    for RetriedPath { path, mtu } in &routes.retried {
        let metric = RETRIED_METRICS.start() + path.path as u32;
        let behind = |route| Route { mtu: *mtu, metric, ..route };
        rows.extend(lower_path(routes, path, mac, behind));
    }
    rows
}

/// Returns the rows that route a peer's blocks over one path. `finish` adjusts each route.
fn lower_path(
    routes: &PeerRoutes,
    path: &SelectedPath,
    mac: Mac,
    finish: impl Fn(Route) -> Route,
) -> Vec<Row> {
    let blocks = routes.blocks.iter();
    match path.path {
        Path::Direct if routes.is_learned(path) => Vec::new(),
        Path::Direct => {
            let remote = path.underlay.remote;
            let link = &routes.uplink;
            let route = |(block, source): &(Cidr, Option<IpAddr>)| {
                let mut direct = routes.direct_sources.iter().copied();
                via(*block, remote, link, direct.find(|it| Family::of(*it) == block.family()).or(*source))
            };
            blocks.map(|block| Row::Route(finish(route(block)))).collect()
        }
        Path::Vxlan => {
            let device = vxlan_port(routes.vni, routes.driver, path.underlay.family);
            let entry = Fdb { link: device.clone(), mac, dst: path.underlay.remote };
            // Open vSwitch uses flows instead of FDB entries.
            let is_kernel = routes.driver == VxlanDriver::Kernel;
            let mut rows: Vec<Row> = is_kernel.then_some(Row::Fdb(entry)).into_iter().collect();
            for (block, source) in blocks {
                let next_hop = next_hop(block, mac);
                rows.push(Row::Neighbor(Neighbor { link: device.clone(), address: next_hop, mac }));
                rows.push(Row::Route(finish(via(*block, next_hop, &device, *source))));
            }
            rows
        }
        Path::Sleeve | Path::Relay => {
            let route = |(block, source): &(Cidr, Option<IpAddr>)| Route {
                dst: *block,
                metric: Route::usual_metric(block.family()),
                kind: RouteKind::Link { link: IfName::SLEEVE },
                source: *source,
                mtu: None,
            };
            blocks.map(|block| Row::Route(finish(route(block)))).collect()
        }
    }
}

/// Returns the next hop for a peer's block over VXLAN. For IPv6 it is a link-local address (RFC 4291, appendix A),
/// because the kernel rejects any other next hop that an unrelated route reaches through a different link, even with
/// `onlink` (net/ipv6/route.c, `ip6_route_check_nh`).
fn next_hop(block: &Cidr, mac: Mac) -> IpAddr {
    match block.family() {
        Family::Ipv4 => tartan_ipam::own_address(block),
        Family::Ipv6 => link_local_of(mac),
    }
}

/// Returns the IPv6 link-local address that is derived from a MAC address (RFC 4291, appendix A).
pub(crate) fn link_local_of(mac: Mac) -> IpAddr {
    let [a, b, c, d, e, f] = mac.bytes();
    let interface = u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
    IpAddr::V6((0xfe80_u128 << 112 | u128::from(interface)).into())
}

fn via(dst: Cidr, gateway: IpAddr, link: &IfName, source: Option<IpAddr>) -> Route {
    let kind = RouteKind::via(gateway, link.clone());
    Route { dst, metric: Route::usual_metric(dst.family()), kind, source, mtu: None }
}

/// Returns true if a route was learned from a routing protocol.
pub fn is_learned(route: &Route) -> bool {
    route.metric == LEARNED_METRIC
}

/// Returns true if a route belongs to a faulty path that is only being probed, while traffic takes another path.
pub fn is_retried(route: &Route) -> bool {
    RETRIED_METRICS.contains(&route.metric)
}

/// Returns the route for a prefix that was learned from a routing protocol.
pub(crate) fn learned_route(
    dst: Cidr,
    next_hops: NextHops,
    source: Option<IpAddr>,
    mtu: Option<Mtu>,
) -> Route {
    Route { dst, metric: LEARNED_METRIC, kind: RouteKind::Via { next_hops }, source, mtu }
}
