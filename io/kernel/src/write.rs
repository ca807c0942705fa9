//! From steps to the kernel's requests.

use std::net::IpAddr;
use std::os::fd::RawFd;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::link::{
    AfSpecInet6, AfSpecUnspec, BridgeBooleanOptionFlags, BridgeBooleanOptions, In6AddrGenMode, InfoBridge,
    InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoPortKind, InfoVeth, InfoVxlan, LinkAttribute,
    LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcHeader, TcMessage};
use tartan_dataplane::{Address, Fdb, Flood, Link, LinkKind, Neighbor, PortMac};
use tartan_model::{Family, IfName, Mac, Mtu, Vni};

use crate::marks::{LOOPBACK, PROTOCOL};
use crate::message::{self, link_by_index, link_by_name};
use crate::rtnl::Request;
use crate::wire::octets;

pub(crate) const CREATE: u16 = NLM_F_CREATE | NLM_F_EXCL;
pub(crate) const REPLACE: u16 = NLM_F_CREATE | NLM_F_REPLACE;
/// Hops that an outer packet may take: what the kernel would inherit is the inner packet's, which may be 1.
const VXLAN_TTL: u8 = 64;
/// The time between the first queries for members of groups on a new port of a bridge, in hundredths of a second, and their
/// number. By default the second one comes after 31 s (net/bridge/br_multicast.c, `br_multicast_send_query`).
const STARTUP_QUERY_INTERVAL: u64 = 500;
const STARTUP_QUERIES: u32 = 7;
const NUD_PERMANENT_NOARP: u16 = 0x80 | 0x40;
/// Of a VXLAN device: frames for many, and those to addresses without an entry.
const EVERYBODY: Mac = Mac::from_bytes([0; 6]);

/// Frames to 01:80:c2:00:00:0X pass no filter of the bridge's, and would teach it any source address
/// (net/bridge/br_input.c, `br_handle_frame`, `__br_handle_local_finish`).
const NO_LINK_LOCAL_LEARN: BridgeBooleanOptionFlags = BridgeBooleanOptionFlags::NoLinkLocalLearn;

/// A request, and whether it may be refused: because what it takes away is not there, or for whatever reason.
#[derive(Debug)]
pub(crate) struct PlannedRequest {
    pub(crate) request: Request,
    pub(crate) may_be_absent: bool,
    pub(crate) may_fail: bool,
}

impl PlannedRequest {
    pub(crate) fn or_not(self) -> PlannedRequest {
        PlannedRequest { may_fail: true, ..self }
    }
}

pub(crate) fn want(message: Message, flags: u16) -> PlannedRequest {
    PlannedRequest { request: Request::new(message, flags), may_be_absent: false, may_fail: false }
}

pub(crate) fn rid(message: Message) -> PlannedRequest {
    PlannedRequest { may_be_absent: true, ..want(message, 0) }
}

/// Makes a link and marks it. The alias is not taken when a link is made, so it is a request of its own; both go in one
/// send, which the kernel works off in one system call, so that no signal comes between them. A kernel without IPv6
/// refuses any setting of it (EAFNOSUPPORT).
pub(crate) fn create_link(
    link: &Link,
    master: Option<u32>,
    peer: Option<RawFd>,
    ipv6: bool,
) -> Vec<PlannedRequest> {
    let mut make = link_by_name(&link.name);
    make.attributes.push(LinkAttribute::Address(link.mac.bytes().to_vec()));
    make.attributes.push(LinkAttribute::Mtu(first_mtu(link)));
    make.attributes.push(LinkAttribute::LinkInfo(link_info(link, peer)));
    let mut mark = link_by_name(&link.name);
    mark.attributes.push(LinkAttribute::IfAlias(link.alias.to_string()));
    if ipv6 {
        mark.attributes.push(no_automatic_address());
    }
    let mut finish = link_by_name(&link.name);
    finish.attributes.push(LinkAttribute::Mtu(link.mtu.into()));
    finish.attributes.extend(master.map(LinkAttribute::Controller));
    // A tunnel that is not isolated yet would pass on what comes by another one.
    let is_tunnel_port = master.is_some() && link.in_segment;
    set_up(&mut finish, link.up && !is_tunnel_port);
    let mut wishes = vec![
        want(Message::NewLink(make), CREATE),
        want(Message::SetLink(mark), 0),
        want(Message::SetLink(finish), 0),
    ];
    if master.is_some() && (link.hairpin_nat || link.in_segment) {
        wishes.push(port(link_by_name(&link.name), link, link.in_segment));
    }
    if link.up && is_tunnel_port {
        let mut raise = link_by_name(&link.name);
        set_up(&mut raise, true);
        wishes.push(want(Message::SetLink(raise), 0));
    }
    wishes
}

