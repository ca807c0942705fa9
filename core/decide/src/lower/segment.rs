//! A segment in the kernel: its bridge's ports to other nodes, and what is reached behind each.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::{
    Address, ElementValue, Fdb, Flood, LinkKind, Neighbor, PortMac, Route, RouteKind, Row,
    Scope as AddressScope, TUNNEL_TAG,
};
use tartan_model::{Cidr, Family, IfName, InterfaceAddress, Mac, Path};
use tartan_objects::network::VxlanDriver;

use super::{CATCH_METRIC, device, element};
use crate::segment::vxlan_port;
use crate::{NetworkChoice, PeerRoutes, PeerStations, SegmentChoice};

/// What a segment has on this node beside its bridge and what every network has.
pub(super) fn lower_segment(network: &NetworkChoice, segment: &SegmentChoice, bridge: &IfName) -> Vec<Row> {
    let sleeve = segment.has_sleeve.then(|| Row::Link(device(network, &IfName::SEGMENT, LinkKind::Tun)));
    // All nodes have the gateway's address, so what this node sends by itself must never come from there.
    let gateways = segment.pools.iter().filter(|pool| pool.family() == Family::Ipv4).map(|pool| {
        let address = InterfaceAddress::host(tartan_ipam::gateway(pool));
        Row::Address(Address { link: bridge.clone(), address, scope: AddressScope::Link })
    });
    // Pods may be on any node with any address: who is not known behind a peer is looked for in the whole segment.
    let ranges: BTreeSet<Cidr> = segment.pools.iter().chain(&network.blocks).copied().collect();
    let routes = ranges.into_iter().map(|range| {
        let own = network.blocks.iter().find(|block| block.family() == range.family());
        onto(bridge, range, own.map(tartan_ipam::own_address))
    });
    let routes = routes.map(|route| Row::Route(Route { metric: CATCH_METRIC, ..route }));
    let vxlan =
        network.locals.iter().map(|local| vxlan_port(network.vni, network.driver, Family::of(*local)));
    let tunnels: BTreeSet<IfName> = vxlan.chain(segment.has_sleeve.then_some(IfName::SEGMENT)).collect();
    let tags = tunnels.into_iter().filter(|_| segment.peers_evaluate_strays).flat_map(|port| {
        let tag =
            |family| element(TableFamily::Bridge, ElementValue::Receiver(port.clone(), family, TUNNEL_TAG));
        Family::ALL.map(tag)
    });
    sleeve.into_iter().chain(gateways).chain(routes).chain(tags).collect()
}

/// What is reached at a peer in a segment, by the path that its frames take.
pub(super) fn lower_stations(routes: &PeerRoutes, stations: &PeerStations) -> Vec<Row> {
    let PeerStations { bridge, macs, addresses } = stations;
    let underlay = routes.selected.underlay;
    let is_vxlan = routes.selected.path == Path::Vxlan;
    let port = match is_vxlan {
        true => vxlan_port(routes.vni, routes.driver, underlay.family),
        false => IfName::SEGMENT,
    };
    let behind = |mac: &Mac| PortMac { bridge: bridge.clone(), mac: *mac, port: port.clone() };
    let mut rows: Vec<Row> = macs.iter().map(behind).map(Row::PortMac).collect();
    if is_vxlan && routes.driver == VxlanDriver::Kernel {
        let dst = underlay.remote;
        rows.extend(macs.iter().map(|mac| Row::Fdb(Fdb { link: port.clone(), mac: *mac, dst })));
        rows.push(Row::Flood(Flood { link: port, dst }));
    }
    rows.extend(addresses.iter().map(|(address, mac)| {
        Row::Neighbor(Neighbor { link: bridge.clone(), address: *address, mac: *mac })
    }));
    let blocks = routes.blocks.iter();
    let to = blocks.map(|(block, source)| Route { mtu: routes.mtu, ..onto(bridge, *block, *source) });
    rows.extend(to.map(Row::Route));
    rows
}

fn onto(bridge: &IfName, dst: Cidr, source: Option<IpAddr>) -> Route {
    let kind = RouteKind::Link { link: bridge.clone() };
    Route { dst, metric: Route::usual_metric(dst.family()), kind, source, mtu: None }
}
