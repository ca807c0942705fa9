//! Converts routes between rows and rtnetlink messages.

use std::net::IpAddr;
use std::num::NonZeroU8;

use netlink_packet_core::NlasIterator;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteNextHop, RouteNextHopFlags,
    RouteProtocol, RouteScope, RouteType, RouteVia,
};
use tartan_dataplane::reserved::metric;
use tartan_dataplane::{NextHop, NextHops, Route, RouteKey, RouteKind, RouteTable, StepError};
use tartan_model::{Family, IfName, Mtu};

use crate::marks::PROTOCOL;
use crate::message;
use crate::read::{Links, from_route, route_key};
use crate::write::{CREATE, PlannedRequest, REPLACE, plan, plan_removal};

pub(crate) const MAIN_TABLE: u32 = RouteHeader::RT_TABLE_MAIN as u32;

/// Resolves a link name to its index. Fails if the link does not exist.
pub(crate) type LinkIndex<'a> = &'a dyn Fn(&IfName) -> Result<u32, StepError>;

pub(crate) fn create_route(row: &Route, index: LinkIndex<'_>) -> Result<Vec<PlannedRequest>, StepError> {
    Ok(vec![plan(Message::NewRoute(full_route(row, index)?), CREATE)])
}

/// Builds the requests that change a route. An IPv4 route is replaced in place.
///
/// For IPv6, the kernel would replace the first route with that destination and metric, even another program's
/// (net/ipv6/ip6_fib.c, `fib6_add_rt2node`). The route is therefore deleted and added again in one send. A temporary
/// copy of the new route with a higher metric is added first, so that packets always have a route.
pub(crate) fn change_route(
    from: &Route,
    to: &Route,
    index: LinkIndex<'_>,
) -> Result<Vec<PlannedRequest>, StepError> {
    if to.dst.family() == Family::Ipv4 {
        return Ok(vec![plan(Message::NewRoute(full_route(to, index)?), REPLACE)]);
    }
    let temporary = Route { metric: metric::TEMPORARY, ..to.clone() };
    // Ignore a failure here: either adding the new route fails too, or the temporary route already exists.
    let before = create_route(&temporary, index)?.into_iter().map(PlannedRequest::ignore_failure);
    let change = remove_route(from, index).into_iter().chain(create_route(to, index)?);
    Ok(before.chain(change).chain(remove_route(&temporary, index)).collect())
}

/// Builds the request that deletes a route. It specifies the protocol, link and metric, so that it matches no other
/// route to the same destination.
///
/// The next hops of a multipath route are omitted: for IPv6 the kernel would delete only the listed ones
/// (net/ipv6/route.c, `ip6_route_del`), and some may already be gone.
pub(crate) fn remove_route(row: &Route, index: LinkIndex<'_>) -> Vec<PlannedRequest> {
    let mut route = base_route(row);
    // This scope matches routes of any scope (net/ipv4/fib_trie.c, `fib_table_delete`).
    route.header.scope = RouteScope::NoWhere;
    if let RouteKind::Link { link } | RouteKind::Foreign { link, .. } = &row.kind {
        route.attributes.extend(index(link).ok().map(RouteAttribute::Oif));
    }
    if let [NextHop { link, gateway, .. }] = row.next_hops() {
        route.attributes.extend(index(link).ok().map(RouteAttribute::Oif));
        route.attributes.push(gateway_attribute(row, *gateway));
    }
    vec![plan_removal(Message::DelRoute(route))]
}

fn full_route(row: &Route, index: LinkIndex<'_>) -> Result<RouteMessage, StepError> {
    let mut route = base_route(row);
    route.attributes.extend(row.source.map(|source| RouteAttribute::PrefSource(source.into())));
    match &row.kind {
        RouteKind::Link { link } => {
            route.header.scope = RouteScope::Link;
            route.attributes.push(RouteAttribute::Oif(index(link)?));
        }
        RouteKind::Via { next_hops } => add_next_hops(&mut route, row, next_hops, index)?,
        RouteKind::Blackhole | RouteKind::Foreign { .. } => {}
    }
    route.attributes.extend(row.mtu.map(|mtu| RouteAttribute::Metrics(metrics(row.dst.family(), mtu))));
    Ok(route)
}

