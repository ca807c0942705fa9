//! Builds the rtnetlink requests that create, change and remove links, addresses, FDB entries and neighbors.

use std::net::IpAddr;
use std::os::fd::RawFd;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::link::{
    AfSpecInet6, AfSpecUnspec, BridgeBooleanOptionFlags, BridgeBooleanOptions, BridgeMulticastRouterType,
    In6AddrGenMode, InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoPortKind, InfoVeth,
    InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::RouteProtocol;
use tartan_dataplane::{Address, Fdb, Flood, Link, LinkKind, Neighbor, PortMac};
use tartan_model::{Family, IfName, Mac, Mtu, Vni};

use crate::marks::{LOOPBACK, PROTOCOL};
use crate::message::{self, link_by_index, link_by_name};
use crate::rtnl::Request;
use crate::wire::octets;

pub(crate) const CREATE: u16 = NLM_F_CREATE | NLM_F_EXCL;
pub(crate) const REPLACE: u16 = NLM_F_CREATE | NLM_F_REPLACE;
/// TTL of outer VXLAN packets. It is fixed because an inherited TTL would be the inner packet's, which may be 1.
const VXLAN_TTL: u8 = 64;
/// Interval (in hundredths of a second) and number of the initial IGMP/MLD queries on a new bridge port. By default,
/// the second query would come only after 31 s (net/bridge/br_multicast.c, `br_multicast_send_query`).
const STARTUP_QUERY_INTERVAL: u64 = 500;
const STARTUP_QUERIES: u32 = 7;
/// How long a bridge remembers a multicast group's member, in hundredths of a second. If a querier in a pod stops, the
/// bridge takes over after 255 s, and members answer up to 10 s later. The default of 260 s would interrupt their traffic.
const MEMBERSHIP_INTERVAL: u64 = 30_000;
const NUD_PERMANENT_NOARP: u16 = 0x80 | 0x40;
/// The all-zeros MAC address, whose VXLAN FDB entries receive broadcast, multicast and unknown unicast frames.
const FLOOD_MAC: Mac = Mac::from_bytes([0; 6]);

/// Disables MAC learning from frames to 01:80:c2:00:00:0X. Such frames bypass the bridge's filters, so they could make
/// it learn any source address (net/bridge/br_input.c, `br_handle_frame`, `__br_handle_local_finish`).
const NO_LINK_LOCAL_LEARN: BridgeBooleanOptionFlags = BridgeBooleanOptionFlags::NoLinkLocalLearn;

/// A request, and which of its errors to ignore: `may_be_absent` ignores "not found" errors, and `may_fail` ignores
/// all.
#[derive(Debug)]
pub(crate) struct PlannedRequest {
    pub(crate) request: Request,
    pub(crate) may_be_absent: bool,
    pub(crate) may_fail: bool,
}

impl PlannedRequest {
    pub(crate) fn ignore_failure(self) -> PlannedRequest {
        PlannedRequest { may_fail: true, ..self }
    }
}

pub(crate) fn plan(message: Message, flags: u16) -> PlannedRequest {
    PlannedRequest { request: Request::new(message, flags), may_be_absent: false, may_fail: false }
}

pub(crate) fn plan_removal(message: Message) -> PlannedRequest {
    PlannedRequest { may_be_absent: true, ..plan(message, 0) }
}

/// Builds the requests that create a link and set the alias that marks it as Tartan's.
///
/// The kernel ignores the alias when it creates a link, so that takes a second request. Both go in one send, which the
/// kernel processes in a single system call, so no signal can come between them. IPv6 options are omitted if `ipv6` is
/// false, because a kernel without IPv6 rejects them (EAFNOSUPPORT).
pub(crate) fn create_link(
    link: &Link,
    master: Option<u32>,
    peer: Option<RawFd>,
    ipv6: bool,
) -> Vec<PlannedRequest> {
    let mut make = link_by_name(&link.name);
    if link.kind != LinkKind::WireGuard {
        make.attributes.push(LinkAttribute::Address(link.mac.bytes().to_vec()));
    }
    make.attributes.push(LinkAttribute::Mtu(initial_mtu(link)));
    make.attributes.push(LinkAttribute::LinkInfo(link_info(link, peer)));
    let mut mark = link_by_name(&link.name);
    mark.attributes.push(LinkAttribute::IfAlias(link.alias.to_string()));
    if ipv6 {
        mark.attributes.push(no_automatic_address());
    }
    let mut finish = link_by_name(&link.name);
    finish.attributes.push(LinkAttribute::Mtu(link.mtu.into()));
    finish.attributes.extend(master.map(LinkAttribute::Controller));
    // Keep a tunnel port down until it is isolated. Otherwise the bridge would forward frames from one tunnel to
    // another.
    let is_tunnel_port = master.is_some() && link.in_segment;
    set_up(&mut finish, link.up && !is_tunnel_port);
    let mut requests = vec![
        plan(Message::NewLink(make), CREATE),
        plan(Message::SetLink(mark), 0),
        plan(Message::SetLink(finish), 0),
    ];
    if master.is_some() && (link.hairpin_nat || link.in_segment) {
        requests.push(set_port_options(link_by_name(&link.name), link, link.in_segment));
    }
    if link.up && is_tunnel_port {
        let mut raise = link_by_name(&link.name);
        set_up(&mut raise, true);
        requests.push(plan(Message::SetLink(raise), 0));
    }
    requests
}

/// Sets a link up.
pub(crate) fn set_link_up(index: u32) -> PlannedRequest {
    let mut link = link_by_index(index);
    set_up(&mut link, true);
    plan(Message::SetLink(link), 0)
}

/// Builds the request that sets a bridge port's hairpin mode and, if `changes_segment` is true, its tunnel port
/// options.
///
/// A new port has these options off (net/bridge/br_if.c, `new_nbp`). They need a separate request, because the kernel
/// accepts port options only for a link that is already a port (net/core/rtnetlink.c, `rtnl_changelink`).
fn set_port_options(mut link: LinkMessage, to: &Link, changes_segment: bool) -> PlannedRequest {
    let mut options = vec![InfoBridgePort::HairpinMode(to.hairpin_nat)];
    if changes_segment {
        options.extend(message::tunnel_port(to.in_segment));
    }
    let data = InfoPortData::BridgePort(options);
    let info = vec![LinkInfo::PortKind(InfoPortKind::Bridge), LinkInfo::PortData(data)];
    link.attributes.push(LinkAttribute::LinkInfo(info));
    plan(Message::NewLink(link), 0)
}

/// Returns a bridge's options. They control whether bridged frames traverse the IP netfilter hooks regardless of
/// `net.bridge.bridge-nf-call-iptables`, and whether the bridge acts as multicast querier. A segment that spans nodes
/// needs the querier on every node, because nothing else queries that node's ports.
///
/// In a segment, the node itself receives all multicast. Otherwise it could miss its pods' neighbor solicitations: all nodes
/// join the same IPv6 multicast group for these, and a node does not announce its membership to the bridge if it hears
/// another node announce that group first (RFC 2710, section 4).
fn bridge_options(link: &Link) -> [InfoBridge; 7] {
    let on = link.hairpin_nat;
    let router =
        if link.in_segment { BridgeMulticastRouterType::Permanent } else { BridgeMulticastRouterType::Auto };
    [
        InfoBridge::NfCallIpTables(on),
        InfoBridge::NfCallIp6Tables(on),
        InfoBridge::MulticastQuerier(link.in_segment),
        InfoBridge::MulticastRouter(router),
        InfoBridge::MulticastStartupQueryInterval(STARTUP_QUERY_INTERVAL),
        InfoBridge::MulticastStartupQueryCount(STARTUP_QUERIES),
        InfoBridge::MulticastMembershipInterval(MEMBERSHIP_INTERVAL),
    ]
}

/// Disables the automatic IPv6 link-local address, so that Tartan's links have only the addresses that Tartan assigns.
fn no_automatic_address() -> LinkAttribute {
    let none = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(vec![none])])
}

