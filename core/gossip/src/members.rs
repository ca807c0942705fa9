//! Failure detection with the SWIM protocol. Each member probes another member every second, and membership updates are
//! piggybacked on the probes.
//!
//! Packet forwarding does not depend on this module.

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

/// How long the source address of a member's last message takes precedence over the addresses that the member has published.
pub(crate) const FRESH: Moment = Moment::from_secs(10);
/// How long the source address of a member's last message is remembered, and the maximum number of remembered addresses.
const ADDRESS_LIFETIME: Moment = Moment::from_secs(3600);
const MAX_SOURCE_ADDRESSES: usize = 2 * NUMBERS as usize;

/// The liveness of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// The node answers probes.
    Alive,
    /// The node failed to answer a recent probe.
    Suspect,
    /// The node answers no member.
    Dead,
    /// The node is registered, but not yet with enough members.
    Joining,
    /// The node was removed from the mesh.
    Forgotten,
}

/// A node's identity in the failure detector. A node that was declared dead rejoins with a higher `revival`.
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

/// The failure detector's state: which members are alive, and from which addresses they send.
pub(crate) struct Members {
    swim: Foca<SwimId, PostcardCodec, ChaCha20Rng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<SwimId>,
    timers: BTreeMap<(Moment, u64), Timer<SwimId>>,
    /// Number of timers created so far. It makes the keys of `timers` unique.
    count: u64,
    /// When each member last changed between alive and dead, in milliseconds since 1970 by this node's clock.
    since: BTreeMap<Peer, u64>,
    /// The source address and arrival time of each member's last message.
    heard: BTreeMap<Peer, (SocketAddr, Moment)>,
    messages: Vec<(Peer, Vec<u8>)>,
    arrivals: Vec<Peer>,
}

impl Members {
    /// Creates a failure detector that knows no other members yet.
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

    /// Returns how often other members have declared this node dead.
    pub(crate) fn revivals(&self) -> u32 {
        self.swim.identity().revival
    }

    /// Updates this node's SWIM identity if the node has started a new run (incarnation).
    pub(crate) fn set_run(&mut self, run_ms: u64, now: Now) {
        let id = *self.swim.identity();
        if id.run_ms != run_ms {
            let _ = self.swim.change_identity(SwimId { run_ms, ..id }, &mut self.runtime);
            self.settle(now);
        }
    }

    /// Handles a SWIM message. Returns false if the message is invalid.
    pub(crate) fn hear(&mut self, bytes: &[u8], now: Now) -> bool {
        let is_sound = self.swim.handle_data(bytes, &mut self.runtime).is_ok();
        self.settle(now);
        is_sound
    }

    /// Fires the SWIM timers that are due.
    pub(crate) fn advance(&mut self, now: Now) {
        while let Some(timer) = self.timers.first_entry().filter(|timer| timer.key().0 <= now.moment) {
            // An error only means that the timer fired late. The next timer compensates for it.
            let _ = self.swim.handle_timer(timer.remove(), &mut self.runtime);
            self.settle(now);
        }
    }

    /// Collects the failure detector's pending messages, timers and notifications.
    fn settle(&mut self, now: Now) {
        // After a change of identity, foca stops its timers until it next applies updates. If all members change their identities
        // at once, as they can after a partition, none accepts another's messages, so no update would ever arrive.
        let _ = self.swim.apply_many(iter::empty(), false, &mut self.runtime);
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

    /// Takes the SWIM messages that are waiting to be sent.
    pub(crate) fn take_messages(&mut self) -> Vec<(Peer, Vec<u8>)> {
        mem::take(&mut self.messages)
    }

    /// Takes the members that have joined or come back since the last call.
    pub(crate) fn take_arrivals(&mut self) -> Vec<Peer> {
        mem::take(&mut self.arrivals)
    }

    /// Returns the serialized member list, including this node, to send to a node that knows no members yet.
    pub(crate) fn list(&self) -> Vec<u8> {
        self.list_of(self.swim.iter_membership_state())
    }

    /// Returns a serialized member list with only this node, and with what this node knows about `peer`.
    pub(crate) fn list_for(&self, peer: Peer) -> Vec<u8> {
        self.list_of(self.swim.iter_membership_state().filter(|member| member.id().peer == peer))
    }

    fn list_of<'a>(&self, others: impl Iterator<Item = &'a Member<SwimId>>) -> Vec<u8> {
        let own = Member::alive(*self.swim.identity());
        let members: Vec<Member<SwimId>> = iter::once(own).chain(others.cloned()).collect();
        postcard::to_vec(&members).unwrap_or_default()
    }

