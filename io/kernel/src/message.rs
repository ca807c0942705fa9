//! Constructors for the rtnetlink messages and attributes that several modules share.

use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressMessage, AddressProtocol, AddressScope,
};
use netlink_packet_route::link::{
    BridgeMulticastRouterType, InfoBridgePort, LinkAttribute, LinkExtentMask, LinkMessage,
};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage};
use tartan_dataplane::Scope;
use tartan_model::{Cidr, Family, IfName, InterfaceAddress};

use crate::marks::PROTOCOL;

/// The default `gso_max_size` of a new link (include/linux/netdevice.h, `GSO_LEGACY_MAX_SIZE`).
pub(crate) const GSO_MAX_SIZE: u32 = 65_536;

pub(crate) fn family(family: Family) -> AddressFamily {
    match family {
        Family::Ipv4 => AddressFamily::Inet,
        Family::Ipv6 => AddressFamily::Inet6,
    }
}

/// Builds a link message that identifies the link by name.
pub(crate) fn link_by_name(name: &IfName) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::IfName(name.to_string()));
    message
}

/// Builds a link message that identifies the link by index.
pub(crate) fn link_by_index(index: u32) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message
}

/// Builds a query for one link, without its statistics.
pub(crate) fn lookup(name: &IfName) -> LinkMessage {
    let mut message = link_by_name(name);
    message.attributes.push(skip_statistics());
    message
}

/// Returns the attribute that omits statistics from link replies. They make up half of each reply and are not needed.
pub(crate) fn skip_statistics() -> LinkAttribute {
    LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats])
}

/// Returns the bridge port options for a tunnel to other nodes or, if `is_tunnel` is false, for an ordinary port. See
/// [`tartan_dataplane::Link::in_segment`].
pub(crate) fn tunnel_port(is_tunnel: bool) -> [InfoBridgePort; 4] {
    let router = match is_tunnel {
        true => BridgeMulticastRouterType::Permanent,
        false => BridgeMulticastRouterType::Auto,
    };
    [
        InfoBridgePort::Isolated(is_tunnel),
        InfoBridgePort::Learning(!is_tunnel),
        InfoBridgePort::NeighSupress(is_tunnel),
        InfoBridgePort::MulticastRouter(router),
    ]
}

/// The attribute that marks an address on the loopback interface as Tartan's.
pub(crate) const OWNER_PROTOCOL: AddressAttribute =
    AddressAttribute::Protocol(AddressProtocol::Other(PROTOCOL));

/// Builds an address message. `scope` applies only to IPv4.
pub(crate) fn address(link: u32, address: InterfaceAddress, scope: Scope) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address.family());
    message.header.prefix_len = address.length();
    message.header.index = link;
    message.attributes.push(AddressAttribute::Local(address.address()));
    message.attributes.push(AddressAttribute::Address(address.address()));
    match address.family() {
        Family::Ipv4 => {
            message.header.scope = match scope {
                Scope::Global => AddressScope::Universe,
                Scope::Link => AddressScope::Link,
                Scope::Host => AddressScope::Host,
            };
        }
        Family::Ipv6 => message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad)),
    }
    message
}

/// Builds a message for a route to `dst` in the main table.
pub(crate) fn route(dst: &Cidr) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(dst.family());
    message.header.destination_prefix_length = dst.length();
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    if dst.length() > 0 {
        message.attributes.push(RouteAttribute::Destination(dst.first().into()));
    }
    message
}
