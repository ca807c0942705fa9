//! Converts the kernel's link, address, neighbor and FDB messages to rows, and caches the table of links.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope};
use netlink_packet_route::link::{
    InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoVxlan, LinkAttribute, LinkFlags,
    LinkInfo as InfoAttribute, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use tartan_dataplane::{
    Address, Fdb, Flood, ForeignLink, Key, Link, LinkKind, Neighbor, PortMac, Row, Scope,
};
use tartan_model::{Cidr, Family, IfName, InterfaceAddress, Mac};

use crate::marks::{LOOPBACK, Marks, PROTOCOL};
use crate::message;
use crate::rtnl::Message;

/// A parsed link message.
#[derive(Debug, Clone)]
pub(crate) struct LinkInfo {
    pub(crate) index: u32,
    pub(crate) name: IfName,
    alias: String,
    pub(crate) up: bool,
    pub(crate) has_carrier: bool,
    pub(crate) mtu: u32,
    pub(crate) mac: Option<Mac>,
    pub(crate) kind: Option<LinkKind>,
    pub(crate) master: Option<u32>,
    hairpin_nat: bool,
    pub(crate) in_segment: bool,
    /// `None` if the link has the default size.
    gso_max_size: Option<u32>,
    pub(crate) group: u32,
}

/// The cached properties of a link, whether or not Tartan owns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LinkSummary {
    pub(crate) name: IfName,
    pub(crate) ours: bool,
    pub(crate) up: bool,
    pub(crate) mtu: u32,
    pub(crate) mac: Option<Mac>,
    pub(crate) kind: Option<LinkKind>,
}

/// Cache of all links by index, used to resolve the link indexes in other messages.
#[derive(Debug)]
pub(crate) struct Links {
    marks: Marks,
    known: HashMap<u32, LinkSummary>,
}

impl Links {
    pub(crate) fn new(marks: Marks) -> Links {
        Links { marks, known: HashMap::new() }
    }

    pub(crate) fn clear(&mut self) {
        self.known.clear();
    }

    /// Adds or updates a link. Returns the previous entry for its index.
    pub(crate) fn insert(&mut self, seen: &LinkInfo) -> Option<LinkSummary> {
        let ours = self.is_ours(seen);
        self.known.insert(seen.index, LinkSummary::new(seen, ours))
    }

    pub(crate) fn remove(&mut self, index: u32) -> Option<LinkSummary> {
        self.known.remove(&index)
    }

    pub(crate) fn name(&self, index: u32) -> Option<&IfName> {
        self.known.get(&index).map(|known| &known.name)
    }

    pub(crate) fn summary(&self, index: u32) -> Option<&LinkSummary> {
        self.known.get(&index)
    }

