//! The speaker: its peers, the routes that it announces, and those that it learns.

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
use crate::choice::Rejection;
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

/// How long a speaker waits for the call of a peer that is to call it.
const CALL_TIME: Duration = Duration::from_secs(1);

/// What a speaker asks for, and reports. Connections are numbered by the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Connect to a peer.
    Connect(IpAddr),
    /// Send this.
    Send(ConnectionId, Vec<u8>),
    /// Close a connection when everything is sent.
    Close(ConnectionId),
    /// The route to a prefix changed, or what is known of it.
    Route(Cidr, LearnedRoute),
    /// All peers have announced their routes since the speaker began, or do not answer: what is not known by now is
    /// gone.
    Settled,
}

/// The session with a peer was established, or has ended by itself.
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
    /// The LOCAL_PREF that these paths have in common; the highest is the best.
    pub preference: u32,
    /// Each peer with a next hop that it announces, in order. Empty if there is no route any more.
    pub next_hops: Vec<(IpAddr, IpAddr)>,
}

/// A peer as people see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReport {
    /// Its address.
    pub address: IpAddr,
    /// The number of its AS.
    pub asn: Asn,
    /// How far the session is.
    pub state: State,
    /// How many prefixes it announces.
    pub received: usize,
    /// How many other routes it announces that are loops or malformed.
    pub discarded: usize,
    /// How many prefixes were announced to it.
    pub advertised: usize,
    /// Since when the session is established.
    pub since: Option<Moment>,
    /// Its BGP identifier, while the session is established.
    pub router_id: Option<Ipv4Addr>,
    /// Why the session ended, or does not come up.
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
    /// When routes of before count as gone that no peer has announced since. None before there are peers, and after
    /// that.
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
    /// What it was told last of each prefix.
    advertised: BTreeMap<Cidr, Arc<Attributes>>,
    /// When its paths go that are of before its restart, or that it has not announced again.
    stale_until: Option<Moment>,
    /// The families of which it has not said yet that it has announced all its routes.
    awaited: BTreeSet<Family>,
    /// It still has to get End-of-RIB, which ends the routes that it kept from before a restart.
    lacks_end: bool,
    /// This side has ended the last session, because of new settings: the peer has gone on forwarding.
    is_renewed: bool,
    discarded: Discarded,
}

impl Speaker {
    /// A speaker without peers. `random` spreads its attempts to connect; `is_restarted` tells that its routes stayed
    /// in the kernel since the last one ran.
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

    /// Sets the next hops to which this node has no route. Other paths are preferred to theirs.
    pub fn set_unreachable(&mut self, next_hops: BTreeSet<IpAddr>, now: Moment) {
        self.table.set_unreachable(next_hops);
        self.settle(now);
    }

    /// Takes in what happened to a peer's connections. Returns whether there is such a peer.
    pub fn handle(&mut self, address: IpAddr, input: SessionInput<'_>, now: Moment) -> bool {
        let Some(mut peer) = self.peers.remove(&address) else { return false };
        peer.session.handle(input, now);
        self.take_session_outputs(address, &mut peer, now);
        self.peers.insert(address, peer);
        self.settle(now);
        true
    }

    /// Does what is due by time.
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

    /// When [`Speaker::tick`] is due.
    pub fn deadline(&self) -> Option<Moment> {
        self.peers.values().filter_map(Peer::deadline).chain(self.settles_at).min()
    }

    /// Ends all sessions. With `keeps_routes` peers that agreed to it keep the routes, as after a restart.
    pub fn stop(&mut self, keeps_routes: bool, now: Moment) {
        for (address, mut peer) in std::mem::take(&mut self.peers) {
            peer.session.stop((!keeps_routes).then_some(Cease::Shutdown));
            self.take_session_outputs(address, &mut peer, now);
        }
    }

    /// Returns what the speaker asks for and reports, in order.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Returns which sessions were established or have ended since the last call, in order.
    pub fn take_session_changes(&mut self) -> Vec<SessionChange> {
        std::mem::take(&mut self.session_changes)
    }

    /// Returns the peer, prefix and reason of routes that were discarded since the last call: of each session, only the first
    /// route with each reason.
    pub fn take_discards(&mut self) -> Vec<(IpAddr, Cidr, Rejection)> {
        std::mem::take(&mut self.discards)
    }

    /// Returns the routes that were discarded as loops or as malformed, within a range or all of them.
    pub fn discarded(&self, range: Option<Cidr>) -> impl Iterator<Item = PathReport> {
        let established = self.peers.iter().filter(|(_, peer)| peer.up.is_some());
        established.flat_map(move |(address, peer)| peer.discarded.report(*address, range))
    }