/// Adds the next hops to a route message. A single next hop is not encoded as RTA_MULTIPATH, which a kernel without
/// CONFIG_IP_ROUTE_MULTIPATH rejects.
fn add_next_hops(
    route: &mut RouteMessage,
    row: &Route,
    next_hops: &[NextHop],
    index: LinkIndex<'_>,
) -> Result<(), StepError> {
    if let [NextHop { link, gateway, .. }] = next_hops {
        route.header.flags = RouteFlags::Onlink;
        route.attributes.extend([RouteAttribute::Oif(index(link)?), gateway_attribute(row, *gateway)]);
        return Ok(());
    }
    let hop = |NextHop { link, gateway, weight }: &NextHop| {
        let mut hop = RouteNextHop::default();
        hop.flags = RouteNextHopFlags::Onlink;
        // struct rtnexthop stores the weight minus one (linux/rtnetlink.h).
        hop.hops = weight.get() - 1;
        hop.interface_index = index(link)?;
        hop.attributes.push(gateway_attribute(row, *gateway));
        Ok(hop)
    };
    let next_hops: Result<Vec<RouteNextHop>, StepError> = next_hops.iter().map(hop).collect();
    route.attributes.push(RouteAttribute::MultiPath(next_hops?));
    Ok(())
}

fn gateway_attribute(row: &Route, gateway: IpAddr) -> RouteAttribute {
    match gateway {
        IpAddr::V6(v6) if row.dst.family() == Family::Ipv4 => RouteAttribute::Via(RouteVia::Inet6(v6)),
        _ => RouteAttribute::Gateway(gateway.into()),
    }
}

/// Returns the metrics that set a route's MTU. The MTU is locked for IPv6 only.
///
/// IPv4 forwarding always honors the route MTU (`ip_dst_mtu_maybe_forward`, include/net/ip.h), but IPv6 forwarding
/// honors it only if it is locked (`ip6_dst_mtu_maybe_forward`, include/net/ip6_route.h). Locking it for IPv4 would
/// allow locally generated packets to be fragmented.
fn metrics(family: Family, mtu: Mtu) -> Vec<RouteMetric> {
    /// The number of the MTU metric (linux/rtnetlink.h). The lock attribute is a bit mask of metric numbers.
    const RTAX_MTU: u32 = 2;
    let lock = match family {
        Family::Ipv4 => None,
        Family::Ipv6 => Some(RouteMetric::Lock(1 << RTAX_MTU)),
    };
    lock.into_iter().chain([RouteMetric::Mtu(mtu.into())]).collect()
}

fn base_route(row: &Route) -> RouteMessage {
    let mut route = message::route(&row.dst);
    let protocol = if let RouteKind::Foreign { protocol, .. } = row.kind { protocol } else { PROTOCOL };
    route.header.protocol = protocol.into();
    route.header.kind = match row.kind {
        RouteKind::Blackhole => RouteType::BlackHole,
        RouteKind::Link { .. } | RouteKind::Via { .. } | RouteKind::Foreign { .. } => RouteType::Unicast,
    };
    if !row.table.is_main() {
        route.header.table = RouteHeader::RT_TABLE_UNSPEC;
        route.attributes.push(RouteAttribute::Table(row.table.id()));
    }
    if row.metric != 0 {
        route.attributes.push(RouteAttribute::Priority(row.metric));
    }
    route
}

/// Returns true if a route's outgoing link belongs to Tartan. Reads only RTA_OIF instead of parsing the whole message.
pub(crate) fn uses_owned_link(message: &crate::Message<'_>, links: &Links) -> bool {
    number_attribute(message, libc::RTA_OIF).is_some_and(|index| links.ours(index).is_some())
}

/// Returns a route's table, if Tartan writes to it. Reads only RTA_TABLE instead of parsing the whole message.
pub(crate) fn known_table(message: &crate::Message<'_>) -> Option<RouteTable> {
    RouteTable::new(number_attribute(message, libc::RTA_TABLE)?)
}

fn number_attribute(message: &crate::Message<'_>, kind: u16) -> Option<u32> {
    /// Size of struct rtmsg (linux/rtnetlink.h).
    const RTMSG_LEN: usize = 12;
    let attributes = NlasIterator::new(message.payload.get(RTMSG_LEN..)?);
    let found = attributes.filter_map(Result::ok).find(|one| one.kind() == kind)?;
    found.value().try_into().ok().map(u32::from_ne_bytes)
}

/// Returns the key of a route. Returns `None` if Tartan never writes to the route's table.
pub(crate) fn key(message: &RouteMessage) -> Option<RouteKey> {
    let (dst, metric) = route_key(message)?;
    Some(RouteKey { dst, metric, table: RouteTable::new(table(message))? })
}