    /// Returns the names and indexes of all links.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = (&IfName, u32)> {
        self.known.iter().map(|(index, known)| (&known.name, *index))
    }

    /// Returns the name of a link if Tartan owns it.
    pub(crate) fn ours(&self, index: u32) -> Option<&IfName> {
        self.known.get(&index).filter(|known| known.ours).map(|known| &known.name)
    }

    pub(crate) fn owned_matching(&self, predicate: impl Fn(&IfName) -> bool) -> impl Iterator<Item = u32> {
        let ours = self.known.iter().filter(move |(_, known)| known.ours && predicate(&known.name));
        ours.map(|(index, _)| *index)
    }

    /// Returns true if Tartan uses this link name, regardless of the link's alias.
    pub(crate) fn is_our_name(&self, name: &IfName) -> bool {
        self.marks.is_our_name(name)
    }

    /// Returns true if a link could be the uplink: it is unknown, or its name is not one of Tartan's.
    pub(crate) fn is_underlay(&self, index: u32) -> bool {
        self.name(index).is_none_or(|name| !self.is_our_name(name))
    }

    pub(crate) fn foreign(&self) -> impl Iterator<Item = (IfName, ForeignLink)> {
        self.known
            .values()
            .filter(|known| !known.ours)
            .map(|known| (known.name.clone(), ForeignLink { up: known.up }))
    }

    pub(crate) fn is_ours(&self, seen: &LinkInfo) -> bool {
        self.row(seen).is_some()
    }

    /// Converts a link to a row. Returns `None` if the link is not marked as Tartan's, or if Tartan could not have
    /// created it.
    pub(crate) fn row(&self, seen: &LinkInfo) -> Option<Link> {
        if !seen.is_marked(&self.marks) {
            return None;
        }
        let (kind, alias) = match self.marks {
            Marks::Node => (seen.kind.clone()?, seen.alias.clone()),
            Marks::Pod(_) => (LinkKind::Veth, String::new()),
        };
        let no_mac = matches!(kind, LinkKind::Tun | LinkKind::WireGuard).then_some(Mac::from_bytes([0; 6]));
        Some(Link {
            name: seen.name.clone(),
            kind,
            mac: seen.mac.or(no_mac)?,
            mtu: seen.mtu.try_into().ok()?,
            up: seen.up,
            master: seen.master.and_then(|index| self.name(index).cloned()),
            hairpin_nat: seen.hairpin_nat,
            in_segment: seen.in_segment,
            // Ignored on a node, where a bridge inherits the value from its ports.
            gso_max_size: seen.gso_max_size.filter(|_| !self.is_node()),
            alias: alias.into(),
            peer: None,
        })
    }

    /// Returns true if these are the links of a node rather than a pod.
    pub(crate) fn is_node(&self) -> bool {
        self.marks == Marks::Node
    }

    /// Returns true if the link is a node's loopback interface.
    pub(crate) fn is_loopback(&self, index: u32) -> bool {
        self.is_node() && index == LOOPBACK
    }

    /// Converts an address to a row. Returns `None` if neither the address nor its link is marked as Tartan's, and for
    /// a link-local address that the kernel generated in a pod.
    pub(crate) fn address(&self, message: &AddressMessage) -> Option<Address> {
        let index = message.header.index;
        let is_marked = || self.is_loopback(index) && message.attributes.contains(&message::OWNER_PROTOCOL);
        let link = self.ours(index).or_else(|| self.name(index).filter(|_| is_marked()))?;
        let address = interface_address(message)?;
        if matches!(self.marks, Marks::Pod(_)) && is_automatic(message, address.address()) {
            return None;
        }
        let scope = match message.header.scope {
            AddressScope::Link => Scope::Link,
            AddressScope::Host => Scope::Host,
            _ => Scope::Global,
        };
        Some(Address { link: link.clone(), address, scope })
    }

    /// Returns the key of a neighbor entry on one of Tartan's links, and also its row if Tartan created the entry.
    pub(crate) fn neighbor(&self, message: &NeighbourMessage) -> Option<(Key, Option<Neighbor>)> {
        let link = self.ours(message.header.ifindex)?;
        let mut address = None;
        let mut mac = None;
        let mut ours = message.header.state == NeighbourState::Permanent;
        let mut protocol = None;
        for attribute in &message.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => {
                    address = Some(IpAddr::V4(*v4))
                }
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => {
                    address = Some(IpAddr::V6(*v6))
                }
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = to_mac(bytes),
                NeighbourAttribute::Protocol(number) => protocol = Some(u8::from(*number)),
                _ => {}
            }
        }
        ours &= protocol == Some(PROTOCOL);
        let address = address?;
        let row = mac.filter(|_| ours).map(|mac| Neighbor { link: link.clone(), address, mac });
        Some((Key::Neighbor(link.clone(), address), row))
    }

    /// Converts an FDB entry to a row. Returns `None` unless it is an entry of one of Tartan's VXLAN devices or a
    /// static entry of one of Tartan's bridges. The dump of a VXLAN device that is a bridge port contains both kinds.
    pub(crate) fn fdb(&self, message: &NeighbourMessage) -> Option<Row> {
        let link = self.ours(message.header.ifindex)?.clone();
        let mut dst = None;
        let mut mac = None;
        let mut bridge = None;
        for attribute in &message.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => dst = to_address(bytes),
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = to_mac(bytes),
                NeighbourAttribute::Controller(index) => bridge = Some(*index),
                // A bridge duplicates each entry for its ports' default VLAN. VLAN filtering is not used, so skip the
                // duplicate.
                NeighbourAttribute::Vlan(_) => return None,
                _ => {}
            }
        }
        let mac = mac?;
        if let Some(bridge) = bridge {
            let is_static = message.header.state == NeighbourState::Noarp;
            let bridge = self.ours(bridge).filter(|_| is_static)?.clone();
            return Some(Row::PortMac(PortMac { bridge, mac, port: link }));
        }
        let dst = dst.filter(|_| message.header.flags.contains(NeighbourFlags::Own))?;
        Some(match mac.bytes() {
            [0, 0, 0, 0, 0, 0] => Row::Flood(Flood { link, dst }),
            _ => Row::Fdb(Fdb { link, mac, dst }),
        })
    }
}

impl LinkSummary {
    pub(crate) fn new(seen: &LinkInfo, ours: bool) -> LinkSummary {
        LinkSummary {
            name: seen.name.clone(),
            ours,
            up: seen.up,
            mtu: seen.mtu,
            mac: seen.mac,
            kind: seen.kind.clone(),
        }
    }
}

impl LinkInfo {
    /// Returns true if this type of link connects a container (veth) or a virtual machine (TAP).
    pub(crate) fn leads_to_guest(&self) -> bool {
        matches!(self.kind, Some(LinkKind::Veth | LinkKind::Tun))
    }

