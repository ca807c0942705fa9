//! Makes Tartan's tunnel devices and routes look like those that the previous network's daemon leaves when it stops. The node
//! stays connected until that daemon starts, and the daemon then adopts or replaces them.

use std::collections::BTreeSet;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourState};
use netlink_packet_route::route::RouteProtocol;
use tartan_dataplane::reserved::metric;
use tartan_dataplane::{LinkKind, Scope};
use tartan_model::{Cidr, Family, IfName};

use super::routes::{FELIX, MainRoute, TARTAN};
use crate::marks::Marks;
use crate::read::{LinkInfo, interface_address};
use crate::{KernelError, Request, Rtnl, message, tables, write};

/// The metric of the routes that Calico's BIRD installs.
const BIRD_METRIC: u32 = 1024;

/// How the previous network marks its devices and routes.
#[derive(Debug)]
pub struct HandBack<'a> {
    /// The names of Tartan's VXLAN devices, each with its new name.
    pub tunnels: &'a [(IfName, IfName)],
    /// The ranges of the cluster's pods.
    pub ranges: &'a [Cidr],
    /// The ranges whose routes BIRD installs. It would announce another program's routes as its own.
    pub bird_ranges: &'a [Cidr],
}

impl HandBack<'_> {
    /// Changes the calling thread's network namespace, in which no agent may run. A second call changes nothing.
    ///
    /// # Errors
    /// Fails if the kernel refuses a change. It still makes the others.
    pub fn run(&self) -> Result<(), KernelError> {
        let mut rtnl = Rtnl::open()?;
        let dump = rtnl.dump(&tables::links())?;
        let links: Vec<LinkInfo> = dump.messages().filter_map(|message| LinkInfo::read(&message)).collect();
        let mut routes = MainRoute::all(&mut rtnl)?;
        routes
            .retain(|route| route.protocol() == TARTAN && route.has_gateway && route.is_within(self.ranges));
        let is_retried =
            |route: &MainRoute| (metric::RETRIED_DIRECT..=metric::RETRIED_WIREGUARD).contains(&route.metric);
        routes.sort_by_key(|route| (is_retried(route), route.metric));

        let mut requests: Vec<(String, Request)> =
            routes.iter().map(|route| (route.to_string(), route.removal())).collect();
        for (old, new) in self.tunnels {
            let Some(link) = links.iter().find(|link| link.name == *old && link.is_marked(&Marks::Node))
            else {
                continue;
            };
            requests.extend(
                rename(&mut rtnl, link.index, new)?
                    .into_iter()
                    .map(|request| (format!("link {old}"), request)),
            );
        }
        let mut added = BTreeSet::new();
        for route in routes.iter().filter(|route| added.insert(route.destination)) {
            let is_tunnel = |link: &LinkInfo| {
                Some(link.index) == route.link && matches!(link.kind, Some(LinkKind::Vxlan { .. }))
            };
            let request = if links.iter().any(is_tunnel) {
                route.addition(RouteProtocol::Boot, 0)
            } else if route.is_within(self.bird_ranges) {
                route.addition(RouteProtocol::Bird, BIRD_METRIC)
            } else {
                route.addition(FELIX, 0)
            };
            requests.push((route.to_string(), request));
        }

        let (objects, requests): (Vec<String>, Vec<Request>) = requests.into_iter().unzip();
        for (object, answer) in objects.into_iter().zip(rtnl.request(requests)) {
            answer.map_err(|source| KernelError::Refused { action: "hand back", object, source })?;
        }
        Ok(())
    }
}

/// Returns the requests that rename a link and remove its alias. Before Linux 6.2 the link must be down for that, which deletes its
/// neighbors and IPv6 addresses, so the requests add those again.
fn rename(rtnl: &mut Rtnl, index: u32, name: &IfName) -> Result<Vec<Request>, KernelError> {
    let mut renamed = LinkMessage::default();
    renamed.header.index = index;
    let mut down = renamed.clone();
    down.header.change_mask = LinkFlags::Up;
    renamed.attributes = vec![LinkAttribute::IfName(name.to_string()), LinkAttribute::IfAlias(String::new())];
    let mut requests =
        Vec::from([down, renamed].map(|link| Request::new(RouteNetlinkMessage::SetLink(link), 0)));
    requests.push(write::set_link_up(index).request);

    let mut restore = |message| requests.push(Request::new(message, NLM_F_CREATE | NLM_F_REPLACE));
    for found in rtnl.dump(&tables::addresses(Family::Ipv6))?.messages() {
        if let Ok(RouteNetlinkMessage::NewAddress(found)) = found.parse()
            && found.header.index == index
            && let Some(address) = interface_address(&found)
        {
            restore(RouteNetlinkMessage::NewAddress(message::address(index, address, Scope::Global)));
        }
    }
    for family in Family::ALL {
        for found in rtnl.dump(&tables::neighbors(family))?.messages() {
            if let Ok(RouteNetlinkMessage::NewNeighbour(mut entry)) = found.parse()
                && entry.header.ifindex == index
                && entry.header.state == NeighbourState::Permanent
            {
                entry.attributes.retain(|it| {
                    matches!(it, NeighbourAttribute::Destination(_) | NeighbourAttribute::LinkLayerAddress(_))
                });
                restore(RouteNetlinkMessage::NewNeighbour(entry));
            }
        }
    }
    Ok(requests)
}
