//! The links on which this node speaks BGP. Each link has its own server, so that peers receive this node's address on
//! their link as the next hop.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use tartan_bgp::{LearnedRoute, SpeakerConfig};
use tartan_dataplane::{NextHop, NextHops};
use tartan_decide::{World, query};
use tartan_io_bgp::{PORT, Report, Server, ServerError};
use tartan_model::{Cidr, IfName, InterfaceAddress};
use tartan_rib::{Candidate, Preference, Source, Update};

use crate::node::random_u64;
use crate::routing::{RouteEvent, RouteSink, ServerEvent};

/// The administrative distance of routes learned by BGP.
const DISTANCE: u8 = 20;

/// The settings of the BGP server on one link.
#[derive(PartialEq)]
pub(super) struct ServerSettings {
    pub(super) config: SpeakerConfig,
    pub(super) link: IfName,
    pub(super) networks: Vec<Cidr>,
}

/// A link and its BGP server. `S` is generic so that tests need no real server.
pub(super) struct Link<S> {
    pub(super) place: ServerSettings,
    /// `None` until the server has been started.
    pub(super) running: Option<S>,
}

/// A running server.
pub(super) struct Running {
    pub(super) server: Server,
    /// A unique number that distinguishes this server's events from those of other servers, including earlier ones.
    pub(super) number: u64,
    pub(super) since: Instant,
    /// True once the server has received its peers' initial routes.
    pub(super) is_settled: bool,
}

impl ServerSettings {
    /// Returns the server settings for the uplink and for each other link with routers, or none if BGP is off.
    pub(super) fn all(world: &World) -> Vec<ServerSettings> {
        let Some((config, uplink)) = query::bgp_speaker(world).zip(world.local.uplink()) else {
            return Vec::new();
        };
        let others = world.local.router_links().iter().map(|link| (&link.name, link.addresses.as_slice()));
        let links = [(&uplink.name, uplink.addresses.as_slice())].into_iter().chain(others);
        ServerSettings::on_links(&config, links)
    }

    /// Returns the server settings for each link. Only one server can listen on an address, so the first entry that has
    /// the address gets it. The uplink can be listed twice if it has a second subnet with routers.
    fn on_links<'a>(
        config: &SpeakerConfig,
        links: impl Iterator<Item = (&'a IfName, &'a [InterfaceAddress])>,
    ) -> Vec<ServerSettings> {
        let mut taken = BTreeSet::new();
        let place = |(link, addresses): (&IfName, &[InterfaceAddress])| {
            let own: Vec<&InterfaceAddress> =
                addresses.iter().filter(|own| taken.insert(own.address())).collect();
            let addresses = own.iter().map(|own| own.address()).collect();
            ServerSettings {
                config: SpeakerConfig { addresses, ..config.clone() },
                link: link.clone(),
                networks: own.iter().map(|own| own.network()).collect(),
            }
        };
        links.map(place).collect()
    }

    /// Starts a server that tags its events with `number`.
    pub(super) fn start(
        &self,
        number: u64,
        is_restarted: bool,
        sink: RouteSink,
    ) -> Result<Server, ServerError> {
        let addresses = &self.config.addresses;
        let listen: Vec<SocketAddr> =
            addresses.iter().map(|address| SocketAddr::new(*address, PORT)).collect();
        let mut table = Table::new(self, HashMap::new());
        let report = move |report: Report| {
            let event = match report {
                Report::Routes(routes) => {
                    let updates =
                        routes.into_iter().flat_map(|(prefix, route)| table.updates_for(prefix, &route));
                    ServerEvent::Updates(updates.collect())
                }
                Report::Settled => ServerEvent::Settled,
            };
            // The result is ignored, because the send fails only if the agent has stopped.
            sink(RouteEvent::Bgp(number, event));
        };
        Server::start(self.config.clone(), is_restarted, &listen, random_u64(), report)
    }
}

