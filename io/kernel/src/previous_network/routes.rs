//! Routes of any program in the main table.

use std::fmt;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteProtocol};
use tartan_model::{Cidr, Family};

use crate::marks::PROTOCOL;
use crate::{KernelError, Request, Rtnl, tables};

/// The protocol of Felix's direct and blackhole routes for VXLAN pools.
pub(super) const FELIX: RouteProtocol = RouteProtocol::Other(80);
pub(super) const TARTAN: RouteProtocol = RouteProtocol::Other(PROTOCOL);

/// A route as the kernel has reported it.
pub(super) struct MainRoute {
    pub(super) destination: Cidr,
    pub(super) metric: u32,
    pub(super) link: Option<u32>,
    pub(super) has_gateway: bool,
    message: RouteMessage,
}

impl MainRoute {
    pub(super) fn all(rtnl: &mut Rtnl) -> Result<Vec<MainRoute>, KernelError> {
        let mut routes = Vec::new();
        for family in Family::ALL {
            for message in tables::dump_routes(rtnl, family)?.messages() {
                if let Ok(RouteNetlinkMessage::NewRoute(route)) = message.parse() {
                    routes.extend(MainRoute::read(route, family));
                }
            }
        }
        Ok(routes)
    }

    fn read(message: RouteMessage, family: Family) -> Option<MainRoute> {
        let mut address = Cidr::everything(family).first();
        let mut metric = 0;
        let mut link = None;
        let mut has_gateway = false;
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(RouteAddress::Inet(first)) => address = (*first).into(),
                RouteAttribute::Destination(RouteAddress::Inet6(first)) => address = (*first).into(),
                RouteAttribute::Priority(priority) => metric = *priority,
                RouteAttribute::Oif(index) => link = Some(*index),
                other => has_gateway |= is_gateway(other),
            }
        }
        let destination = Cidr::containing(address, message.header.destination_prefix_length)?;
        Some(MainRoute { destination, metric, link, has_gateway, message })
    }

    pub(super) fn protocol(&self) -> RouteProtocol {
        self.message.header.protocol
    }

    pub(super) fn is_within(&self, ranges: &[Cidr]) -> bool {
        ranges.iter().any(|range| range.covers(&self.destination))
    }

    pub(super) fn removal(&self) -> Request {
        let message = self.copy(|attribute| matches!(attribute, RouteAttribute::Priority(_)));
        Request::new(RouteNetlinkMessage::DelRoute(message), 0)
    }

    /// Returns the request that adds a route with the same next hops for another program.
    pub(super) fn addition(&self, protocol: RouteProtocol, metric: u32) -> Request {
        let mut message =
            self.copy(|attribute| is_gateway(attribute) || matches!(attribute, RouteAttribute::Oif(_)));
        message.header.protocol = protocol;
        message.header.flags = self.message.header.flags & RouteFlags::Onlink;
        message.attributes.push(RouteAttribute::Priority(metric));
        Request::new(RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    fn copy(&self, keeps: impl Fn(&RouteAttribute) -> bool) -> RouteMessage {
        let mut message = self.message.clone();
        // The kernel sets flags in dumps that it rejects in requests.
        message.header.flags = RouteFlags::empty();
        message
            .attributes
            .retain(|attribute| matches!(attribute, RouteAttribute::Destination(_)) || keeps(attribute));
        message
    }
}

fn is_gateway(attribute: &RouteAttribute) -> bool {
    matches!(attribute, RouteAttribute::Gateway(_) | RouteAttribute::Via(_) | RouteAttribute::MultiPath(_))
}

impl fmt::Display for MainRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "route {}", self.destination)
    }
}