/// Returns the MTU to create a link with, before its final MTU is set.
///
/// It is at least the IPv6 minimum, or the kernel would reject the IPv6 option in the request that sets the alias
/// (net/core/rtnetlink.c, `validate_linkmsg`). For a bridge it differs from the final MTU, because a bridge follows its
/// ports' MTU until its own has been *changed* once (net/bridge/br_device.c, `br_change_mtu`).
fn initial_mtu(link: &Link) -> u32 {
    let (mtu, minimum) = (u32::from(link.mtu), u32::from(Mtu::IPV6_MIN));
    match link.kind {
        LinkKind::Bridge if mtu > minimum => mtu - 1,
        LinkKind::Bridge if mtu == minimum => mtu + 1,
        LinkKind::Bridge | LinkKind::Vxlan { .. } | LinkKind::Veth | LinkKind::Tun | LinkKind::WireGuard => {
            mtu.max(minimum)
        }
    }
}

fn link_info(link: &Link, peer: Option<RawFd>) -> Vec<LinkInfo> {
    match &link.kind {
        LinkKind::Bridge => {
            let options = BridgeBooleanOptions { value: NO_LINK_LOCAL_LEARN, mask: NO_LINK_LOCAL_LEARN };
            let options = [InfoBridge::MultiBoolOpt(options)].into_iter();
            let data = InfoData::Bridge(options.chain(bridge_options(link)).collect());
            vec![LinkInfo::Kind(InfoKind::Bridge), LinkInfo::Data(data)]
        }
        LinkKind::Vxlan { vni, local, port } => {
            vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(InfoData::Vxlan(vxlan(*vni, *local, *port)))]
        }
        LinkKind::Tun => vec![LinkInfo::Kind(InfoKind::Tun)],
        LinkKind::WireGuard => vec![LinkInfo::Kind(InfoKind::Wireguard)],
        LinkKind::Veth => {
            let mut info = vec![LinkInfo::Kind(InfoKind::Veth)];
            if let (Some(peer), Some(netns)) = (&link.peer, peer) {
                let mut other = link_by_name(&peer.name);
                other.attributes.push(LinkAttribute::Address(peer.mac.bytes().to_vec()));
                other.attributes.push(LinkAttribute::Mtu(link.mtu.into()));
                other.attributes.push(LinkAttribute::NetNsFd(netns));
                info.push(LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(other))));
            }
            info
        }
    }
}