/// Returns a link for each entry of `places`, and keeps a link's server if its settings are unchanged. All other
/// servers are dropped here, so that new ones can listen on their addresses.
pub(super) fn reuse_servers<S>(mut links: Vec<Link<S>>, places: Vec<ServerSettings>) -> Vec<Link<S>> {
    let adapted = |place: ServerSettings| match links.iter().position(|link| link.place == place) {
        Some(at) => links.swap_remove(at),
        None => Link { place, running: None },
    };
    places.into_iter().map(adapted).collect()
}

/// Returns the index of the link whose server handles `peer`: the link with the peer's subnet, or else the uplink.
pub(super) fn position_of<S>(links: &[Link<S>], peer: IpAddr) -> usize {
    let has_peer = |link: &Link<S>| link.place.networks.iter().any(|network| network.contains(peer));
    links.iter().position(has_peer).unwrap_or(0)
}

/// Returns true if `router` is directly reachable on the link with these subnets. Packets to any other router would
/// pass through an intermediate router, which may have no route to their destination.
pub(super) fn is_on_link(router: IpAddr, networks: &[Cidr]) -> bool {
    let is_link_local = matches!(router, IpAddr::V6(address) if address.is_unicast_link_local());
    is_link_local || networks.iter().any(|network| network.contains(router))
}

/// Returns the routing table entry for paths with this LOCAL_PREF.
pub(super) fn candidate(next_hops: NextHops, local_preference: u32) -> Candidate {
    // Each link's server compares only its own paths, so the routing table must compare LOCAL_PREF across links. The
    // table prefers the lowest metric, so the value is inverted.
    let preference = Preference { distance: DISTANCE, metric: u32::MAX - local_preference };
    Candidate { preference, next_hops }
}

pub(super) fn source(peer: IpAddr) -> Source {
    Source { protocol: "bgp", peer }
}

/// Tracks, for each prefix, which of a link's peers have a route in the routing table.
pub(super) struct Table {
    link: IfName,
    networks: Vec<Cidr>,
    peers: HashMap<Cidr, Vec<IpAddr>>,
}

impl Table {
    pub(super) fn new(place: &ServerSettings, peers: HashMap<Cidr, Vec<IpAddr>>) -> Table {
        Table { link: place.link.clone(), networks: place.networks.clone(), peers }
    }