/// Sets a link up.
pub(crate) fn raise_link(index: u32) -> PlannedRequest {
    let mut link = link_by_index(index);
    set_up(&mut link, true);
    want(Message::SetLink(link), 0)
}

/// Whether a port may send a frame back by the way that it came, and whether it leads to other nodes, if that changes. A link that
/// becomes a port does neither (net/bridge/br_if.c, `new_nbp`), and what a port does is only taken of one that is one already
/// (net/core/rtnetlink.c, `rtnl_changelink`).
fn port(mut link: LinkMessage, to: &Link, changes_segment: bool) -> PlannedRequest {
    let mut options = vec![InfoBridgePort::HairpinMode(to.hairpin_nat)];
    if changes_segment {
        options.extend(message::tunnel_port(to.in_segment));
    }
    let data = InfoPortData::BridgePort(options);
    let info = vec![LinkInfo::PortKind(InfoPortKind::Bridge), LinkInfo::PortData(data)];
    link.attributes.push(LinkAttribute::LinkInfo(info));
    want(Message::NewLink(link), 0)
}

/// Whether frames of a bridge pass the rules for IP packets, whatever `net.bridge.bridge-nf-call-iptables` says, and whether it asks
/// its ports which groups they want: on other nodes nobody else does.
fn bridge(link: &Link) -> [InfoBridge; 5] {
    let on = link.hairpin_nat;
    [
        InfoBridge::NfCallIpTables(on),
        InfoBridge::NfCallIp6Tables(on),
        InfoBridge::MulticastQuerier(link.in_segment),
        InfoBridge::MulticastStartupQueryInterval(STARTUP_QUERY_INTERVAL),
        InfoBridge::MulticastStartupQueryCount(STARTUP_QUERIES),
    ]
}

/// Every address on our links is one that we put there.
fn no_automatic_address() -> LinkAttribute {
    let none = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(vec![none])])
}

/// A link is born with an MTU at which it has IPv6, without which the mark is refused (net/core/rtnetlink.c,
/// `validate_linkmsg`). A bridge follows the MTU of its ports until its own is *changed* once (net/bridge/br_device.c,
/// `br_change_mtu`).
fn first_mtu(link: &Link) -> u32 {
    let (mtu, least) = (u32::from(link.mtu), u32::from(Mtu::IPV6_MIN));
    match link.kind {
        LinkKind::Bridge if mtu > least => mtu - 1,
        LinkKind::Bridge if mtu == least => mtu + 1,
        LinkKind::Bridge | LinkKind::Vxlan { .. } | LinkKind::Veth | LinkKind::Tun => mtu.max(least),
    }
}

fn link_info(link: &Link, peer: Option<RawFd>) -> Vec<LinkInfo> {
    match &link.kind {
        LinkKind::Bridge => {
            let options = BridgeBooleanOptions { value: NO_LINK_LOCAL_LEARN, mask: NO_LINK_LOCAL_LEARN };
            let options = [InfoBridge::MultiBoolOpt(options)].into_iter();
            let data = InfoData::Bridge(options.chain(bridge(link)).collect());
            vec![LinkInfo::Kind(InfoKind::Bridge), LinkInfo::Data(data)]
        }
        LinkKind::Vxlan { vni, local, port } => {
            vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(InfoData::Vxlan(vxlan(*vni, *local, *port)))]
        }
        LinkKind::Tun => vec![LinkInfo::Kind(InfoKind::Tun)],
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

/// Changes what differs; what a link is cannot be changed.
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
    let mut wishes = vec![want(Message::SetLink(link), 0)];
    if to.kind == LinkKind::Bridge && (from.hairpin_nat, from.in_segment) != (to.hairpin_nat, to.in_segment) {
        let mut link = link_by_index(index);
        let data = InfoData::Bridge(bridge(to).into());
        let info = vec![LinkInfo::Kind(InfoKind::Bridge), LinkInfo::Data(data)];
        link.attributes.push(LinkAttribute::LinkInfo(info));
        wishes.push(want(Message::NewLink(link), 0));
    }
    // A link that changes its bridge begins anew.
    let is_same = from.master == to.master;
    let changes_segment = (is_same && from.in_segment) != to.in_segment;
    if to.master.is_some() && (changes_segment || (is_same && from.hairpin_nat) != to.hairpin_nat) {
        wishes.push(port(link_by_index(index), to, changes_segment));
    }
    wishes
}

