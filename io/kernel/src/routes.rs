//! Routes: from rows to the kernel's messages and back.

use std::net::IpAddr;
use std::num::NonZeroU8;

use netlink_packet_core::NlasIterator;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteNextHop, RouteNextHopFlags,
    RouteProtocol, RouteScope, RouteType, RouteVia,
};
use tartan_dataplane::{NextHop, NextHops, Route, RouteKind, StepError};
use tartan_model::{Family, IfName, Mtu};

use crate::marks::PROTOCOL;
use crate::message;
use crate::read::{Links, from_route, route_key};
use crate::write::{CREATE, PlannedRequest, REPLACE, rid, want};

const MAIN_TABLE: u32 = RouteHeader::RT_TABLE_MAIN as u32;

/// Looks up the index of a link; an error if the kernel does not have it.
pub(crate) type LinkIndex<'a> = &'a dyn Fn(&IfName) -> Result<u32, StepError>;

pub(crate) fn create_route(row: &Route, index: LinkIndex<'_>) -> Result<Vec<PlannedRequest>, StepError> {
    Ok(vec![want(Message::NewRoute(full_route(row, index)?), CREATE)])
}

/// The metric of the route that stands in while one of IPv6 goes and comes: behind every other.
const STAND_IN: u32 = 8499;

/// Replaces in place what can be: for IPv6 the kernel would take the first route with that destination and metric,
/// whosever it is (net/ipv6/ip6_fib.c, `fib6_add_rt2node`), so there ours goes and comes in one send. No packet is
/// without a way meanwhile, as the new one stands behind it first with another metric.
pub(crate) fn change_route(
    from: &Route,
    to: &Route,
    index: LinkIndex<'_>,
) -> Result<Vec<PlannedRequest>, StepError> {
    if to.dst.family() == Family::Ipv4 {
        return Ok(vec![want(Message::NewRoute(full_route(to, index)?), REPLACE)]);
    }
    let stand_in = Route { metric: STAND_IN, ..to.clone() };
    // Where it cannot be made, the new one cannot be made either, or one stands there already.
    let before = create_route(&stand_in, index)?.into_iter().map(PlannedRequest::or_not);
    let change = remove_route(from, index).into_iter().chain(create_route(to, index)?);
    Ok(before.chain(change).chain(remove_route(&stand_in, index)).collect())
}

