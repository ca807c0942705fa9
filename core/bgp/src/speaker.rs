//! The BGP speaker, which manages the sessions with all peers, announces routes and learns routes.

mod announce;
mod config;
mod discarded;
mod reachability;
mod refresh;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use tartan_model::{Cidr, Family};

use crate::attribute::{AnyCommunity, Attributes};
use crate::best_path::Rejection;
use crate::notification::Cease;
use crate::path::{Path, PeerFacts, PeerId};
use crate::prefix::Nlri;
use crate::report::PathReport;
use crate::role::Role;
use crate::session::{
    ConnectionId, Down, Negotiated, Session, SessionConfig, SessionInput, SessionOutput, State,
};
use crate::table::{BestPaths, Table};
use crate::update::Update;
use crate::{Asn, Moment};
use discarded::Discarded;
use refresh::REFRESH_TIME;

pub use config::{Export, NextHopMode, PeerConfig, SpeakerConfig};

/// How long the side with the higher address waits for the peer to connect before it connects itself.
const CONNECT_DELAY: Duration = Duration::from_secs(1);

/// An action that a speaker requests, or an event that it reports. The caller assigns the connection IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Connect to a peer.
    Connect(IpAddr),
    /// Send these bytes on a connection.
    Send(ConnectionId, Vec<u8>),
    /// Close a connection after all pending bytes are sent.
    Close(ConnectionId),
    /// The route to a prefix, or the attributes of its paths, changed.
    Route(Cidr, LearnedRoute),
    /// Initial convergence is complete: every peer has announced its routes or timed out. Routes left from a previous run that
    /// have not been learned again can be removed.
    Settled,
}

/// Reports that a session was established, or that it ended without being stopped by the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionChange {
    /// The address of the peer.
    pub peer: IpAddr,
    /// Why the session ended; None if it was established.
    pub end: Option<String>,
}

/// The route to a prefix, made of all paths in use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LearnedRoute {
    /// The LOCAL_PREF that all paths in use share. Higher values are preferred.
    pub preference: u32,
    /// Sorted pairs of a peer's address and a next hop that it announces. Empty if the route was removed.
    pub next_hops: Vec<(IpAddr, IpAddr)>,
}

/// The status of a peer, for display to users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReport {
    pub address: IpAddr,
    /// The peer's AS number.
    pub asn: Asn,
    /// The state of the session.
    pub state: State,
    /// Number of prefixes that the peer announces.
    pub received: usize,
    /// Number of the peer's routes that were discarded as loops or as malformed. They are not counted in `received`.
    pub discarded: usize,
    /// Number of prefixes announced to the peer.
    pub advertised: usize,
    /// The time at which the session was established.
    pub since: Option<Moment>,
    /// The peer's BGP identifier, while the session is established.
    pub router_id: Option<Ipv4Addr>,
    /// The address families that the session carries. Empty unless the session is established.
    pub families: BTreeSet<Family>,
    /// The reason why the session ended or cannot be established.
    pub last_error: Option<String>,
}

/// A BGP speaker.
#[derive(Debug)]
pub struct Speaker {
    config: SpeakerConfig,
    peers: BTreeMap<IpAddr, Peer>,
    table: Table,
    own: BTreeMap<Cidr, Vec<AnyCommunity>>,
    last_id: PeerId,
    is_restarted: bool,
    /// The deadline for initial convergence, after which routes left from a previous run are considered withdrawn. `None` until
    /// peers are configured, and after convergence.
    settles_at: Option<Moment>,
    is_settled: bool,
    random: u64,
    outputs: Vec<Output>,
    session_changes: Vec<SessionChange>,
    discards: Vec<(IpAddr, Cidr, Rejection)>,
}

#[derive(Debug)]
struct Peer {
    id: PeerId,
    config: PeerConfig,
    session: Session,
    up: Option<(Negotiated, Moment)>,
    /// The attributes last announced to the peer, by prefix.
    advertised: BTreeMap<Cidr, Arc<Attributes>>,
    /// The time at which the peer's stale paths are removed. Paths become stale when the peer restarts or begins a route
    /// refresh.
    stale_until: Option<Moment>,
    /// The end of the restart time, counted from the last session in which the peer announced all its routes.
    restart_ends_at: Option<Moment>,
    /// The address families for which the peer's End-of-RIB is still awaited.
    awaited: BTreeSet<Family>,
    /// True if End-of-RIB has yet to be sent to the peer. It makes the peer drop the routes that it kept across a restart.
    is_end_of_rib_pending: bool,
    /// True if this side ended the last session to apply new settings, which means that the peer kept forwarding.
    is_renewed: bool,
    discarded: Discarded,
}