    /// The peers, by address.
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
            last_error: peer.session.last_error().map(str::to_owned),
        })
    }

    /// All learned paths.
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
        let begin = now + self.wait_for_call(address);
        Session::new(self.session_config(config), is_restarted, self.random, begin)
    }

    /// How long this side waits before it calls a peer. Both may begin at one moment: the one with the higher address waits
    /// to be called.
    fn wait_for_call(&self, peer: IpAddr) -> Duration {
        let is_second = |own: &IpAddr| own.is_ipv4() == peer.is_ipv4() && *own > peer;
        if self.config.addresses.iter().any(is_second) { CALL_TIME } else { Duration::ZERO }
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

    /// Forgets the session with a peer. The peer's routes go at once, or stay for so long.
    fn end_session(&mut self, peer: &mut Peer, keeps_routes: Option<Duration>, now: Moment) {
        peer.up = None;
        peer.advertised.clear();
        match keeps_routes {
            Some(time) => {
                self.table.mark_stale(peer.id);
                peer.stale_until = Some(now + time);
            }
            None => self.table.remove_peer(peer.id),
        }
    }

    /// A session is established: the peer gets all routes, and says which of its own it kept.
    fn begin(&mut self, address: IpAddr, peer: &mut Peer, negotiated: Negotiated, now: Moment) {
        let is_internal = negotiated.decoding.is_internal;
        let Negotiated { router_id, role, .. } = negotiated;
        let facts = PeerFacts { is_internal, asn: peer.config.asn, role, router_id, address };
        self.table.set_peer(peer.id, facts);
        self.table.set_import(peer.id, &peer.config.import);
        // It is back, and may need a while to announce all its routes.
        peer.stale_until = peer.stale_until.map(|_| now + REFRESH_TIME);
        let is_renewed = std::mem::take(&mut peer.is_renewed);
        for family in Family::ALL {
            if !negotiated.keeps_routes(family, is_renewed) {
                self.table.sweep(peer.id, family);
            }
        }
        // A restarted speaker may not know all routes yet. Without End-of-RIB the peer keeps the old ones (RFC 4724, section
        // 4.1).
        peer.lacks_end = peer.config.advertise == Export::All && self.is_restarted && !self.is_settled;
        // If the peer has restarted, too, it may be waiting for this speaker's End-of-RIB.
        let has_restarted = negotiated.restart.as_ref().is_some_and(|restart| restart.is_restarted);
        let is_awaited = negotiated.says_end && !(has_restarted && peer.lacks_end);
        let families = negotiated.families.clone();
        peer.awaited = families.iter().copied().filter(|_| is_awaited).collect();
        (peer.up, peer.discarded) = (Some((negotiated, now)), Discarded::default());
        families.into_iter().for_each(|family| self.announce_all(peer, family));
        if !peer.lacks_end {
            self.announce_end(peer);
        }
    }

    /// Passes on what a session sends because of something that it has reported. What it reports of that is known
    /// already.
    fn pass_on(&mut self, peer: &mut Peer) {
        for output in peer.session.take_outputs() {
            match output {
                SessionOutput::Send(id, bytes) => self.send(id, bytes),
                SessionOutput::Close(id) => self.outputs.push(Output::Close(id)),
                _ => {}
            }
        }
    }

    /// Asks to send this at once with what goes before it. If a peer ends the session because of a message and has not read the
    /// next one, its kernel may drop the reason.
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
            for route in update.spoiled {
                self.discard(peer, route, unknown.clone(), Rejection::Malformed(code));
            }
        }
        for (mut attributes, routes) in update.announced {
            if role.is_some_and(Role::limits_received) {
                Arc::make_mut(&mut attributes).only_to_customer.get_or_insert(peer.config.asn);
            }
            let unusable = self.why_unusable(&attributes, &peer.config);
            for route in routes {
                // Routes of a family that was not agreed on are ignored (RFC 4760, section 8).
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
        }
        self.enforce_limit(peer, now);
    }

    /// Ends the session with a peer that announces more than it may, and removes its routes.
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
            self.pass_on(peer);
        }
    }

    /// Returns why a route cannot be used by any policy, as when it has been here before.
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

    /// Reports and announces what changed in the table.
    fn settle(&mut self, now: Moment) {
        let touched = self.table.take_touched();
        // The prefixes of one message often have the same paths, so the choice is made once for all of them.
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

/// The route to a prefix.
fn learned(table: &Table, prefix: &Cidr) -> LearnedRoute {
    let Some(BestPaths { best, equal }) = table.best(prefix) else { return LearnedRoute::default() };
    let next_hop = |path: &Path| Some((table.facts(path.peer)?.address, next_hop_of(&path.attributes)));
    let mut next_hops = Vec::with_capacity(equal.len());
    next_hops.extend(equal.into_iter().filter_map(next_hop));
    next_hops.sort_unstable();
    next_hops.dedup();
    LearnedRoute { preference: best.attributes.preference(), next_hops }
}

/// A link-local next hop is used only where there is no other.
pub(crate) fn next_hop_of(attributes: &Attributes) -> IpAddr {
    let Attributes { next_hop, next_hop_on_link, .. } = attributes;
    next_hop_on_link.filter(|_| next_hop.is_unspecified()).map_or(*next_hop, IpAddr::V6)
}
