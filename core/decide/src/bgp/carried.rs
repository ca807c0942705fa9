//! Finds Service routes that cannot be announced, because no BGP session carries their address family.

use std::net::IpAddr;

use tartan_bgp::PeerReport;
use tartan_model::{Cidr, Family, Node};

use super::services::{announced, ranges};
use super::{has_router, routers_of};
use crate::World;
use crate::services::reach::on_link;

/// The reason why a node cannot announce routes of one address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    NoIpv6NextHop,
    Rejected(Family),
}

impl Obstacle {
    /// Returns the obstacle of a node that has routers. A router's address does not tell which families it accepts, because one
    /// session can carry both. `peers` are this node's sessions, and a router is assumed to treat all nodes alike.
    pub(crate) fn of(world: &World, node: &Node, family: Family, peers: &[PeerReport]) -> Option<Obstacle> {
        let routers = routers_of(world, node);
        if routers.is_empty() {
            return None;
        }
        if family == Family::Ipv6 && node.addresses.iter().all(|it| it.address().is_ipv4()) {
            return Some(Obstacle::NoIpv6NextHop);
        }
        // The families of a session that is down are unknown, and another condition reports that session.
        let lacks_family = |peer: &PeerReport| !peer.families.is_empty() && !peer.families.contains(&family);
        let rejects =
            |router: &Option<IpAddr>| peers.iter().any(|it| Some(it.address) == *router && lacks_family(it));
        routers.iter().all(rejects).then_some(Obstacle::Rejected(family))
    }

    fn describe(self) -> String {
        let Obstacle::Rejected(family) = self else {
            return "it has no IPv6 address to use as the next hop; add one to the node's uplink".into();
        };
        let family = if family == Family::Ipv4 { "IPv4" } else { "IPv6" };
        format!(
            "none of its BGP routers accepts {family} routes; enable {family} on the router's session, or add a BGPPeer for \
             the router's {family} address"
        )
    }
}

/// Returns a message for each family in which this node has Service routes that it cannot announce.
pub fn uncarried_services(world: &World, peers: &[PeerReport]) -> Vec<String> {
    let Some(own) = world.local.node() else { return Vec::new() };
    let message = |family: Family| {
        let cause = Obstacle::of(world, &own, family, peers)?.describe();
        let needs_bgp = |route: &Cidr| route.family() == family && on_link(world, route.first()).is_none();
        let route = announced(world).into_iter().find(needs_bgp)?;
        Some(format!("this node cannot announce the Service route {route}, because {cause}"))
    };
    Family::ALL.into_iter().filter_map(message).collect()
}

/// Returns a message if an address depends on BGP, and none of the nodes with a router can announce it.
pub(crate) fn uncarried_address(world: &World, address: IpAddr, peers: &[PeerReport]) -> Option<String> {
    if on_link(world, address).is_some() || !ranges(world).iter().any(|range| range.contains(address)) {
        return None;
    }
    let speakers = world.peers.with_local(&world.local).filter(|node| has_router(world, node));
    let with_obstacle =
        |node: Node| Some((Obstacle::of(world, &node, Family::of(address), peers)?, node.name));
    let blocked: Vec<_> = speakers.map(with_obstacle).collect::<Option<_>>()?;
    let (obstacle, node) = blocked.first()?;
    Some(format!("no node announces {address}. Node {node} cannot, because {}", obstacle.describe()))
}
