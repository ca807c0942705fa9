//! Rows for the cluster-wide Ethernet segment: the bridge's tunnel ports, and the addresses behind each of them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::reserved::metric;
use tartan_dataplane::strays::RECEIVERS;
use tartan_dataplane::{
    Address, Fdb, Flood, LinkKind, Neighbor, PortMac, Route, Row, Scope as AddressScope, TUNNEL_TAG,
};
use tartan_model::{Cidr, Family, IfName, InterfaceAddress, Mac, Path};
use tartan_objects::network::VxlanDriver;

use super::device;
use crate::paths::vxlan::vxlan_port;
use crate::{NetworkChoice, PeerRoutes, PeerStations, SegmentChoice};

/// Returns the rows that a segment needs in addition to its bridge and to the rows of an ordinary network.
pub(super) fn lower_segment(network: &NetworkChoice, segment: &SegmentChoice, bridge: &IfName) -> Vec<Row> {
    let sleeve = segment.has_sleeve.then(|| Row::Link(device(network, &IfName::SEGMENT, LinkKind::Tun)));
    // Every node has the same gateway address. Link scope keeps this node from using it as the source of its own
    // traffic.
    let gateways = segment.pools.iter().filter(|pool| pool.family() == Family::Ipv4).map(|pool| {
        let address = InterfaceAddress::host(tartan_ipam::gateway(pool));
        Row::Address(Address { link: bridge.clone(), address, scope: AddressScope::Link })
    });
    // A pod on any node may have any address, so addresses without a more specific route are resolved on the bridge.
    let ranges: BTreeSet<Cidr> = segment.pools.iter().chain(&network.blocks).copied().collect();
    let routes = ranges.into_iter().map(|range| {
        let own = network.blocks.iter().find(|block| block.family() == range.family());
        Route::onto(range, bridge, own.map(tartan_ipam::own_address))
    });
    let routes = routes.map(|route| Row::Route(Route { metric: metric::FALLBACK, ..route }));
    let vxlan = network
        .underlay_addresses
        .iter()
        .map(|local| vxlan_port(network.vni, network.driver, Family::of(*local)));
    let tunnels: BTreeSet<IfName> = vxlan.chain(segment.has_sleeve.then_some(IfName::SEGMENT)).collect();
    let tags = tunnels.into_iter().filter(|_| segment.peers_evaluate_strays).flat_map(|port| {
        Family::ALL.map(|family| {
            RECEIVERS[family].element(TableFamily::Bridge, (port.clone(), IpAddr::V4(TUNNEL_TAG)))
        })
    });
    sleeve.into_iter().chain(gateways).chain(routes).chain(tags).collect()
}

/// Returns the FDB entries, neighbor entries and routes for the addresses behind a peer, over the selected path.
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
    let to = blocks.map(|(block, source)| Route { mtu: routes.mtu, ..Route::onto(*block, bridge, *source) });
    rows.extend(to.map(Row::Route));
    rows
}