    /// Merges a member list that another node has serialized. Returns false if the list is invalid.
    pub(crate) fn add(&mut self, list: &[u8], now: Now) -> bool {
        let Ok(members) = postcard::from_bytes::<Vec<Member<SwimId>>>(list) else { return false };
        // These entries have been broadcast before.
        let is_sound = self.swim.apply_many(members.into_iter(), false, &mut self.runtime).is_ok();
        // Announce this node to a few members immediately.
        let _ = self.swim.gossip(&mut self.runtime);
        self.settle(now);
        is_sound
    }

    /// Returns the live members, excluding this node.
    pub(crate) fn living(&self) -> impl Iterator<Item = Peer> {
        self.swim.iter_members().map(|member| member.id().peer)
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.swim.num_members() == 0
    }

    /// Returns true if the failure detector considers the member alive, which means that at least one node reaches it.
    pub(crate) fn answers(&self, peer: Peer) -> bool {
        self.living().any(|living| living == peer)
    }

    /// Returns each member's state, and the time at which the member last came up or went down.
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

    /// Drops the state of dead nodes that are no longer members, and expires old source addresses.
    pub(crate) fn clean(&mut self, is_member: impl Fn(&Peer) -> bool, now: Now) {
        let dead = self.swim.iter_membership_state().filter(|member| member.state() == State::Down);
        let dead = dead.map(|member| *member.id());
        let over: Vec<SwimId> = dead.filter(|id| !is_member(&id.peer)).collect();
        for id in over {
            let _ = self.swim.handle_timer(Timer::RemoveDown(id), &mut self.runtime);
        }
        self.settle(now);
        self.since.retain(|peer, _| is_member(peer));
        self.heard.retain(|_, (_, time)| now.moment < *time + ADDRESS_LIFETIME);
    }

    /// Records the source address of a member's message. A TCP connection does not reveal the port that NAT chose for the
    /// sender's datagrams, so it does not overwrite a known port.
    pub(crate) fn note_address(&mut self, peer: Peer, address: SocketAddr, is_datagram: bool, now: Moment) {
        let is_translated =
            |(known, _): &(SocketAddr, Moment)| known.ip() == address.ip() && *known != address;
        if !is_datagram && self.heard.get(&peer).is_some_and(is_translated) {
            return;
        }
        if self.heard.len() < MAX_SOURCE_ADDRESSES || self.heard.contains_key(&peer) {
            self.heard.insert(peer, (address, now));
        }
    }

    /// Returns the source address of a member's last message, and whether that message arrived within [`FRESH`].
    pub(crate) fn address(&self, peer: Peer, now: Moment) -> Option<(SocketAddr, bool)> {
        self.heard.get(&peer).map(|(address, time)| (*address, now < *time + FRESH))
    }
}

/// Returns the SWIM settings. A member becomes suspect after 1 s without an answer, and dead 3 s later. Dead members are
/// contacted periodically, so that the mesh heals after a partition.
fn config() -> Config {
    let number = |number: usize| NonZeroUsize::MIN.saturating_add(number - 1);
    Config {
        probe_period: Moment::from_secs(1),
        probe_rtt: Moment::from_millis(300),
        num_indirect_probes: number(3),
        suspect_to_down_after: Moment::from_secs(3),
        remove_down_after: None,
        // Leaves room for the envelope and the encryption overhead in one datagram.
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