impl Speaker {
    /// Creates a speaker without peers. `random` seeds the jitter of connection attempts. `is_restarted` means that the
    /// previous speaker's routes are still in the kernel.
    pub fn new(config: SpeakerConfig, is_restarted: bool, random: u64) -> Speaker {
        Speaker {
            config,
            peers: BTreeMap::new(),
            table: Table::default(),
            own: BTreeMap::new(),
            last_id: PeerId(0),
            is_restarted,
            settles_at: None,
            is_settled: false,
            random,
            outputs: Vec::new(),
            session_changes: Vec::new(),
            discards: Vec::new(),
        }
    }

    /// Replaces the prefixes that the speaker announces itself, each with its communities.
    pub fn set_own(&mut self, own: BTreeMap<Cidr, Vec<AnyCommunity>>) {
        let differs = |prefix: &&Cidr| self.own.get(*prefix) != own.get(*prefix);
        let changed: BTreeSet<Cidr> = self.own.keys().chain(own.keys()).filter(differs).copied().collect();
        self.own = own;
        self.announce(&changed, Export::Own);
    }

    /// Sets the next hops to which this node has no route. Paths through other next hops are preferred.
    pub fn set_unreachable(&mut self, next_hops: BTreeSet<IpAddr>, now: Moment) {
        self.table.set_unreachable(next_hops);
        self.settle(now);
    }

    /// Handles an event on one of a peer's connections. Returns false if the peer is unknown.
    pub fn handle(&mut self, address: IpAddr, input: SessionInput<'_>, now: Moment) -> bool {
        let Some(mut peer) = self.peers.remove(&address) else { return false };
        peer.session.handle(input, now);
        self.take_session_outputs(address, &mut peer, now);
        self.peers.insert(address, peer);
        self.settle(now);
        true
    }

    /// Runs the timers that have expired.
    pub fn tick(&mut self, now: Moment) {
        let is_due = |peer: &Peer| peer.deadline().is_some_and(|at| at <= now);
        let due = self.peers.iter().filter(|(_, peer)| is_due(peer)).map(|(address, _)| *address);
        for address in due.collect::<Vec<_>>() {
            let Some(mut peer) = self.peers.remove(&address) else { continue };
            peer.session.tick(now);
            self.take_session_outputs(address, &mut peer, now);
            if peer.stale_until.is_some_and(|until| until <= now) {
                peer.stale_until = None;
                Family::ALL.into_iter().for_each(|family| self.table.sweep(peer.id, family));
            }
            self.peers.insert(address, peer);
        }
        self.settle(now);
    }

    /// Returns the time at which [`Speaker::tick`] must next be called.
    pub fn deadline(&self) -> Option<Moment> {
        self.peers.values().filter_map(Peer::deadline).chain(self.settles_at).min()
    }

    /// Ends all sessions. With `keeps_routes`, peers that negotiated graceful restart keep this speaker's routes.
    pub fn stop(&mut self, keeps_routes: bool, now: Moment) {
        for (address, mut peer) in std::mem::take(&mut self.peers) {
            peer.session.stop((!keeps_routes).then_some(Cease::Shutdown));
            self.take_session_outputs(address, &mut peer, now);
        }
    }

    /// Returns the pending requests and events in order, and clears them.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Returns which sessions were established or have ended since the last call, in order.
    pub fn take_session_changes(&mut self) -> Vec<SessionChange> {
        std::mem::take(&mut self.session_changes)
    }

    /// Returns the peer, prefix and reason of routes discarded since the last call. Each session reports only the first route
    /// for each reason.
    pub fn take_discards(&mut self) -> Vec<(IpAddr, Cidr, Rejection)> {
        std::mem::take(&mut self.discards)
    }