    /// Returns true if the link is marked as Tartan's, whatever its type. The TUN/TAP devices of the userspace tunnel
    /// (the sleeve) are recognized by name, because their alias is set only after they are created.
    pub(crate) fn is_marked(&self, marks: &Marks) -> bool {
        let has_name = [IfName::SLEEVE, IfName::SEGMENT].contains(&self.name);
        let is_sleeve = *marks == Marks::Node && has_name && self.kind == Some(LinkKind::Tun);
        is_sleeve || marks.is_ours(&self.name, &self.alias)
    }

    /// Extracts a link's properties. Returns `None` if its name is not a valid [`IfName`]; Tartan ignores such links.
    pub(crate) fn of(message: &LinkMessage) -> Option<LinkInfo> {
        let mut seen = LinkInfo {
            index: message.header.index,
            name: message.attributes.iter().find_map(|attribute| match attribute {
                LinkAttribute::IfName(name) => name.parse().ok(),
                _ => None,
            })?,
            alias: String::new(),
            up: message.header.flags.contains(LinkFlags::Up),
            has_carrier: message.header.flags.contains(LinkFlags::LowerUp),
            mtu: 0,
            mac: None,
            kind: None,
            master: None,
            hairpin_nat: false,
            in_segment: false,
            gso_max_size: None,
            group: 0,
        };
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfAlias(alias) => seen.alias.clone_from(alias),
                LinkAttribute::Mtu(mtu) => seen.mtu = *mtu,
                LinkAttribute::Address(bytes) => seen.mac = to_mac(bytes),
                LinkAttribute::LinkInfo(infos) => {
                    seen.kind = link_kind(infos);
                    seen.hairpin_nat = is_hairpin_nat(infos);
                    // `seen.mac` is already set: the kernel emits the address first (net/core/rtnetlink.c,
                    // `rtnl_fill_ifinfo`).
                    seen.in_segment = is_in_segment(infos, seen.mac);
                }
                LinkAttribute::Controller(index) => seen.master = Some(*index),
                LinkAttribute::GsoMaxSize(size) => {
                    seen.gso_max_size = (*size != message::GSO_MAX_SIZE).then_some(*size);
                }
                LinkAttribute::Group(group) => seen.group = *group,
                _ => {}
            }
        }
        Some(seen)
    }

    /// Parses a link from a reply to a dump or a query.
    pub(crate) fn read(message: &Message<'_>) -> Option<LinkInfo> {
        match message.parse().ok()? {
            RouteNetlinkMessage::NewLink(link) => LinkInfo::of(&link),
            _ => None,
        }
    }
}

fn link_kind(infos: &[InfoAttribute]) -> Option<LinkKind> {
    let kind = infos.iter().find_map(|info| match info {
        InfoAttribute::Kind(kind) => Some(kind),
        _ => None,
    })?;
    match kind {
        InfoKind::Veth => Some(LinkKind::Veth),
        InfoKind::Bridge => Some(LinkKind::Bridge),
        InfoKind::Tun => Some(LinkKind::Tun),
        InfoKind::Wireguard => Some(LinkKind::WireGuard),
        InfoKind::Vxlan => infos.iter().find_map(|info| match info {
            InfoAttribute::Data(InfoData::Vxlan(data)) => vxlan(data),
            _ => None,
        }),
        _ => None,
    }
}

/// Derives [`Link::hairpin_nat`] from a link's attributes. A kernel without CONFIG_BRIDGE_NETFILTER omits the bridge
/// options, which then count as enabled.
fn is_hairpin_nat(infos: &[InfoAttribute]) -> bool {
    infos.iter().any(|info| match info {
        InfoAttribute::Data(InfoData::Bridge(data)) => data.iter().all(|option| match option {
            InfoBridge::NfCallIpTables(on) | InfoBridge::NfCallIp6Tables(on) => *on,
            _ => true,
        }),
        InfoAttribute::PortData(InfoPortData::BridgePort(data)) => {
            data.iter().any(|option| matches!(option, InfoBridgePort::HairpinMode(true)))
        }
        _ => false,
    })
}

/// Derives [`Link::in_segment`] from a link's attributes. Every option must match, so that a partly configured link is
/// configured again.
///
/// A kernel without CONFIG_BRIDGE_IGMP_SNOOPING omits the querier and multicast router options, but always reports the
/// others (net/bridge/br_netlink.c, `br_fill_info` and `br_port_fill_attrs`). On such a kernel, a segment's bridge is
/// recognized by its MAC address.
fn is_in_segment(infos: &[InfoAttribute], mac: Option<Mac>) -> bool {
    infos.iter().any(|info| match info {
        InfoAttribute::Data(InfoData::Bridge(data)) => {
            let querier = data.iter().find_map(|option| match option {
                InfoBridge::MulticastQuerier(on) => Some(*on),
                _ => None,
            });
            querier.unwrap_or(mac == Some(Mac::GATEWAY))
        }
        InfoAttribute::PortData(InfoPortData::BridgePort(data)) => {
            let is_router = |option: &InfoBridgePort| matches!(option, InfoBridgePort::MulticastRouter(_));
            let reports_router = data.iter().any(is_router);
            let has =
                |option: &InfoBridgePort| data.contains(option) || (is_router(option) && !reports_router);
            message::tunnel_port(true).iter().all(has)
        }
        _ => false,
    })
}

