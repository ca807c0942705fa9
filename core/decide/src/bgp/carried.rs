//! Finds Service routes that cannot be announced, because no BGP session carries their address family.

use std::net::IpAddr;

use tartan_bgp::PeerReport;
use tartan_model::{Cidr, Family, Node};

use super::routers_of;
use super::services::announced;
use crate::World;

/// Returns true if none of a node's routers accepts routes of a family. A router's address does not tell, because one session can
/// carry both families. `peers` are this node's sessions, and a router is assumed to accept the same families from all nodes.
pub(crate) fn is_uncarried(world: &World, node: &Node, family: Family, peers: &[PeerReport]) -> bool {
    // The families of a session that is down are unknown, and another condition reports that session.
    let lacks_family = |peer: &PeerReport| !peer.families.is_empty() && !peer.families.contains(&family);
    let rejects =
        |router: &Option<IpAddr>| peers.iter().any(|it| Some(it.address) == *router && lacks_family(it));
    let routers = routers_of(world, node);
    !routers.is_empty() && routers.iter().all(rejects)
}

/// Returns a message for each family in which this node has Service routes to announce, but no router that accepts them.
pub fn uncarried_services(world: &World, peers: &[PeerReport]) -> Vec<String> {
    let Some(own) = world.local.node() else { return Vec::new() };
    let families = Family::ALL.into_iter().filter(|family| is_uncarried(world, &own, *family, peers));
    let first_route = |family: Family| announced(world).into_iter().find(|prefix| prefix.family() == family);
    families.filter_map(first_route).map(|route| message("this node cannot announce", route)).collect()
}

/// Returns a message if this node has a Service route for an address, and no node has a router that accepts it.
pub(crate) fn uncarried_address(world: &World, address: IpAddr, peers: &[PeerReport]) -> Option<String> {
    let mut speakers =
        world.peers.with_local(&world.local).filter(|node| super::has_router(world, node)).peekable();
    speakers.peek()?;
    let route = announced(world).into_iter().find(|route| route.contains(address))?;
    speakers
        .all(|node| is_uncarried(world, &node, route.family(), peers))
        .then(|| message("no node announces", route))
}

fn message(subject: &str, route: Cidr) -> String {
    let family = if route.family() == Family::Ipv4 { "IPv4" } else { "IPv6" };
    format!(
        "{subject} the Service route {route}, because no BGP router accepts {family} routes; enable {family} on the router's \
         session, or add a BGPPeer for the router's {family} address"
    )
}