    /// Returns the routes that were discarded as loops or as malformed, optionally limited to an address range.
    pub fn discarded(&self, range: Option<Cidr>) -> impl Iterator<Item = PathReport> {
        let established = self.peers.iter().filter(|(_, peer)| peer.up.is_some());
        established.flat_map(move |(address, peer)| peer.discarded.report(*address, range))
    }

    /// Returns the status of all peers, ordered by address.
    pub fn peers(&self) -> impl Iterator<Item = PeerReport> {
        self.peers.iter().map(|(address, peer)| PeerReport {
            address: *address,
            asn: peer.config.asn,
            state: peer.session.state(),
            received: self.table.count(peer.id),
            discarded: if peer.up.is_some() { peer.discarded.count() } else { 0 },
            advertised: peer.advertised.len(),
            since: peer.up.as_ref().map(|(_, since)| *since),
            router_id: peer.up.as_ref().map(|(negotiated, _)| negotiated.router_id),
            families: peer.up.as_ref().map(|(negotiated, _)| negotiated.families.clone()).unwrap_or_default(),
            last_error: peer.session.last_error().map(str::to_owned),
        })
    }

    /// Returns the table of all learned paths.
    pub fn table(&self) -> &Table {
        &self.table
    }

    fn new_session(
        &mut self,
        address: IpAddr,
        config: &PeerConfig,
        is_restarted: bool,
        now: Moment,
    ) -> Session {
        self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        let begin = now + self.connect_delay(address);
        Session::new(self.session_config(config), is_restarted, self.random, begin)
    }

    /// Returns how long to wait before connecting to a peer. Both sides may start at the same moment, so the side with the
    /// higher address waits for the other to connect.
    fn connect_delay(&self, peer: IpAddr) -> Duration {
        let is_second = |own: &IpAddr| own.is_ipv4() == peer.is_ipv4() && *own > peer;
        if self.config.addresses.iter().any(is_second) { CONNECT_DELAY } else { Duration::ZERO }
    }

    fn session_config(&self, peer: &PeerConfig) -> SessionConfig {
        SessionConfig {
            local_as: self.config.asn,
            router_id: self.config.router_id,
            remote_as: peer.asn,
            role: peer.role,
            families: peer.families.clone(),
            hold_time: self.config.hold_time,
            is_passive: peer.is_passive,
            restart_time: peer.restart_time.unwrap_or(self.config.restart_time),
        }
    }

    fn take_session_outputs(&mut self, address: IpAddr, peer: &mut Peer, now: Moment) {
        for output in peer.session.take_outputs() {
            match output {
                SessionOutput::Connect => self.outputs.push(Output::Connect(address)),
                SessionOutput::Send(id, bytes) => self.send(id, bytes),
                SessionOutput::Close(id) => self.outputs.push(Output::Close(id)),
                SessionOutput::Up(negotiated) => {
                    self.session_changes.push(SessionChange { peer: address, end: None });
                    self.begin(address, peer, negotiated, now);
                }
                SessionOutput::Update(update) => self.learn(peer, update, now),
                SessionOutput::Refresh(kind, family) => self.refresh(peer, kind, family, now),
                SessionOutput::Down(Down { reason, keeps_routes }) => {
                    self.session_changes.push(SessionChange { peer: address, end: Some(reason) });
                    self.end_session(peer, keeps_routes, now);
                }
            }
        }
    }

    /// Clears the state of a session that has ended. The peer's routes are kept as stale for `keeps_routes`, or removed at once
    /// if it is `None`.
    fn end_session(&mut self, peer: &mut Peer, keeps_routes: Option<Duration>, now: Moment) {
        let restart = peer.up.take().and_then(|(negotiated, _)| negotiated.restart);
        peer.advertised.clear();
        match keeps_routes {
            Some(time) => {
                // A session may end again before the peer has announced its routes. RFC 4724 then removes the stale ones, whereas
                // RFC 8538 keeps them until a timer expires.
                let is_restarting = peer.restart_ends_at.is_some_and(|end| now < end);
                if is_restarting && restart.is_some_and(|restart| restart.notification) {
                    Family::ALL.into_iter().for_each(|family| self.table.expect_again(peer.id, family));
                } else {
                    self.table.mark_stale(peer.id);
                    peer.restart_ends_at = Some(now + time);
                }
                peer.stale_until = Some(now + time);
            }
            None => self.table.remove_peer(peer.id),
        }
    }