impl Links {
    /// Converts a foreign route on one of Tartan's links to a row, if Tartan should remove it. That applies to routes
    /// added by an administrator or by a network configuration tool.
    ///
    /// Routes created by the kernel are kept, because they disappear with their address. Routes via a gateway are kept
    /// unless the link is a tunnel, because a pod on a bridge may legitimately act as a router.
    pub(crate) fn foreign_route(&self, message: &RouteMessage) -> Option<Route> {
        // The protocols of routing daemons are not listed, because a daemon would just add its route again.
        const REMOVABLE_PROTOCOLS: [RouteProtocol; 4] =
            [RouteProtocol::Boot, RouteProtocol::Static, RouteProtocol::Dhcp, RouteProtocol::Ra];
        if !REMOVABLE_PROTOCOLS.contains(&message.header.protocol)
            || !self.is_node()
            || table(message) != MAIN_TABLE
        {
            return None;
        }
        let protocol = u8::from(message.header.protocol);
        let link = message.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Oif(index) => self.ours(*index).cloned(),
            _ => None,
        })?;
        let is_tunnel = link.as_str().contains('.');
        if message.header.kind != RouteType::Unicast || gateway(&message.attributes).is_some() && !is_tunnel {
            return None;
        }
        // The delete request specifies only destination, metric and link, so it cannot match these kinds of route.
        let uses_nexthop_object =
            message.attributes.iter().any(|attribute| matches!(attribute, RouteAttribute::NhId(_)));
        if uses_nexthop_object || message.header.tos != 0 || message.header.source_prefix_length != 0 {
            return None;
        }
        let (dst, metric) = route_key(message)?;
        Some(Route { metric, ..Route::new(dst, RouteKind::Foreign { link, protocol }) })
    }

    /// Converts a route to a row. Returns `None` if the route is not marked as Tartan's, or if Tartan could not have
    /// created it.
    pub(crate) fn route(&self, message: &RouteMessage) -> Option<Route> {
        if u8::from(message.header.protocol) != PROTOCOL {
            return None;
        }
        let RouteKey { dst, metric, table } = key(message)?;
        let mut source = None;
        let mut mtu = None;
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Metrics(metrics) => mtu = mtu_of(metrics),
                RouteAttribute::PrefSource(address) => source = from_route(address),
                _ => {}
            }
        }
        let kind = match message.header.kind {
            RouteType::BlackHole => RouteKind::Blackhole,
            RouteType::Unicast => self.unicast(&message.attributes)?,
            _ => return None,
        };
        Some(Route { dst, metric, kind, source, mtu, table })
    }

    /// Reads a unicast route's next hops, either from RTA_MULTIPATH or, for a single hop, from the top-level
    /// attributes.
    fn unicast(&self, attributes: &[RouteAttribute]) -> Option<RouteKind> {
        let multipath = attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::MultiPath(hops) => Some(hops),
            _ => None,
        });
        if let Some(hops) = multipath {
            let hops: Option<Vec<NextHop>> = hops.iter().map(|hop| self.next_hop(hop)).collect();
            return Some(RouteKind::Via { next_hops: NextHops::new(hops?)? });
        }
        let link = attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Oif(index) => self.name(*index).cloned(),
            _ => None,
        })?;
        Some(match gateway(attributes) {
            Some(gateway) => RouteKind::via(gateway, link),
            None => RouteKind::Link { link },
        })
    }

    fn next_hop(&self, hop: &RouteNextHop) -> Option<NextHop> {
        let link = self.name(hop.interface_index)?.clone();
        // struct rtnexthop stores the weight minus one (linux/rtnetlink.h).
        let weight = NonZeroU8::MIN.saturating_add(hop.hops);
        Some(NextHop { weight, ..NextHop::new(gateway(&hop.attributes)?, link) })
    }
}

pub(crate) fn gateway(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => from_route(address),
        RouteAttribute::Via(RouteVia::Inet6(address)) => Some(IpAddr::V6(*address)),
        _ => None,
    })
}

/// Returns a route's table ID. The attribute takes precedence, because the header field cannot hold IDs above 255.
pub(crate) fn table(message: &RouteMessage) -> u32 {
    let attribute = message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Table(table) => Some(*table),
        _ => None,
    });
    attribute.unwrap_or(message.header.table.into())
}

fn mtu_of(metrics: &[RouteMetric]) -> Option<Mtu> {
    metrics.iter().find_map(|metric| match metric {
        RouteMetric::Mtu(bytes) => (*bytes).try_into().ok(),
        _ => None,
    })
}
