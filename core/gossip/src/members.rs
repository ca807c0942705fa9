//! Who lives: SWIM, by which each member asks another one every second, and the news spreads with the questions.
//!
//! Nothing that carries packets depends on it.

use std::collections::BTreeMap;
use std::iter;
use std::mem;
use std::net::SocketAddr;
use std::num::NonZeroUsize;

use chacha20::ChaCha20Rng;
use chacha20::rand_core::SeedableRng;
use foca::{
    AccumulatingRuntime, Config, Foca, Identity, Member, NoCustomBroadcast, OwnedNotification,
    PeriodicParams, PostcardCodec, State, Timer,
};
use serde::{Deserialize, Serialize};

use crate::life::Peer;
use crate::{Moment, NUMBERS, Now};

/// How long an address by which a member was heard is the right one, whatever it has told of itself.
pub(crate) const FRESH: Moment = Moment::from_secs(10);
/// How long it is remembered, and of how many nodes.
const KNOWN: Moment = Moment::from_secs(3600);
const MAX_HEARD: usize = 2 * NUMBERS as usize;

/// Whether a node lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// It answers.
    Alive,
    /// It did not answer a moment ago.
    Suspect,
    /// It answers nobody.
    Dead,
    /// It is on record, but not at enough members yet.
    Joining,
    /// It was forgotten.
    Forgotten,
}

/// A node as the failure detector knows it. One that was taken for dead comes back with another `revival`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct SwimId {
    peer: Peer,
    run_ms: u64,
    revival: u32,
}

impl Identity for SwimId {
    type Addr = Peer;

    fn renew(&self) -> Option<SwimId> {
        Some(SwimId { revival: self.revival.wrapping_add(1), ..*self })
    }

    fn addr(&self) -> Peer {
        self.peer
    }

    fn win_addr_conflict(&self, other: &SwimId) -> bool {
        (self.run_ms, self.revival) > (other.run_ms, other.revival)
    }
}

/// The members that live, and where they are.
pub(crate) struct Members {
    swim: Foca<SwimId, PostcardCodec, ChaCha20Rng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<SwimId>,
    timers: BTreeMap<(Moment, u64), Timer<SwimId>>,
    /// How many timers there ever were.
    count: u64,
    /// When each member was last found to live or to be dead, by this node's clock.
    since: BTreeMap<Peer, u64>,
    /// Where the last message of each member came from, and when.
    heard: BTreeMap<Peer, (SocketAddr, Moment)>,
    messages: Vec<(Peer, Vec<u8>)>,
    arrivals: Vec<Peer>,
}

impl Members {
    /// The members as a node knows them that has heard of nobody yet.
    pub(crate) fn new(me: Peer, run_ms: u64, revival: u32, seed: [u8; 32]) -> Members {
        let id = SwimId { peer: me, run_ms, revival };
        Members {
            swim: Foca::new(id, config(), ChaCha20Rng::from_seed(seed), PostcardCodec),
            runtime: AccumulatingRuntime::default(),
            timers: BTreeMap::new(),
            count: 0,
            since: BTreeMap::new(),
            heard: BTreeMap::new(),
            messages: Vec::new(),
            arrivals: Vec::new(),
        }
    }

    /// How often others took this node for dead.
    pub(crate) fn revivals(&self) -> u32 {
        self.swim.identity().revival
    }

    /// This node has begun another run.
    pub(crate) fn set_run(&mut self, run_ms: u64, now: Now) {
        let id = *self.swim.identity();
        if id.run_ms != run_ms {
            let _ = self.swim.change_identity(SwimId { run_ms, ..id }, &mut self.runtime);
            self.settle(now);
        }
    }

    /// Takes in a message of the failure detector; returns false if it makes no sense.
    pub(crate) fn hear(&mut self, bytes: &[u8], now: Now) -> bool {
        let is_sound = self.swim.handle_data(bytes, &mut self.runtime).is_ok();
        self.settle(now);
        is_sound
    }

    /// Does what is due.
    pub(crate) fn advance(&mut self, now: Now) {
        while let Some(timer) = self.timers.first_entry().filter(|timer| timer.key().0 <= now.moment) {
            // An error says that the timer came late, and the next one makes up for it.
            let _ = self.swim.handle_timer(timer.remove(), &mut self.runtime);
            self.settle(now);
        }
    }

