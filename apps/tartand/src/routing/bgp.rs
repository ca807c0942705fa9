//! This node's BGP speaker. It starts when a network needs BGP. Its peers and prefixes come from the cluster's state.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tartan_api::verb::BgpPeerRow;
use tartan_bgp::{AnyCommunity, Community, PeerReport, State, bfd};
use tartan_decide::{BgpPeer, Scope, World, query};
use tartan_io_bgp::Desired;
use tartan_model::{Cidr, NodeName};
use tartan_rib::{Rib, Source, Update};
use tracing::{info, warn};

use crate::routing::links::{Link, Running, ServerSettings, Table, position_of, reuse_servers, source};
use crate::routing::next_hops::Resolver;
use crate::routing::passwords::Passwords;
use crate::routing::paths::{LinkPaths, MAX_PATHS, PathsQuery};
use crate::routing::{RouteSink, ServerEvent};
use crate::state::time_of;

/// Delay before a BGP server that failed to start is tried again.
const RETRY: Duration = Duration::from_secs(5);
/// Time that routers get to move traffic to other nodes before a leaving node withdraws its routes. FRR batches changes
/// for one second before it passes them on.
const DRAIN_TIME: Duration = Duration::from_secs(3);

/// Manages the BGP servers, one for each link on which this node speaks BGP.
pub(super) struct BgpSpeaker {
    sink: RouteSink,
    /// The links with a BGP server, the uplink first. Empty if this node does not speak BGP.
    links: Vec<Link<Running>>,
    /// The number of the server that was started last.
    last_number: u64,
    /// The value of `last_number` when the unreachable next hops were last sent to the servers, and those next hops.
    unreachable: (u64, BTreeSet<IpAddr>),
    /// The peers whose routes are accepted.
    peers: BTreeMap<IpAddr, BgpPeer>,
    passwords: Passwords,
    failure: Option<String>,
    /// True if this node's or a peer's desired state was recomputed since the last update.
    is_dirty: bool,
    /// True if this node was leaving the cluster at the last update.
    is_leaving: bool,
    /// The time at which a leaving node withdraws its routes. `None` if it has already done so, or is not leaving.
    withdraws_at: Option<Instant>,
    retry_at: Option<Instant>,
}

/// The effects of a speaker update on the routing table.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// The peers that have moved to another server, which must learn their routes again.
    pub(super) restarted: BTreeSet<Source>,
    /// The updates to apply to the routing table.
    pub(super) updates: Vec<Update>,
}

/// A snapshot of the speaker's peers.
pub(crate) struct PeerReports {
    /// All peers, including those that have no session because their password is unknown.
    pub(crate) peers: Vec<PeerReport>,
    /// The start time of each established session.
    pub(crate) sessions: BTreeMap<IpAddr, Instant>,
    /// The BFD state of each peer that BFD monitors.
    pub(crate) bfd: BTreeMap<IpAddr, bfd::State>,
}

impl BgpSpeaker {
    pub(super) fn new(sink: RouteSink) -> BgpSpeaker {
        BgpSpeaker {
            sink,
            links: Vec::new(),
            last_number: 0,
            unreachable: (0, BTreeSet::new()),
            peers: BTreeMap::new(),
            passwords: Passwords::new(),
            failure: None,
            is_dirty: true,
            is_leaving: false,
            withdraws_at: None,
            retry_at: None,
        }
    }

    /// Requests an update if `scope`, the recomputed part of the desired state, is this node or a peer. Networks are
    /// ignored: they are recomputed for each pod, and add nothing that the speaker needs.
    pub(super) fn note(&mut self, scope: &Scope) {
        self.is_dirty |= matches!(scope, Scope::Node | Scope::Peer(_));
    }

    /// Returns true if [`BgpSpeaker::update`] has work to do.
    pub(super) fn is_due(&self, is_leaving: bool, now: Instant) -> bool {
        self.is_dirty || self.is_leaving != is_leaving || self.deadline().is_some_and(|at| at <= now)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        if self.is_leaving {
            return self.withdraws_at;
        }
        // A retry also rereads the password files, so their own deadline is not needed then.
        self.retry_at.or(self.passwords.deadline())
    }