/// Gives a link an ingress qdisc, where classifiers have their place. One of `clsact` would have what leaves by the link pass its
/// other half too.
pub(crate) fn give_ingress(index: u32) -> Request {
    let mut qdisc = TcMessage::default();
    qdisc.header = TcHeader {
        index: index.cast_signed(),
        handle: TcHandle { major: 0xffff, minor: 0 },
        parent: TcHandle::INGRESS,
        ..TcHeader::default()
    };
    qdisc.attributes.push(TcAttribute::Kind("ingress".into()));
    Request::new(Message::NewQueueDiscipline(qdisc), CREATE)
}

/// Takes back a link that was made and could not be finished.
pub(crate) fn unmake_link(name: &IfName) -> Request {
    Request::new(Message::DelLink(link_by_name(name)), 0)
}

pub(crate) fn remove_link(index: u32) -> PlannedRequest {
    rid(Message::DelLink(link_by_index(index)))
}

/// Puts a link into a group, to be removed with it.
pub(crate) fn group_link(index: u32, group: u32) -> PlannedRequest {
    let mut link = link_by_index(index);
    link.attributes.push(LinkAttribute::Group(group));
    PlannedRequest { may_be_absent: true, ..want(Message::SetLink(link), 0) }
}

/// Removes all links of a group at once: the kernel waits for its readers only once (`rtnl_group_dellink`).
pub(crate) fn remove_group(group: u32) -> PlannedRequest {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::Group(group));
    rid(Message::DelLink(link))
}

/// On the loopback interface somebody else's is not taken over.
pub(crate) fn put_address(index: u32, row: &Address) -> Vec<PlannedRequest> {
    let mut address = message::address(index, row.address, row.scope);
    if index != LOOPBACK {
        return vec![want(Message::NewAddress(address), REPLACE)];
    }
    address.attributes.push(message::OURS);
    vec![want(Message::NewAddress(address), CREATE)]
}

pub(crate) fn remove_address(index: u32, row: &Address) -> Vec<PlannedRequest> {
    vec![rid(Message::DelAddress(message::address(index, row.address, row.scope)))]
}

pub(crate) fn put_fdb(index: u32, row: &Fdb) -> Vec<PlannedRequest> {
    vec![want(Message::NewNeighbour(fdb(index, row.mac, row.dst)), REPLACE)]
}

pub(crate) fn remove_fdb(index: u32, row: &Fdb) -> Vec<PlannedRequest> {
    vec![rid(Message::DelNeighbour(fdb(index, row.mac, row.dst)))]
}

/// One destination more: a replacement is refused for what goes to many (drivers/net/vxlan, `vxlan_fdb_update_existing`).
pub(crate) fn put_flood(index: u32, row: &Flood) -> Vec<PlannedRequest> {
    vec![want(Message::NewNeighbour(fdb(index, EVERYBODY, row.dst)), NLM_F_CREATE | NLM_F_APPEND)]
}

pub(crate) fn remove_flood(index: u32, row: &Flood) -> Vec<PlannedRequest> {
    vec![rid(Message::DelNeighbour(fdb(index, EVERYBODY, row.dst)))]
}

fn fdb(index: u32, mac: Mac, dst: IpAddr) -> NeighbourMessage {
    let mut entry = forwarding(index, mac);
    entry.attributes.push(NeighbourAttribute::Destination(NeighbourAddress::Other(octets(dst))));
    entry.header.state = NeighbourState::Other(NUD_PERMANENT_NOARP);
    entry.header.flags = NeighbourFlags::Own;
    entry
}

/// Puts a MAC address behind a port of a bridge.
pub(crate) fn put_port_mac(port: u32, row: &PortMac) -> Vec<PlannedRequest> {
    vec![want(Message::NewNeighbour(port_mac(port, row)), REPLACE)]
}

pub(crate) fn remove_port_mac(port: u32, row: &PortMac) -> Vec<PlannedRequest> {
    vec![rid(Message::DelNeighbour(port_mac(port, row)))]
}

/// A permanent entry would make the address the bridge's own (net/bridge/br_fdb.c, `fdb_add_entry`).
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
    vec![want(Message::NewNeighbour(neighbor(index, row)), REPLACE)]
}

pub(crate) fn remove_neighbor(index: u32, row: &Neighbor) -> Vec<PlannedRequest> {
    vec![rid(Message::DelNeighbour(neighbor(index, row)))]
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
    fn a_kernel_without_ipv6_is_not_spoken_to_of_it() {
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
            let wishes = format!("{:?}", create_link(&link, None, None, ipv6));
            assert_eq!(wishes.contains("AfSpec"), ipv6, "{wishes}");
        }
    }
}