    /// Takes out what the failure detector wants.
    fn settle(&mut self, now: Now) {
        while let Some((to, bytes)) = self.runtime.to_send() {
            self.messages.push((to.peer, bytes.to_vec()));
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            self.count += 1;
            self.timers.insert((now.moment + after, self.count), timer);
        }
        while let Some(event) = self.runtime.to_notify() {
            match event {
                OwnedNotification::MemberUp(member) => {
                    self.since.insert(member.peer, now.wall_ms);
                    self.arrivals.push(member.peer);
                }
                OwnedNotification::MemberDown(member) => {
                    self.since.insert(member.peer, now.wall_ms);
                }
                _ => {}
            }
        }
    }

    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.timers.first_key_value().map(|((due, _), _)| *due)
    }

    /// Messages for others.
    pub(crate) fn take_messages(&mut self) -> Vec<(Peer, Vec<u8>)> {
        mem::take(&mut self.messages)
    }

    /// Members that have come back, or are new.
    pub(crate) fn take_arrivals(&mut self) -> Vec<Peer> {
        mem::take(&mut self.arrivals)
    }

    /// Everything that this node knows, for one that knows nothing.
    pub(crate) fn list(&self) -> Vec<u8> {
        let own = Member::alive(*self.swim.identity());
        let members: Vec<&Member<SwimId>> =
            iter::once(&own).chain(self.swim.iter_membership_state()).collect();
        postcard::to_stdvec(&members).unwrap_or_default()
    }

    /// Takes in such a list; returns false if it makes no sense.
    pub(crate) fn add(&mut self, list: &[u8], now: Now) -> bool {
        let Ok(members) = postcard::from_bytes::<Vec<Member<SwimId>>>(list) else { return false };
        // Others know of it.
        let is_sound = self.swim.apply_many(members.into_iter(), false, &mut self.runtime).is_ok();
        // Some of them hear of this node at once.
        let _ = self.swim.gossip(&mut self.runtime);
        self.settle(now);
        is_sound
    }

    /// The members that live, without this one.
    pub(crate) fn living(&self) -> impl Iterator<Item = Peer> {
        self.swim.iter_members().map(|member| member.id().peer)
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.swim.num_members() == 0
    }

    /// Whether a member answers somebody.
    pub(crate) fn answers(&self, peer: Peer) -> bool {
        self.living().any(|living| living == peer)
    }

    /// What is known of each member, and since when.
    pub(crate) fn states(&self) -> BTreeMap<Peer, (MemberState, u64)> {
        let state = |member: &Member<SwimId>| {
            let peer = member.id().peer;
            let state = match member.state() {
                State::Alive => MemberState::Alive,
                State::Suspect => MemberState::Suspect,
                State::Down => MemberState::Dead,
            };
            (peer, (state, self.since.get(&peer).copied().unwrap_or_default()))
        };
        self.swim.iter_membership_state().map(state).collect()
    }

    /// Forgets the dead that are members no more.
    pub(crate) fn clean(&mut self, is_member: impl Fn(&Peer) -> bool, now: Now) {
        let dead = self.swim.iter_membership_state().filter(|member| member.state() == State::Down);
        let dead = dead.map(|member| *member.id());
        let over: Vec<SwimId> = dead.filter(|id| !is_member(&id.peer)).collect();
        for id in over {
            let _ = self.swim.handle_timer(Timer::RemoveDown(id), &mut self.runtime);
        }
        self.settle(now);
        self.since.retain(|peer, _| is_member(peer));
        self.heard.retain(|_, (_, time)| now.moment < *time + KNOWN);
    }

    /// Notes where a message came from. A connection does not show the port that NAT has chosen for the sender's datagrams.
    pub(crate) fn note_address(&mut self, peer: Peer, address: SocketAddr, is_datagram: bool, now: Moment) {
        let is_translated =
            |(known, _): &(SocketAddr, Moment)| known.ip() == address.ip() && *known != address;
        if !is_datagram && self.heard.get(&peer).is_some_and(is_translated) {
            return;
        }
        if self.heard.len() < MAX_HEARD || self.heard.contains_key(&peer) {
            self.heard.insert(peer, (address, now));
        }
    }

    /// Where a member was heard last, and whether that was a moment ago.
    pub(crate) fn address(&self, peer: Peer, now: Moment) -> Option<(SocketAddr, bool)> {
        self.heard.get(&peer).map(|(address, time)| (*address, now < *time + FRESH))
    }
}

/// A member that does not answer for 1 s is suspected, and dead 3 s later. The dead are called now and then, so that a mesh that
/// was divided becomes one again.
fn config() -> Config {
    let number = |number: usize| NonZeroUsize::MIN.saturating_add(number - 1);
    Config {
        probe_period: Moment::from_secs(1),
        probe_rtt: Moment::from_millis(300),
        num_indirect_probes: number(3),
        suspect_to_down_after: Moment::from_secs(3),
        remove_down_after: None,
        // With what goes around it, a message fits a datagram.
        max_packet_size: number(1100),
        notify_down_members: true,
        periodic_announce_to_down_members: Some(PeriodicParams {
            frequency: Moment::from_secs(2),
            num_members: number(2),
        }),
        periodic_gossip: Some(PeriodicParams { frequency: Moment::from_millis(200), num_members: number(3) }),
        ..Config::simple()
    }
}
