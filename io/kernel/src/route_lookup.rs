//! Route and routing rule lookups, like `ip route get`.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};
use tartan_model::{Cidr, Family, IfName};

use crate::kernel::Kernel;
use crate::read::{oif, route_key};
use crate::{KernelError, Marks, PROTOCOL, Request, message, routes, tables};

/// The route that the kernel selects for a destination address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteMatch {
    /// The outgoing link, or `None` if the route drops or rejects packets.
    pub link: Option<IfName>,
    /// The next hop, if the route has exactly one.
    pub gateway: Option<IpAddr>,
    /// The route's destination prefix.
    pub dst: Cidr,
    /// The routing table that contains the route.
    pub table: u32,
}

impl std::fmt::Display for RouteMatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.dst)?;
        self.link.iter().try_for_each(|link| write!(f, " (dev {link})"))
    }
}

impl Kernel {
    /// Returns the route that the kernel would use for an address, or `None` if there is no route.
    pub fn route_to(&mut self, address: IpAddr) -> Option<RouteMatch> {
        // For IPv6 the kernel always reports the table and rejects this flag (`inet6_rtm_valid_getroute_req`).
        let table = if address.is_ipv4() { RouteFlags::LookupTable } else { RouteFlags::empty() };
        let route = self.get_route(address, RouteFlags::FibMatch | table)?;
        let (dst, _) = route_key(&route)?;
        let link = oif(&route).and_then(|index| self.links.name(index).cloned());
        Some(RouteMatch {
            link,
            gateway: routes::gateway(&route.attributes),
            dst,
            table: routes::table(&route),
        })
    }

    /// Returns the link through which an address is routed, for a caller that does not follow the node's kernel.
    pub fn read_link_to(address: IpAddr) -> Option<IfName> {
        let mut kernel = Kernel::open(Marks::Node).ok()?;
        kernel.read_links().ok()?;
        kernel.route_to(address)?.link
    }

    /// The same as [`Kernel::foreign_routes_over`], for a caller that does not follow the node's kernel.
    ///
    /// # Errors
    /// Fails if the links or routes cannot be read.
    pub fn read_foreign_routes(ranges: &[Cidr]) -> Result<Vec<RouteMatch>, KernelError> {
        let mut kernel = Kernel::open(Marks::Node)?;
        kernel.read_links()?;
        kernel.foreign_routes_over(ranges)
    }

    /// Returns the routes of other programs in the main table that overlap one of these ranges. Default routes are left out, as
    /// are the two halves by which VPNs replace them.
    ///
    /// # Errors
    /// Fails if the routes cannot be read.
    pub fn foreign_routes_over(&mut self, ranges: &[Cidr]) -> Result<Vec<RouteMatch>, KernelError> {
        let mut found = Vec::new();
        for family in
            Family::ALL.into_iter().filter(|family| ranges.iter().any(|range| range.family() == *family))
        {
            for message in tables::dump_routes(&mut self.requests, family)?.messages() {
                // Byte 5 of struct rtmsg is the protocol.
                if message.byte(5) == PROTOCOL || routes::uses_owned_link(&message, &self.links) {
                    continue;
                }
                let Ok(RouteNetlinkMessage::NewRoute(route)) = message.parse() else { continue };
                let (Some((dst, _)), Some(index)) = (route_key(&route), oif(&route)) else { continue };
                let table = routes::table(&route);
                if table == routes::MAIN_TABLE
                    && dst.length() > 1
                    && ranges.iter().any(|range| range.overlaps(&dst))
                {
                    let (link, gateway) =
                        (self.links.name(index).cloned(), routes::gateway(&route.attributes));
                    found.push(RouteMatch { link, gateway, dst, table });
                }
            }
        }
        Ok(found)
    }

    /// Returns the priority of the first policy routing rule that looks up `table`.
    ///
    /// # Errors
    /// Fails if the rules cannot be read.
    pub fn rule_to(&mut self, family: Family, table: u32) -> Result<Option<u32>, KernelError> {
        let mut wanted = RuleMessage::default();
        wanted.header.family = message::family(family);
        let dump = self.requests.dump(&RouteNetlinkMessage::GetRule(wanted))?;
        let priority = |rule: &RuleMessage| {
            let of_table = rule.attributes.iter().find_map(|attribute| match attribute {
                RuleAttribute::Table(table) => Some(*table),
                _ => None,
            });
            let priority = rule.attributes.iter().find_map(|attribute| match attribute {
                RuleAttribute::Priority(priority) => Some(*priority),
                _ => None,
            });
            (of_table.unwrap_or(rule.header.table.into()) == table).then_some(priority.unwrap_or(0))
        };
        let rules = dump.messages().filter_map(|message| match message.parse() {
            Ok(RouteNetlinkMessage::NewRule(rule)) => priority(&rule),
            _ => None,
        });
        Ok(rules.min())
    }

    /// Sends RTM_GETROUTE for an address. With [`RouteFlags::FibMatch`], the reply is the matching routing table entry
    /// rather than the resolved route.
    pub(crate) fn get_route(&mut self, address: IpAddr, flags: RouteFlags) -> Option<RouteMessage> {
        let mut wanted = RouteMessage::default();
        let host = Cidr::host(address);
        wanted.header.address_family = message::family(host.family());
        wanted.header.destination_prefix_length = host.length();
        wanted.header.flags = flags;
        wanted.attributes.push(RouteAttribute::Destination(address.into()));
        let request = Request::new(RouteNetlinkMessage::GetRoute(wanted), 0);
        let mut route = None;
        self.requests.exchange(vec![request], |_, reply| {
            if let Ok(RouteNetlinkMessage::NewRoute(found)) = reply.parse() {
                route = Some(found);
            }
        });
        route
    }
}