    /// Returns false while a leaving node is still waiting for routers to move traffic away from it.
    pub(super) fn has_withdrawn(&self, now: Instant) -> bool {
        self.withdraws_at.is_none_or(|at| at <= now)
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Returns true if this node should speak BGP, even if its servers could not be started yet.
    pub(super) fn is_wanted(&self) -> bool {
        !self.links.is_empty()
    }

    /// Returns true if the servers on all links have received their peers' initial routes.
    pub(super) fn is_settled(&self) -> bool {
        let is_settled = |link: &Link<Running>| link.running.as_ref().is_some_and(|server| server.is_settled);
        self.is_wanted() && self.links.iter().all(is_settled)
    }

    /// Starts, reconfigures or stops the servers to match the cluster's state. Returns the effects on the routing
    /// table.
    ///
    /// A leaving node first asks routers to avoid it, if they have another path, and then withdraws its routes. It
    /// keeps its learned routes, because it may still forward other nodes' packets, for example as a route reflector
    /// that sets itself as the next hop.
    pub(super) fn update(
        &mut self,
        world: &World,
        is_leaving: bool,
        is_restarted: bool,
        now: Instant,
    ) -> Changes {
        if is_leaving && !self.is_leaving && self.is_wanted() && query::has_bgp_failover(world) {
            self.withdraws_at = Some(now + DRAIN_TIME);
        }
        (self.is_dirty, self.is_leaving) = (false, is_leaving);
        self.withdraws_at = self.withdraws_at.filter(|at| is_leaving && now < *at);
        let is_gone = is_leaving && self.withdraws_at.is_none();
        let places = if is_gone { Vec::new() } else { ServerSettings::all(world) };
        let before: Vec<(IpAddr, Option<u64>)> =
            self.peers.keys().map(|peer| (*peer, self.server_of(*peer))).collect();
        if places.is_empty() {
            let servers = mem::take(&mut self.links).into_iter().filter_map(|link| link.running);
            servers.for_each(|running| running.server.leave());
        }
        if is_gone {
            return Changes::default();
        }
        self.links = reuse_servers(mem::take(&mut self.links), places);
        self.start(is_restarted, now);
        let peers = if self.is_wanted() { query::bgp_peers(world) } else { BTreeMap::new() };
        self.set_peers(&peers, world, now);
        let is_restarted = |(peer, server): &(IpAddr, Option<u64>)| {
            peers.contains_key(peer) && self.server_of(*peer) != *server
        };
        let restarted = before.into_iter().filter(is_restarted).map(|(peer, _)| source(peer)).collect();
        let updates = self.changes(&peers, &restarted);
        self.peers = peers;
        Changes { restarted, updates }
    }

    /// Starts the servers that are missing.
    fn start(&mut self, is_restarted: bool, now: Instant) {
        let mut failure = None;
        for Link { place, running } in self.links.iter_mut().filter(|link| link.running.is_none()) {
            self.last_number += 1;
            let number = self.last_number;
            match place.start(number, is_restarted, self.sink.clone()) {
                Ok(server) => {
                    let config = &place.config;
                    info!(
                        "running BGP on {} as AS {}, router ID {}",
                        place.link, config.asn, config.router_id
                    );
                    *running = Some(Running { server, number, since: now, is_settled: false });
                }
                Err(error) => failure = Some(error.to_string()),
            }
        }
        if let Some(error) = failure.as_ref().filter(|error| self.failure.as_ref() != Some(*error)) {
            warn!("{error}");
        }
        self.retry_at = failure.is_some().then_some(now + RETRY);
        self.failure = failure;
    }

    /// Sends each server its peers, and the prefixes to announce.
    fn set_peers(&mut self, peers: &BTreeMap<IpAddr, BgpPeer>, world: &World, now: Instant) {
        self.passwords.read(peers.values(), now);
        let mut own = query::bgp_prefixes(world);
        if self.withdraws_at.is_some() {
            let yields = AnyCommunity::Plain(Community::GRACEFUL_SHUTDOWN);
            own.values_mut().for_each(|communities| communities.push(yields));
        }
        let mut desired: Vec<Desired> =
            self.links.iter().map(|_| Desired { own: own.clone(), ..Desired::default() }).collect();
        for (address, peer) in peers {
            // A peer whose password is unknown gets neither a BGP session nor a BFD session.
            let config = self.passwords.config(peer);
            if let Some((config, desired)) = config.zip(desired.get_mut(position_of(&self.links, *address))) {
                desired.peers.insert(*address, config);
                desired.bfd.extend(peer.bfd.map(|watch| (*address, watch)));
            }
        }
        for (link, desired) in self.links.iter().zip(desired) {
            if let Some(running) = &link.running {
                running.server.set(desired);
            }
        }
    }

    /// Returns the number of the server that is responsible for a peer.
    fn server_of(&self, peer: IpAddr) -> Option<u64> {
        Some(self.links.get(position_of(&self.links, peer))?.running.as_ref()?.number)
    }

    /// Handles an event from the server with this number, and returns the updates for the routing table. Drops updates
    /// for peers that have since moved to another server.
    pub(super) fn handle(&mut self, number: u64, event: ServerEvent) -> Vec<Update> {
        match event {
            ServerEvent::Updates(mut updates) => {
                updates.retain(|update| self.server_of(peer_of(update)) == Some(number));
                updates
            }
            ServerEvent::Settled => {
                let mut servers = self.links.iter_mut().filter_map(|link| link.running.as_mut());
                if let Some(server) = servers.find(|server| server.number == number) {
                    server.is_settled = true;
                }
                Vec::new()
            }
        }
    }

    /// Returns the routing table updates for changing to `peers`. Drops the routes of removed and `restarted` peers.
    fn changes(&self, peers: &BTreeMap<IpAddr, BgpPeer>, restarted: &BTreeSet<Source>) -> Vec<Update> {
        let is_restarted = |address: &IpAddr| restarted.contains(&source(*address));
        let gone = self.peers.keys().filter(|address| !peers.contains_key(*address) || is_restarted(address));
        let closed = gone.map(|address| Update::Close(source(*address)));
        // A change of a peer's BFD setting does not affect its routes, so it is not compared.
        let changed = peers.iter().filter(|(address, peer)| {
            let old = self.peers.get(*address).filter(|_| !is_restarted(address));
            old.is_none_or(|old| {
                (&old.config, &old.password, &old.bounds) != (&peer.config, &peer.password, &peer.bounds)
            })
        });
        closed.chain(changed.map(|(address, peer)| open(*address, peer))).collect()
    }

    /// Returns the updates that `rib` would get if the speaker had `peers`, and they kept announcing the same routes.
    pub(super) fn planned(&self, peers: &BTreeMap<IpAddr, BgpPeer>, rib: &Rib) -> Vec<Update> {
        let mut updates = self.changes(peers, &BTreeSet::new());
        for (position, Link { place, running }) in self.links.iter().enumerate() {
            let Some(Running { server, .. }) = running else { continue };
            let is_here = |address: &IpAddr| position_of(&self.links, *address) == position;
            let here = peers.iter().filter(|(address, _)| is_here(address));
            let settings = here.map(|(address, peer)| (*address, peer.config.clone())).collect();
            for (prefix, route) in server.plan(settings) {
                let sources = rib.route(&prefix).into_iter().flat_map(|best| &best.sources);
                let used = sources.map(|source| source.peer).filter(is_here).collect();
                updates
                    .extend(Table::new(place, HashMap::from([(prefix, used)])).updates_for(prefix, &route));
            }
        }
        updates
    }

    /// Returns the rows of `tartan bgp peers`. `accepted` has the number of routes in use from each peer.
    pub(super) fn report(&self, world: &World, accepted: &HashMap<Source, usize>) -> Vec<BgpPeerRow> {
        let Some(PeerReports { peers, sessions, bfd }) = self.peer_reports() else { return Vec::new() };
        let names = names(world);
        let row = |peer: PeerReport| BgpPeerRow {
            name: names.get(&peer.address).map_or_else(|| peer.address.to_string(), ToString::to_string),
            address: peer.address,
            asn: peer.asn,
            state: peer.state.to_string(),
            bfd: bfd.get(&peer.address).map(ToString::to_string),
            received: peer.received + peer.discarded,
            discarded: peer.discarded,
            accepted: accepted.get(&source(peer.address)).copied().unwrap_or(0),
            advertised: peer.advertised,
            since: sessions.get(&peer.address).map(|begin| time_of(*begin)),
            router_id: peer.router_id,
            last_error: match peer.state {
                // The last error explains why the session ended, but the reason why it stays down may be different.
                State::Connect | State::Active => {
                    peer.last_error.map(|error| format!("{error}; no connection on TCP port 179 yet"))
                }
                _ => peer.last_error,
            },
        };
        peers.into_iter().map(row).collect()
    }

    /// Returns the running servers, each with its settings.
    fn running(&self) -> impl Iterator<Item = (&ServerSettings, &Running)> {
        self.links.iter().filter_map(|link| Some((&link.place, link.running.as_ref()?)))
    }

    /// Sends the servers the next hops to which this node has no route, unless they already have this set.
    pub(super) fn set_unreachable(&mut self, next_hops: BTreeSet<IpAddr>) {
        // Compare `last_number` too, because a newly started server has not received the set.
        let known = (self.last_number, next_hops);
        if known != self.unreachable {
            self.running().for_each(|(_, running)| running.server.set_unreachable(known.1.clone()));
            self.unreachable = known;
        }
    }

    /// Returns the current state of all peers, or `None` if no server is running.
    pub(super) fn peer_reports(&self) -> Option<PeerReports> {
        self.running().next()?;
        let (mut peers, mut sessions, mut bfd) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        for (_, Running { server, since, .. }) in self.running() {
            let here = server.peers().unwrap_or_default();
            sessions.extend(here.iter().filter_map(|peer| Some((peer.address, *since + peer.since?))));
            peers.extend(here);
            bfd.extend(server.bfd_states().into_iter().flatten());
        }
        peers.extend(self.without_password());
        Some(PeerReports { peers, sessions, bfd })
    }

    /// Returns reports for the peers that no server has, because their passwords are unknown.
    fn without_password(&self) -> impl Iterator<Item = PeerReport> {
        let peers = self.peers.iter().filter(|(_, peer)| self.passwords.is_missing(peer));
        peers.map(|(address, peer)| PeerReport {
            discarded: 0,
            address: *address,
            asn: peer.config.asn,
            state: State::Idle,
            received: 0,
            advertised: 0,
            since: None,
            router_id: None,
            families: BTreeSet::new(),
            last_error: self.passwords.failure(peer).map(str::to_owned),
        })
    }

    /// Returns true if a peer needs a password that is unknown.
    pub(super) fn lacks_password(&self, peer: &IpAddr) -> bool {
        self.peers.get(peer).is_some_and(|peer| self.passwords.is_missing(peer))
    }

    /// Returns the error that would prevent a session with `peer`, if its password cannot be read.
    pub(super) fn password_error(&self, peer: &BgpPeer) -> Option<String> {
        self.passwords.read_error(peer)
    }

    /// Returns the errors from reading the peers' password files.
    pub(super) fn password_failures(&self) -> impl Iterator<Item = &str> {
        self.passwords.failures()
    }

    /// Requests the paths to all prefixes, or to those within `range`. Returns `None` if no server is running.
    pub(super) fn ask_paths(
        &self,
        world: &World,
        range: Option<Cidr>,
        resolver: Resolver,
    ) -> Option<PathsQuery> {
        let links = self.running().map(|(place, running)| LinkPaths {
            paths: running.server.ask_paths(range, MAX_PATHS + 1),
            link: place.link.clone(),
            networks: place.networks.clone(),
        });
        let links: Vec<LinkPaths> = links.collect();
        (!links.is_empty()).then(|| PathsQuery {
            links,
            resolver,
            peers: self.peers.clone(),
            facts: query::learned_route_context(world),
            names: names(world).into_iter().map(|(address, name)| (address, name.clone())).collect(),
        })
    }
}

/// Returns the names of the other nodes, by address.
fn names(world: &World) -> HashMap<IpAddr, &NodeName> {
    let mut names = HashMap::new();
    for node in world.peers.iter() {
        names.extend(node.addresses.iter().map(|own| (own.address(), &node.name)));
    }
    names
}

fn open(address: IpAddr, peer: &BgpPeer) -> Update {
    Update::Open(source(address), peer.bounds.clone())
}

/// Returns the address of the peer that an update belongs to.
fn peer_of(update: &Update) -> IpAddr {
    match update {
        Update::Open(source, _)
        | Update::Announce(source, ..)
        | Update::Withdraw(source, _)
        | Update::Close(source) => source.peer,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tartan_bgp::PeerConfig;
    use tartan_model::NodeId;
    use tartan_rib::Bounds;

    use super::*;
    use crate::routing::RouteEvent;

    fn bgp_peer(asn: u32) -> BgpPeer {
        let bounds = Bounds { allowed: Vec::new(), default_route: false, max_prefixes: 10 };
        BgpPeer { config: PeerConfig::new(asn, 10), password: None, bounds, bfd: None }
    }

    fn speaker(peers: &[IpAddr]) -> BgpSpeaker {
        let mut speaker = BgpSpeaker::new(Arc::new(|_: RouteEvent| true));
        speaker.peers = peers.iter().map(|address| (*address, bgp_peer(65000))).collect();
        speaker
    }

    #[test]
    fn removing_a_peer_removes_its_routes() {
        let [gone, same, changed] = [1, 2, 3].map(|last| IpAddr::from([192, 0, 2, last]));
        let speaker = speaker(&[gone, same, changed]);
        let peers = BTreeMap::from([(same, bgp_peer(65000)), (changed, bgp_peer(65001))]);
        let updates = speaker.changes(&peers, &BTreeSet::new());
        assert_eq!(updates, [Update::Close(source(gone)), open(changed, &bgp_peer(65001))]);
        let updates = speaker.changes(&speaker.peers, &BTreeSet::from([source(same)]));
        assert_eq!(updates, [Update::Close(source(same)), open(same, &bgp_peer(65000))]);
    }

    #[test]
    fn a_leaving_node_keeps_its_learned_routes() {
        let world = World::new(NodeId::from_bytes([1; 16]), "n1".parse().unwrap());
        let (peer, now) = (IpAddr::from([192, 0, 2, 1]), Instant::now());
        let mut speaker = speaker(&[peer]);
        assert_eq!(speaker.update(&world, true, true, now), Changes::default());
        assert!(!speaker.is_due(true, now) && speaker.deadline().is_none());
        assert_eq!(speaker.update(&world, false, true, now).updates, [Update::Close(source(peer))]);
    }

    #[test]
    fn a_leaving_node_drains_before_withdrawing_unless_the_leave_is_cancelled() {
        let world = World::new(NodeId::from_bytes([1; 16]), "n1".parse().unwrap());
        let now = Instant::now();
        let leaving = || BgpSpeaker {
            is_dirty: false,
            is_leaving: true,
            withdraws_at: Some(now + DRAIN_TIME),
            ..speaker(&[])
        };
        let mut left = leaving();
        assert!(!left.is_due(true, now) && !left.has_withdrawn(now));
        let then = left.deadline().unwrap();
        assert!(left.is_due(true, then));
        left.update(&world, true, true, then);
        assert!(left.has_withdrawn(now) && left.deadline().is_none());
        let mut stayed = leaving();
        stayed.update(&world, false, true, now);
        assert_eq!(stayed.withdraws_at, None);
    }

    #[test]
    fn updates_from_a_stopped_server_are_ignored() {
        let peer = IpAddr::from([192, 0, 2, 1]);
        let withdrawn = Update::Withdraw(source(peer), "10.1.0.0/24".parse().unwrap());
        assert!(speaker(&[peer]).handle(1, ServerEvent::Updates(vec![withdrawn])).is_empty());
    }
}