fn vxlan(vni: Vni, local: IpAddr, port: u16) -> Vec<InfoVxlan> {
    let local = match local {
        IpAddr::V4(v4) => InfoVxlan::Local(v4),
        IpAddr::V6(v6) => InfoVxlan::Local6(v6),
    };
    vec![
        InfoVxlan::Id(vni.into()),
        local,
        InfoVxlan::Port(port),
        InfoVxlan::Learning(false),
        InfoVxlan::Ttl(VXLAN_TTL),
    ]
}

fn set_up(link: &mut LinkMessage, up: bool) {
    link.header.flags = if up { LinkFlags::Up } else { LinkFlags::empty() };
    link.header.change_mask = LinkFlags::Up;
}

/// Builds the requests that change the properties that differ between `from` and `to`. The link type cannot be changed.
pub(crate) fn change_link(index: u32, from: &Link, to: &Link, master: Option<u32>) -> Vec<PlannedRequest> {
    let mut link = link_by_index(index);
    if from.mac != to.mac {
        link.attributes.push(LinkAttribute::Address(to.mac.bytes().to_vec()));
    }
    if from.mtu != to.mtu {
        link.attributes.push(LinkAttribute::Mtu(to.mtu.into()));
    }
    if from.gso_max_size != to.gso_max_size {
        link.attributes.push(LinkAttribute::GsoMaxSize(to.gso_max_size.unwrap_or(message::GSO_MAX_SIZE)));
    }
    if from.alias != to.alias {
        link.attributes.push(LinkAttribute::IfAlias(to.alias.to_string()));
    }
    if from.master != to.master {
        link.attributes.push(LinkAttribute::Controller(master.unwrap_or(0)));
    }
    if from.up != to.up {
        set_up(&mut link, to.up);
    }
    let mut requests = vec![plan(Message::SetLink(link), 0)];
    if to.kind == LinkKind::Bridge && (from.hairpin_nat, from.in_segment) != (to.hairpin_nat, to.in_segment) {
        let mut link = link_by_index(index);
        let data = InfoData::Bridge(bridge_options(to).into());
        let info = vec![LinkInfo::Kind(InfoKind::Bridge), LinkInfo::Data(data)];
        link.attributes.push(LinkAttribute::LinkInfo(info));
        requests.push(plan(Message::NewLink(link), 0));
    }
    // Moving a link to another bridge resets its port options.
    let same_master = from.master == to.master;
    let changes_segment = (same_master && from.in_segment) != to.in_segment;
    if to.master.is_some() && (changes_segment || (same_master && from.hairpin_nat) != to.hairpin_nat) {
        requests.push(set_port_options(link_by_index(index), to, changes_segment));
    }
    requests
}

/// Builds the request that deletes a link whose setup failed after it was created.
pub(crate) fn undo_create_link(name: &IfName) -> Request {
    Request::new(Message::DelLink(link_by_name(name)), 0)
}

pub(crate) fn remove_link(index: u32) -> PlannedRequest {
    plan_removal(Message::DelLink(link_by_index(index)))
}

/// Builds the request that moves a link into a link group, for [`remove_group`].
pub(crate) fn group_link(index: u32, group: u32) -> PlannedRequest {
    let mut link = link_by_index(index);
    link.attributes.push(LinkAttribute::Group(group));
    PlannedRequest { may_be_absent: true, ..plan(Message::SetLink(link), 0) }
}

/// Builds the request that deletes all links in a group. The kernel then waits for RCU only once
/// (`rtnl_group_dellink`).
pub(crate) fn remove_group(group: u32) -> PlannedRequest {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::Group(group));
    plan_removal(Message::DelLink(link))
}

/// Builds the request that adds an address. On the loopback interface, it fails if the address already exists, so that
/// Tartan never takes over another program's address.
pub(crate) fn put_address(index: u32, row: &Address) -> Vec<PlannedRequest> {
    let mut address = message::address(index, row.address, row.scope);
    if index != LOOPBACK {
        return vec![plan(Message::NewAddress(address), REPLACE)];
    }
    address.attributes.push(message::OWNER_PROTOCOL);
    vec![plan(Message::NewAddress(address), CREATE)]
}