    /// Handles a newly established session: removes stale routes that the peer did not preserve, and sends it all routes.
    fn begin(&mut self, address: IpAddr, peer: &mut Peer, negotiated: Negotiated, now: Moment) {
        let is_internal = negotiated.decoding.is_internal;
        let Negotiated { router_id, role, .. } = negotiated;
        let facts = PeerFacts { is_internal, asn: peer.config.asn, role, router_id, address };
        self.table.set_peer(peer.id, facts);
        self.table.set_import(peer.id, &peer.config.import);
        // The peer has reconnected, but may need some time to announce all its routes.
        peer.stale_until = peer.stale_until.map(|_| now + REFRESH_TIME);
        let is_renewed = std::mem::take(&mut peer.is_renewed);
        for family in Family::ALL {
            if !negotiated.keeps_routes(family, is_renewed) {
                self.table.sweep(peer.id, family);
            }
        }
        // A restarted speaker may not know all routes yet. Delaying End-of-RIB makes the peer keep the old ones (RFC 4724,
        // section 4.1).
        peer.is_end_of_rib_pending =
            peer.config.advertise == Export::All && self.is_restarted && !self.is_settled;
        // If the peer has restarted, too, it may be waiting for this speaker's End-of-RIB.
        let has_restarted = negotiated.restart.as_ref().is_some_and(|restart| restart.is_restarted);
        let is_awaited = negotiated.sends_end_of_rib && !(has_restarted && peer.is_end_of_rib_pending);
        let families = negotiated.families.clone();
        peer.awaited = families.iter().copied().filter(|_| is_awaited).collect();
        (peer.up, peer.discarded) = (Some((negotiated, now)), Discarded::default());
        families.into_iter().for_each(|family| self.announce_all(peer, family));
        if !peer.is_end_of_rib_pending {
            self.announce_end(peer);
        }
    }

    /// Forwards a session's `Send` and `Close` outputs after the speaker has acted on the session. Other outputs are dropped,
    /// because the speaker already knows about those events.
    fn forward_session_io(&mut self, peer: &mut Peer) {
        for output in peer.session.take_outputs() {
            match output {
                SessionOutput::Send(id, bytes) => self.send(id, bytes),
                SessionOutput::Close(id) => self.outputs.push(Output::Close(id)),
                _ => {}
            }
        }
    }

    /// Queues bytes for sending, merged with a directly preceding send on the same connection. If a peer ends the session
    /// because of one message and leaves the next one unread, its kernel may drop the NOTIFICATION with the reason.
    fn send(&mut self, id: ConnectionId, bytes: Vec<u8>) {
        match self.outputs.last_mut() {
            Some(Output::Send(last, before)) if *last == id => before.extend(bytes),
            _ => self.outputs.push(Output::Send(id, bytes)),
        }
    }

    fn learn(&mut self, peer: &mut Peer, update: Update, now: Moment) {
        let Some((negotiated, _)) = &peer.up else { return };
        let (role, families) = (negotiated.role, negotiated.families.clone());
        for route in update.withdrawn {
            self.table.withdraw(peer.id, route);
            peer.discarded.remove(route);
        }
        if let Some(code) = update.malformed {
            let unknown = Arc::new(Attributes::own(Ipv4Addr::UNSPECIFIED.into()));
            for route in update.treated_as_withdrawn {
                self.discard(peer, route, unknown.clone(), Rejection::Malformed(code));
            }
        }
        for (mut attributes, routes) in update.announced {
            if role.is_some_and(Role::limits_received) {
                Arc::make_mut(&mut attributes).only_to_customer.get_or_insert(peer.config.asn);
            }
            let unusable = self.why_unusable(&attributes, &peer.config);
            for route in routes {
                // Routes of an address family that was not negotiated are ignored (RFC 4760, section 8).
                match unusable.or((!families.contains(&route.prefix.family())).then_some(Rejection::Family)) {
                    Some(reason) => self.discard(peer, route, attributes.clone(), reason),
                    None => {
                        peer.discarded.remove(route);
                        self.table.announce(peer.id, route, attributes.clone());
                    }
                }
            }
        }
        if let Some(family) = update.end_of_rib {
            self.table.sweep(peer.id, family);
            peer.awaited.remove(&family);
            peer.restart_ends_at.take_if(|_| peer.awaited.is_empty());
        }
        self.enforce_limit(peer, now);
    }