/// Names protocol, link and metric, so that no other route to that destination is taken for ours. Several next hops are
/// not named: of an IPv6 route only the named ones would be removed (net/ipv6/route.c, `ip6_route_del`), and some may be
/// gone.
pub(crate) fn remove_route(row: &Route, index: LinkIndex<'_>) -> Vec<PlannedRequest> {
    let mut route = base_route(row);
    // Any scope (net/ipv4/fib_trie.c, `fib_table_delete`).
    route.header.scope = RouteScope::NoWhere;
    if let RouteKind::Link { link } | RouteKind::Foreign { link, .. } = &row.kind {
        route.attributes.extend(index(link).ok().map(RouteAttribute::Oif));
    }
    if let [NextHop { link, gateway, .. }] = row.next_hops() {
        route.attributes.extend(index(link).ok().map(RouteAttribute::Oif));
        route.attributes.push(router(row, *gateway));
    }
    vec![rid(Message::DelRoute(route))]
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

/// A single next hop is not written as one of several, which a kernel without CONFIG_IP_ROUTE_MULTIPATH refuses.
fn add_next_hops(
    route: &mut RouteMessage,
    row: &Route,
    next_hops: &[NextHop],
    index: LinkIndex<'_>,
) -> Result<(), StepError> {
    if let [NextHop { link, gateway, .. }] = next_hops {
        route.header.flags = RouteFlags::Onlink;
        route.attributes.extend([RouteAttribute::Oif(index(link)?), router(row, *gateway)]);
        return Ok(());
    }
    let hop = |NextHop { link, gateway, weight }: &NextHop| {
        let mut hop = RouteNextHop::default();
        hop.flags = RouteNextHopFlags::Onlink;
        // struct rtnexthop has the weight less one (linux/rtnetlink.h).
        hop.hops = weight.get() - 1;
        hop.interface_index = index(link)?;
        hop.attributes.push(router(row, *gateway));
        Ok(hop)
    };
    let next_hops: Result<Vec<RouteNextHop>, StepError> = next_hops.iter().map(hop).collect();
    route.attributes.push(RouteAttribute::MultiPath(next_hops?));
    Ok(())
}

fn router(row: &Route, gateway: IpAddr) -> RouteAttribute {
    match gateway {
        IpAddr::V6(v6) if row.dst.family() == Family::Ipv4 => RouteAttribute::Via(RouteVia::Inet6(v6)),
        _ => RouteAttribute::Gateway(gateway.into()),
    }
}

/// IPv4 goes by a route's MTU also when it forwards (`ip_dst_mtu_maybe_forward`, include/net/ip.h), IPv6 only by a locked
/// one (`ip6_dst_mtu_maybe_forward`, include/net/ip6_route.h). A locked one would let the node's own IPv4 packets be
/// fragmented.
fn metrics(family: Family, mtu: Mtu) -> Vec<RouteMetric> {
    /// RTAX_MTU (linux/rtnetlink.h): locks are a mask of such numbers.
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
    if row.metric != 0 {
        route.attributes.push(RouteAttribute::Priority(row.metric));
    }
    route
}

/// Whether a route leaves by a link of ours, told without parsing it.
pub(crate) fn leaves_by_ours(message: &crate::Message<'_>, links: &Links) -> bool {
    /// struct rtmsg has 12 bytes (linux/rtnetlink.h).
    const HEADER: usize = 12;
    let attributes = NlasIterator::new(message.payload.get(HEADER..).unwrap_or_default());
    let link = attributes.filter_map(Result::ok).find(|one| one.kind() == libc::RTA_OIF);
    let index = link.and_then(|link| link.value().try_into().ok().map(u32::from_ne_bytes));
    index.is_some_and(|index| links.ours(index).is_some())
}

impl Links {
    /// The row of a route of others by a link of ours, if it has to go: one of a person's, or of a program that configures hosts.
    /// What the kernel makes goes with its address, and a pod on a bridge may well be somebody's router.
    pub(crate) fn foreign_route(&self, message: &RouteMessage) -> Option<Route> {
        // Routing daemons put theirs back.
        const MAKERS: [RouteProtocol; 4] =
            [RouteProtocol::Boot, RouteProtocol::Static, RouteProtocol::Dhcp, RouteProtocol::Ra];
        if !MAKERS.contains(&message.header.protocol) || !self.is_node() || table(message) != MAIN_TABLE {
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
        // Removal names destination, metric and link, by which the kernel does not find these.
        let by_object =
            message.attributes.iter().any(|attribute| matches!(attribute, RouteAttribute::NhId(_)));
        if by_object || message.header.tos != 0 || message.header.source_prefix_length != 0 {
            return None;
        }
        let (dst, metric) = route_key(message)?;
        Some(Route { dst, metric, kind: RouteKind::Foreign { link, protocol }, source: None, mtu: None })
    }

    /// The row of a route; None if it is not ours, or nothing that we could have made.
    pub(crate) fn route(&self, message: &RouteMessage) -> Option<Route> {
        if u8::from(message.header.protocol) != PROTOCOL || table(message) != MAIN_TABLE {
            return None;
        }
        let (dst, metric) = route_key(message)?;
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
        Some(Route { dst, metric, kind, source, mtu })
    }

    /// A route has its next hops in one attribute, or a single one in attributes of its own.
    fn unicast(&self, attributes: &[RouteAttribute]) -> Option<RouteKind> {
        let several = attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::MultiPath(hops) => Some(hops),
            _ => None,
        });
        if let Some(hops) = several {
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
        // struct rtnexthop has the weight less one (linux/rtnetlink.h).
        let weight = NonZeroU8::MIN.saturating_add(hop.hops);
        Some(NextHop { weight, ..NextHop::new(gateway(&hop.attributes)?, link) })
    }
}

fn gateway(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => from_route(address),
        RouteAttribute::Via(RouteVia::Inet6(address)) => Some(IpAddr::V6(*address)),
        _ => None,
    })
}

/// The attribute holds numbers above 255, which the header cannot.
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
