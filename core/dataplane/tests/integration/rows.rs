//! Helper functions that build rows (kernel objects as values) for tests.

use std::net::IpAddr;

use tartan_dataplane::*;
use tartan_model::{Cidr, IfName, Mac, Mtu};

pub(crate) fn name(text: &str) -> IfName {
    text.parse().unwrap()
}

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn mac(last: u8) -> Mac {
    Mac::from_bytes([2, 0, 0, 0, 0, last])
}

/// Returns the name of an interface that Tartan does not manage.
pub(crate) fn uplink() -> IfName {
    name("eth0")
}

/// Returns a simulated host that has an uplink and none of Tartan's kernel objects.
pub(crate) fn empty_host() -> KernelState {
    KernelState { rows: Rows::default(), foreign: [(uplink(), ForeignLink { up: true })].into() }
}

pub(crate) fn link(text: &str, kind: LinkKind) -> Link {
    let mtu = Mtu::try_from(1450).unwrap();
    let peer = (kind == LinkKind::Veth).then(|| Peer { netns: NetnsToken(1), name: uplink(), mac: mac(99) });
    Link {
        name: name(text),
        kind,
        mac: mac(1),
        mtu,
        up: true,
        master: None,
        hairpin_nat: false,
        in_segment: false,
        gso_max_size: None,
        alias: "tartan test".into(),
        peer: peer.map(Box::new),
    }
}

pub(crate) fn vxlan(vni: u32, local: &str, port: u16) -> LinkKind {
    LinkKind::Vxlan { vni: vni.try_into().unwrap(), local: ip(local), port }
}

pub(crate) fn qdisc(link: &str, rate: u64) -> Row {
    Row::Qdisc(Qdisc { link: name(link), rate, burst: 1_562_500, limit: 131_072 })
}

pub(crate) fn address(link: &str, text: &str, scope: Scope) -> Row {
    Row::Address(Address { link: name(link), address: text.parse().unwrap(), scope })
}

pub(crate) fn neighbor(link: &str, address: &str, last: u8) -> Row {
    Row::Neighbor(Neighbor { link: name(link), address: ip(address), mac: mac(last) })
}

pub(crate) fn fdb(link: &str, dst: &str) -> Row {
    Row::Fdb(Fdb { link: name(link), mac: mac(7), dst: ip(dst) })
}

pub(crate) fn port_mac(bridge: &str, port: &str) -> Row {
    Row::PortMac(PortMac { bridge: name(bridge), mac: mac(7), port: name(port) })
}

pub(crate) fn flood(link: &str, dst: &str) -> Row {
    Row::Flood(Flood { link: name(link), dst: ip(dst) })
}

pub(crate) fn route(dst: &str, kind: RouteKind, source: Option<IpAddr>) -> Route {
    let dst: Cidr = dst.parse().unwrap();
    Route { source, ..Route::new(dst, kind) }
}