    /// Ends the session with a peer that exceeds its prefix limit, and removes the peer's routes.
    fn enforce_limit(&mut self, peer: &mut Peer, now: Moment) {
        if self.table.exceeds(peer.id, peer.config.max_prefixes) {
            peer.session.penalize(peer.config.max_prefixes, now);
            if let Some(facts) = self.table.facts(peer.id).filter(|_| peer.up.is_some()) {
                let end = peer.session.last_error().map(str::to_owned);
                self.session_changes.push(SessionChange { peer: facts.address, end });
            }
            self.table.remove_peer(peer.id);
            (peer.up, peer.stale_until) = (None, None);
            peer.advertised.clear();
            self.forward_session_io(peer);
        }
    }

    /// Returns the reason why a route is unusable regardless of filters: it is a loop, or its next hop is invalid.
    fn why_unusable(&self, attributes: &Attributes, peer: &PeerConfig) -> Option<Rejection> {
        let SpeakerConfig { asn, router_id, cluster_id, addresses, .. } = &self.config;
        let next_hop = next_hop_of(attributes);
        if attributes.asns().filter(|passed| passed == asn).count() > peer.allowed_own_as {
            Some(Rejection::OwnAs(*asn))
        } else if attributes.originator == Some(*router_id) || attributes.clusters.contains(cluster_id) {
            Some(Rejection::Reflected)
        } else {
            (next_hop.is_unspecified() || addresses.contains(&next_hop)).then_some(Rejection::OwnNextHop)
        }
    }

    fn discard(&mut self, peer: &mut Peer, route: Nlri, attributes: Arc<Attributes>, reason: Rejection) {
        self.table.withdraw(peer.id, route);
        // Many routers send a speaker's own routes back to it.
        if !self.own.contains_key(&route.prefix) && peer.discarded.insert(route, attributes, reason) {
            self.discards
                .extend(self.table.facts(peer.id).map(|facts| (facts.address, route.prefix, reason)));
        }
    }

    /// Reports and announces the prefixes that changed in the table, and detects the end of initial convergence.
    fn settle(&mut self, now: Moment) {
        let touched = self.table.take_touched();
        // The prefixes of one message often have the same paths, so the result of best path selection is reused.
        let (mut compared, mut route): (&[Path], _) = (&[], LearnedRoute::default());
        for prefix in &touched {
            let paths = self.table.paths(prefix);
            if paths.len() != compared.len()
                || !paths.iter().zip(compared).all(|(one, other)| one.is_twin_of(other))
            {
                (compared, route) = (paths, learned(&self.table, prefix));
            }
            self.outputs.push(Output::Route(*prefix, route.clone()));
        }
        if !touched.is_empty() {
            self.announce(&touched, Export::All);
        }
        let is_complete = || self.peers.values().all(|peer| peer.awaited.is_empty());
        if self.settles_at.is_some_and(|at| at <= now || is_complete()) {
            (self.settles_at, self.is_settled) = (None, true);
            self.outputs.push(Output::Settled);
            self.announce_ends();
        }
    }
}

impl Peer {
    fn deadline(&self) -> Option<Moment> {
        [self.session.deadline(), self.stale_until].into_iter().flatten().min()
    }
}

/// Returns the route to a prefix, built from all its equally good paths.
fn learned(table: &Table, prefix: &Cidr) -> LearnedRoute {
    let Some(BestPaths { best, equal }) = table.best(prefix) else { return LearnedRoute::default() };
    let next_hop = |path: &Path| Some((table.facts(path.peer)?.address, next_hop_of(&path.attributes)));
    let mut next_hops = Vec::with_capacity(equal.len());
    next_hops.extend(equal.into_iter().filter_map(next_hop));
    next_hops.sort_unstable();
    next_hops.dedup();
    LearnedRoute { preference: best.attributes.preference(), next_hops }
}

/// Returns a route's next hop. The link-local next hop is used only if there is no global one.
pub(crate) fn next_hop_of(attributes: &Attributes) -> IpAddr {
    let Attributes { next_hop, next_hop_on_link, .. } = attributes;
    next_hop_on_link.filter(|_| next_hop.is_unspecified()).map_or(*next_hop, IpAddr::V6)
}