fn vxlan(data: &[InfoVxlan]) -> Option<LinkKind> {
    let mut vni = None;
    // Tartan always sets a local address, so this default never matches a desired device.
    let mut local = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    let mut port = 0;
    for attribute in data {
        match attribute {
            InfoVxlan::Id(id) => vni = (*id).try_into().ok(),
            InfoVxlan::Local(address) => local = IpAddr::V4(*address),
            InfoVxlan::Local6(address) => local = IpAddr::V6(*address),
            InfoVxlan::Port(number) => port = *number,
            _ => {}
        }
    }
    Some(LinkKind::Vxlan { vni: vni?, local, port })
}

/// Returns the local address in an address message. On a point-to-point link, IFA_LOCAL is the local address and
/// IFA_ADDRESS is the peer's (rtnetlink(7)).
pub(crate) fn interface_address(message: &AddressMessage) -> Option<InterfaceAddress> {
    let mut found = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(address) => found = Some(*address),
            AddressAttribute::Address(address) if found.is_none() => found = Some(*address),
            _ => {}
        }
    }
    InterfaceAddress::new(found?, message.header.prefix_len)
}

/// Returns all flags of an address. The header holds only the low eight bits, so the attribute takes precedence.
pub(crate) fn address_flags(message: &AddressMessage) -> AddressFlags {
    message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            AddressAttribute::Flags(flags) => Some(*flags),
            _ => None,
        })
        .unwrap_or(AddressFlags::from_bits_retain(message.header.flags.bits().into()))
}

/// Returns true for a link-local address that the kernel generated. Tartan always sets IFA_F_NODAD, and the kernel
/// never does.
fn is_automatic(message: &AddressMessage, address: IpAddr) -> bool {
    match address {
        IpAddr::V6(v6) => v6.is_unicast_link_local() && !address_flags(message).contains(AddressFlags::Nodad),
        IpAddr::V4(_) => false,
    }
}

/// Returns a route's destination and metric, which together identify its row.
pub(crate) fn route_key(message: &RouteMessage) -> Option<(Cidr, u32)> {
    let family = u8::from(message.header.address_family);
    let family = if family == libc::AF_INET as u8 { Family::Ipv4 } else { Family::Ipv6 };
    let mut dst = Cidr::everything(family).first();
    let mut metric = 0;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => dst = from_route(address)?,
            RouteAttribute::Priority(priority) => metric = *priority,
            _ => {}
        }
    }
    Some((Cidr::containing(dst, message.header.destination_prefix_length)?, metric))
}

/// Returns the index of a route's outgoing link. For a multipath route, this is the first next hop's link.
pub(crate) fn oif(message: &RouteMessage) -> Option<u32> {
    message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        RouteAttribute::MultiPath(hops) => hops.first().map(|hop| hop.interface_index),
        _ => None,
    })
}

pub(crate) fn from_route(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}

pub(crate) fn to_mac(bytes: &[u8]) -> Option<Mac> {
    bytes.try_into().ok().map(Mac::from_bytes)
}

fn to_address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(IpAddr::from(v4));
    }
    <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_is_detected_without_multicast_snooping() {
        let port = |options: &[InfoBridgePort]| {
            let data = InfoPortData::BridgePort(options.to_vec());
            is_in_segment(&[InfoAttribute::PortData(data)], None)
        };
        let [all, other] = [true, false].map(message::tunnel_port);
        assert!(port(&all) && port(&all[..3]) && !port(&all[1..]) && !port(&other));
        assert!(
            !port(&[&all[..3], &other[3..]].concat()),
            "the port is reported as not being a multicast router"
        );

        let bridge = |options: &[InfoBridge], mac| {
            is_in_segment(&[InfoAttribute::Data(InfoData::Bridge(options.to_vec()))], Some(mac))
        };
        let other = Mac::from_bytes([2, 0, 0, 0, 0, 1]);
        assert!(bridge(&[], Mac::GATEWAY) && !bridge(&[], other));
        assert!(bridge(&[InfoBridge::MulticastQuerier(true)], other));
        assert!(!bridge(&[InfoBridge::MulticastQuerier(false)], Mac::GATEWAY));
    }
}