    /// Converts the route to a prefix into routing table updates, one for each peer that announces it or no longer
    /// does. A directly connected peer must announce a next hop on its link. The next hops of multi-hop peers are
    /// resolved later.
    pub(super) fn updates_for(&mut self, prefix: Cidr, route: &LearnedRoute) -> Vec<Update> {
        let mut used: BTreeMap<IpAddr, Vec<NextHop>> = BTreeMap::new();
        for (peer, router) in &route.next_hops {
            let is_multi_hop = !is_on_link(*peer, &self.networks);
            // A multi-hop peer's link-local next hop is not valid on this link.
            let is_usable =
                if is_multi_hop { !is_on_link(*router, &[]) } else { is_on_link(*router, &self.networks) };
            // A prefix that contains its own next hop is reachable without this route.
            if is_usable && !prefix.contains(*router) {
                used.entry(*peer).or_default().push(NextHop::new(*router, self.link.clone()));
            }
        }
        let before = self.peers.remove(&prefix).unwrap_or_default();
        let gone = before.into_iter().filter(|peer| !used.contains_key(peer));
        let mut updates: Vec<Update> = gone.map(|peer| Update::Withdraw(source(peer), prefix)).collect();
        if !used.is_empty() {
            self.peers.insert(prefix, used.keys().copied().collect());
        }
        let announce = |(peer, next_hops)| {
            let candidate = candidate(NextHops::new(next_hops)?, route.preference);
            Some(Update::Announce(source(peer), prefix, candidate))
        };
        updates.extend(used.into_iter().filter_map(announce));
        updates
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// Returns the settings of two servers on the same link. The second is for an additional subnet that has a router.
    fn places(second: &str) -> Vec<ServerSettings> {
        let router_id = Ipv4Addr::new(192, 0, 2, 1);
        let config = SpeakerConfig {
            asn: 65000,
            router_id,
            cluster_id: router_id,
            addresses: BTreeSet::new(),
            hold_time: 90,
            restart_time: 120,
        };
        let link: IfName = "eth0".parse().unwrap();
        let links = [["192.0.2.1/24", "2001:db8::1/64"], [second, "2001:db8::1/64"]];
        let links = links.map(|addresses| addresses.map(|address| address.parse().unwrap()));
        ServerSettings::on_links(&config, links.iter().map(|addresses| (&link, addresses.as_slice())))
    }

    #[test]
    fn no_address_has_two_servers() {
        let places = places("198.51.100.1/24");
        let addresses = places.iter().flat_map(|place| &place.config.addresses).map(ToString::to_string);
        assert_eq!(addresses.collect::<Vec<_>>(), ["192.0.2.1", "2001:db8::1", "198.51.100.1"]);
        assert_eq!(places[1].networks, ["198.51.100.0/24".parse::<Cidr>().unwrap()]);
    }

    fn running(links: &[Link<char>]) -> Vec<Option<char>> {
        links.iter().map(|link| link.running).collect()
    }

    #[test]
    fn only_links_that_have_changed_get_another_server() {
        let mut links = reuse_servers(Vec::new(), places("198.51.100.1/24"));
        assert_eq!(running(&links), [None, None]);
        for (link, name) in links.iter_mut().zip(['a', 'b']) {
            link.running = Some(name);
        }
        let router = IpAddr::from([198, 51, 100, 9]);
        assert_eq!(position_of(&links, router), 1);
        let links = reuse_servers(links, places("198.51.100.1/24"));
        assert_eq!(running(&links), [Some('a'), Some('b')]);
        let links = reuse_servers(links, places("198.51.100.2/24"));
        assert_eq!(running(&links), [Some('a'), None]);
        let links = reuse_servers(links, places("198.51.100.2/24").into_iter().take(1).collect());
        assert_eq!((running(&links), position_of(&links, router)), (vec![Some('a')], 0));
    }

    fn table() -> Table {
        let places = places("198.51.100.1/24");
        Table::new(&places[1], HashMap::new())
    }

    /// Returns a route with these pairs of peer and next hop.
    fn by(next_hops: &[(IpAddr, IpAddr)]) -> LearnedRoute {
        LearnedRoute { preference: 100, next_hops: next_hops.to_vec() }
    }

    #[test]
    fn only_routers_on_the_link_are_used() {
        let (mut table, prefix) = (table(), "10.1.0.0/24".parse().unwrap());
        let [near, far] = [[198, 51, 100, 7], [192, 0, 2, 7]].map(IpAddr::from);
        let updates = table.updates_for(prefix, &by(&[(near, near), (near, far)]));
        let [Update::Announce(from, to, _)] = updates.as_slice() else { panic!("{updates:?}") };
        assert_eq!((*from, *to), (source(near), prefix));
        let updates = table.updates_for(prefix, &by(&[(near, far)]));
        assert_eq!(updates, [Update::Withdraw(source(near), prefix)]);
        assert!(table.updates_for(prefix, &LearnedRoute::default()).is_empty());
        let own = "198.51.100.0/24".parse().unwrap();
        assert!(table.updates_for(own, &by(&[(near, near)])).is_empty(), "it is reached without a router");
    }

    #[test]
    fn a_peer_may_announce_several_next_hops() {
        let [peer, other] = [7, 8].map(|last| IpAddr::from([198, 51, 100, last]));
        let updates =
            table().updates_for("10.1.0.0/24".parse().unwrap(), &by(&[(peer, peer), (peer, other)]));
        let [Update::Announce(from, _, candidate)] = updates.as_slice() else { panic!("{updates:?}") };
        let gateways: Vec<IpAddr> = candidate.next_hops.iter().map(|hop| hop.gateway).collect();
        assert_eq!((*from, gateways), (source(peer), vec![peer, other]));
    }
}