pub(crate) fn remove_address(index: u32, row: &Address) -> Vec<PlannedRequest> {
    vec![plan_removal(Message::DelAddress(message::address(index, row.address, row.scope)))]
}

pub(crate) fn put_fdb(index: u32, row: &Fdb) -> Vec<PlannedRequest> {
    vec![plan(Message::NewNeighbour(fdb(index, row.mac, row.dst)), REPLACE)]
}

pub(crate) fn remove_fdb(index: u32, row: &Fdb) -> Vec<PlannedRequest> {
    vec![plan_removal(Message::DelNeighbour(fdb(index, row.mac, row.dst)))]
}

/// Builds the request that adds a flood destination. It appends, because the kernel refuses to replace a flood entry
/// (drivers/net/vxlan, `vxlan_fdb_update_existing`).
pub(crate) fn put_flood(index: u32, row: &Flood) -> Vec<PlannedRequest> {
    vec![plan(Message::NewNeighbour(fdb(index, FLOOD_MAC, row.dst)), NLM_F_CREATE | NLM_F_APPEND)]
}

pub(crate) fn remove_flood(index: u32, row: &Flood) -> Vec<PlannedRequest> {
    vec![plan_removal(Message::DelNeighbour(fdb(index, FLOOD_MAC, row.dst)))]
}

fn fdb(index: u32, mac: Mac, dst: IpAddr) -> NeighbourMessage {
    let mut entry = forwarding(index, mac);
    entry.attributes.push(NeighbourAttribute::Destination(NeighbourAddress::Other(octets(dst))));
    entry.header.state = NeighbourState::Other(NUD_PERMANENT_NOARP);
    entry.header.flags = NeighbourFlags::Own;
    entry
}

/// Builds the request that adds a static bridge FDB entry for a MAC address on a port.
pub(crate) fn put_port_mac(port: u32, row: &PortMac) -> Vec<PlannedRequest> {
    vec![plan(Message::NewNeighbour(port_mac(port, row)), REPLACE)]
}

pub(crate) fn remove_port_mac(port: u32, row: &PortMac) -> Vec<PlannedRequest> {
    vec![plan_removal(Message::DelNeighbour(port_mac(port, row)))]
}

/// Builds a static (NUD_NOARP) bridge FDB entry. A permanent entry would make the address local to the bridge
/// (net/bridge/br_fdb.c, `fdb_add_entry`).
fn port_mac(port: u32, row: &PortMac) -> NeighbourMessage {
    let mut entry = forwarding(port, row.mac);
    entry.header.state = NeighbourState::Noarp;
    entry.header.flags = NeighbourFlags::Controller;
    entry
}

fn forwarding(index: u32, mac: Mac) -> NeighbourMessage {
    let mut entry = NeighbourMessage::default();
    entry.header.family = AddressFamily::Bridge;
    entry.header.ifindex = index;
    entry.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.bytes().to_vec()));
    entry
}

pub(crate) fn put_neighbor(index: u32, row: &Neighbor) -> Vec<PlannedRequest> {
    vec![plan(Message::NewNeighbour(neighbor(index, row)), REPLACE)]
}

pub(crate) fn remove_neighbor(index: u32, row: &Neighbor) -> Vec<PlannedRequest> {
    vec![plan_removal(Message::DelNeighbour(neighbor(index, row)))]
}

fn neighbor(index: u32, row: &Neighbor) -> NeighbourMessage {
    let mut entry = NeighbourMessage::default();
    entry.header.family = message::family(Family::of(row.address));
    entry.header.ifindex = index;
    entry.header.state = NeighbourState::Permanent;
    entry.attributes.push(NeighbourAttribute::Destination(row.address.into()));
    entry.attributes.push(NeighbourAttribute::LinkLayerAddress(row.mac.bytes().to_vec()));
    entry.attributes.push(NeighbourAttribute::Protocol(RouteProtocol::Other(PROTOCOL)));
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_options_are_omitted_without_ipv6() {
        let link = Link {
            name: "tartan0".parse().unwrap(),
            kind: LinkKind::Bridge,
            mac: "02:00:5e:10:00:01".parse().unwrap(),
            mtu: Mtu::IPV6_MIN,
            up: true,
            master: None,
            hairpin_nat: false,
            in_segment: false,
            gso_max_size: None,
            alias: "tartan".into(),
            peer: None,
        };
        for ipv6 in [true, false] {
            let requests = format!("{:?}", create_link(&link, None, None, ipv6));
            assert_eq!(requests.contains("AfSpec"), ipv6, "{requests}");
        }
    }
}
