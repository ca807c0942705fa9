//! The handshake state machine. Its inputs are datagrams, the time and peer configuration. Its outputs are datagrams and keys.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tartan_model::{Encryption, NodeId, PublicKey};

use crate::Moment;
use crate::config::Config;
use crate::cookie::Cookies;
use crate::dial::Dial;
use crate::failure::Failure;
use crate::half_open::HalfOpen;
use crate::keys::Agreement;
use crate::packet::{self, Packet};
use crate::password::PasswordKeys;
use crate::peer::{Peer, PeerConfig, Protection};
use crate::random::{self, Generator};
use crate::rate_limit::Guesses;
use crate::trial::{Trial, TrialReport};

/// Number of handshakes started in one batch, and the pause between batches. Each handshake takes 0.2 ms of CPU, and a starting
/// node can have a thousand peers.
const HANDSHAKES_PER_BATCH: usize = 8;
const BATCH_PAUSE: Duration = Duration::from_millis(10);
/// The rekeying interval. A jitter of ±10% keeps peers from rekeying at the same time.
const REKEY_INTERVAL: Duration = Duration::from_secs(3600);

/// An action that the caller of the engine must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send this datagram.
    Send(SocketAddr, Vec<u8>),
    /// Apply the peer's [`Engine::protection`] to the data path, then call [`Engine::applied`].
    Protect(NodeId),
    /// Save the peer's static key, which was pinned at first contact, for the next start.
    Pin(NodeId, PublicKey),
}

/// Handshake statistics since the engine was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Handshakes that produced keys.
    pub completed: u64,
    /// Incoming handshakes with a wrong password.
    pub wrong_passwords: u64,
    /// Datagrams that were invalid or belonged to no known handshake.
    pub malformed: u64,
    /// Handshake requests rejected because their source address belongs to no peer.
    pub strangers: u64,
    /// Handshake requests that were answered with a cookie.
    pub cookies: u64,
    /// Handshake requests dropped because too many were in progress, or because their source had tried too many wrong
    /// passwords.
    pub dropped: u64,
}

/// The encryption status of one peer, as shown to users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReport {
    pub peer: NodeId,
    /// The keys in use. `None` if packets are sent unencrypted, or are dropped because encryption is required.
    pub keys: Option<Agreement>,
    /// When the keys were negotiated.
    pub since: Option<Moment>,
    /// The line of the password file from which the keys were derived, counted from 1.
    pub password_line: Option<u8>,
    /// Why the last handshake failed.
    pub failure: Option<Failure>,
}

/// Performs the handshakes with all peers. After each method call, execute the actions from [`Engine::take_outputs`]. Call
/// [`Engine::tick`] when it is [due](Engine::due).
pub struct Engine {
    pub(crate) config: Config,
    pub(crate) random: Generator,
    pub(crate) peers: BTreeMap<NodeId, Peer>,
    /// Each peer's static key, pinned at first contact.
    pub(crate) pins: BTreeMap<NodeId, PublicKey>,
    /// The peer that each handshake or session id belongs to. Stale ids are removed occasionally.
    pub(crate) ids: BTreeMap<u64, NodeId>,
    pub(crate) half_open: HalfOpen,
    pub(crate) cookies: Cookies,
    pub(crate) guesses: Guesses,
    /// Datagrams to send later, each with its send time.
    pub(crate) delayed: Vec<(Moment, SocketAddr, Vec<u8>)>,
    pub(crate) outputs: Vec<Output>,
    pub(crate) counters: Counters,
    /// The earliest time at which the next batch of handshakes may start.
    next_calls: Moment,
}

impl Engine {
    /// Creates an engine without peers. `pins` are the keys saved from earlier [`Output::Pin`] outputs. The seed must be random
    /// and must never be reused.
    pub fn new(config: Config, pins: BTreeMap<NodeId, PublicKey>, seed: [u8; 32], now: Moment) -> Engine {
        let mut random = Generator::new(seed);
        Engine {
            cookies: Cookies::new(&mut random, now),
            config,
            random,
            peers: BTreeMap::new(),
            pins,
            ids: BTreeMap::new(),
            half_open: HalfOpen::default(),
            guesses: Guesses::default(),
            delayed: Vec::new(),
            outputs: Vec::new(),
            counters: Counters::default(),
            next_calls: Moment::ZERO,
        }
    }

    /// Adds or updates a peer, or removes it if `config` is `None`.
    pub fn set_peer(&mut self, id: NodeId, config: Option<PeerConfig>, now: Moment) {
        let Some(config) = config.filter(|_| id != self.config.node) else {
            if self.peers.remove(&id).is_some() {
                self.outputs.push(Output::Protect(id));
            }
            return;
        };
        let peer = self.peers.entry(id).or_insert_with(|| Peer::new(config, now));
        if peer.config.address != config.address || config.encryption == Encryption::Off {
            peer.hold(Duration::ZERO, now);
            peer.failure = None;
        }
        if peer.config.published.is_some() && peer.config.published != config.published {
            peer.revoke(now);
            self.pins.remove(&id);
        }
        peer.config = config;
        self.advance(id, now);
    }

    /// Replaces the passwords, and rekeys with each peer whose keys do not come from the first password. Keys from a removed
    /// password are discarded after 5 s, which leaves time to rekey.
    pub fn set_passwords(&mut self, passwords: PasswordKeys, now: Moment) {
        self.config.passwords = passwords;
        let passwords = &self.config.passwords;
        for peer in self.peers.values_mut() {
            // Restart a running password test, because its results apply to the old passwords.
            peer.trial = peer.trial.as_ref().map(|_| Trial::new(passwords.lines()));
            peer.follow(passwords, now);
        }
        self.advance_all(now);
    }

    /// Rekeys with a peer because the current keys have almost reached their limit of 2^32 packets.
    pub fn renew(&mut self, id: &NodeId, now: Moment) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.renew(now);
        }
    }

    /// Rekeys with a peer from which no packets arrive. Unlike [`Engine::renew`], this does not wait until the peer has
    /// confirmed the current keys, which it may have lost.
    pub fn recover(&mut self, id: &NodeId, now: Moment) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.recover(now);
        }
    }

    /// Retransmits unanswered handshakes soon, because a new route to their peers may exist.
    pub fn hurry(&mut self, now: Moment) {
        self.peers.values_mut().filter_map(|peer| peer.dial.as_mut()).for_each(|dial| dial.hurry(now));
    }

    /// Removes a peer's pinned key and rekeys, so that the next key that the peer presents can be pinned.
    pub fn forget(&mut self, id: &NodeId, now: Moment) {
        self.pins.remove(id);
        self.renew(id, now);
    }

    /// Handles a datagram that starts with [`FIRST_BYTE`](crate::FIRST_BYTE). `from` must not be an IPv4-mapped IPv6 address.
    pub fn receive(&mut self, from: SocketAddr, datagram: &[u8], now: Moment) {
        let Some((id, packet)) = packet::decode(datagram) else {
            self.counters.malformed += 1;
            return;
        };
        let is_known = match packet {
            Packet::Call(call) => {
                self.answer(from, id, &call, now);
                true
            }
            Packet::Proof(message) => self.accept(from, id, message, now),
            Packet::Answer(message) => self.prove(id, message, now),
            Packet::Confirmation(message) => self.finish(from, id, message, now),
            Packet::Cookie(cookie) => self.call_again(id, cookie, now),
            Packet::Refusal(refusal) => self.refused(id, refusal, now),
            Packet::Report(counter, sealed) => {
                let peer = self.ids.get(&id).and_then(|peer| self.peers.get_mut(peer));
                peer.is_some_and(|peer| peer.hear(id, counter, sealed, from, now))
            }
        };
        if !is_known {
            self.counters.malformed += 1;
        } else if let Some(peer) = self.ids.get(&id).copied() {
            self.advance(peer, now);
        }
    }

    /// Notifies the engine that the whole data path has applied this revision of the peer's [`Protection`].
    pub fn applied(&mut self, id: &NodeId, revision: u64, now: Moment) {
        let Some(peer) = self.peers.get_mut(id) else { return };
        peer.applied(revision);
        let next = peer.other.as_ref().map(|next| next.id);
        if let Some((to, datagram)) = next.and_then(|next| peer.confirmation(next)) {
            self.outputs.push(Output::Send(to, datagram.clone()));
        }
        self.advance(*id, now);
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Moment) {
        let due = self.delayed.extract_if(.., |(at, ..)| *at <= now);
        self.outputs.extend(due.map(|(_, to, datagram)| Output::Send(to, datagram)));
        self.half_open.expire(now);
        self.begin_calls(now);
        self.advance_all(now);
        let peers = &self.peers;
        if self.ids.len() > 8 * peers.len() + 64 {
            self.ids.retain(|id, peer| peers.get(peer).is_some_and(|peer| peer.has(*id)));
        }
    }

    /// Returns when [`Engine::tick`] must be called next.
    pub fn due(&self, now: Moment) -> Option<Moment> {
        let delayed = self.delayed.iter().map(|(at, ..)| *at).min();
        let of_peer = |peer: &Peer| {
            let trial = peer.trial.as_ref();
            let dials = [peer.dial.as_ref(), trial.and_then(|trial| trial.dial.as_ref())];
            let calls = [peer.call_at(), trial.and_then(Trial::next).map(|_| now)];
            let calls = calls.map(|call| call.map(|at| at.max(self.next_calls)));
            let dials = dials.map(|dial| dial.map(|dial| dial.due(now)));
            [peer.due()].into_iter().chain(calls).chain(dials).flatten().min()
        };
        let peers = self.peers.values().filter_map(of_peer).min();
        [delayed, self.half_open.due(), peers].into_iter().flatten().min()
    }

    /// Takes the pending actions.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Returns the encryption settings that the data path must apply for a peer.
    pub fn protection(&self, id: &NodeId) -> Protection {
        self.peers.get(id).map(Peer::protection).unwrap_or_default()
    }

    /// Starts a test of every password with every peer. The keys in use do not change.
    pub fn test_passwords(&mut self) {
        let lines = self.config.passwords.lines();
        for peer in self.peers.values_mut() {
            peer.trial = Some(Trial::new(lines));
        }
    }

    /// Returns the results of the last password test, or `None` while the test is running.
    pub fn password_test(&self) -> Option<Vec<TrialReport>> {
        let trials = self.peers.iter().filter_map(|(id, peer)| Some((id, peer.trial.as_ref()?)));
        trials.map(|(id, trial)| trial.report(*id)).collect()
    }

    /// Returns the encryption status of each peer.
    pub fn report(&self) -> impl Iterator<Item = PeerReport> {
        self.peers.iter().map(|(id, peer)| {
            let keys = peer.protection().send;
            let session = peer.main.as_ref().filter(|_| keys.is_some());
            PeerReport {
                peer: *id,
                since: session.map(|session| session.since),
                password_line: session.and_then(|it| self.config.passwords.line_of(&it.password)),
                failure: peer.failure,
                keys,
            }
        })
    }

    /// Returns the handshake statistics.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns true if the address belongs to a known peer.
    pub(crate) fn is_peer(&self, from: IpAddr) -> bool {
        let is_from = |peer: &Peer| peer.address().is_some_and(|address| address.ip() == from);
        self.peers.values().any(is_from)
    }

    /// Returns a random Security Parameter Index (SPI) that no session uses.
    pub(crate) fn new_spi(&mut self) -> u32 {
        loop {
            let spi = u32::from_le_bytes(random::array(&mut self.random));
            let mut sessions = self.peers.values().flat_map(Peer::sessions);
            if spi > 255 && sessions.all(|session| session.spi() != spi) {
                return spi;
            }
        }
    }

    /// Returns when a session that starts now must be rekeyed.
    pub(crate) fn renewal(&mut self, now: Moment) -> Moment {
        let spread = random::number(&mut self.random) % (REKEY_INTERVAL / 5).as_secs();
        now + REKEY_INTERVAL * 9 / 10 + Duration::from_secs(spread)
    }

    fn advance_all(&mut self, now: Moment) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.advance(peer, now));
    }

    /// Runs one peer's timers, and queues its pending datagrams and data path changes.
    fn advance(&mut self, id: NodeId, now: Moment) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if let Some(dial) = &peer.dial {
            if dial.is_over(now) {
                peer.fail(Failure::NoAnswer, now);
            } else if dial.is_silent(now) {
                peer.failure = Some(Failure::NoAnswer);
            }
        }
        if let Some(trial) = &mut peer.trial
            && trial.dial.as_ref().is_some_and(|dial| dial.is_over(now))
        {
            trial.fail(Failure::NoAnswer);
        }
        if peer.update(now) {
            self.outputs.push(Output::Protect(id));
        }
        let trial = peer.trial.as_mut().and_then(|trial| trial.dial.as_mut());
        let dials = [peer.dial.as_mut(), trial].into_iter().flatten();
        let mut datagrams: Vec<_> = dials.filter_map(|dial| dial.send(now)).collect();
        datagrams.extend(peer.report(now));
        self.outputs.extend(datagrams.into_iter().map(|(to, datagram)| Output::Send(to, datagram)));
    }

    /// Starts the next batch of handshakes that are due.
    fn begin_calls(&mut self, now: Moment) {
        if now < self.next_calls {
            return;
        }
        let mut begun = 0;
        for (id, peer) in &mut self.peers {
            if begun >= HANDSHAKES_PER_BATCH {
                self.next_calls = now + BATCH_PAUSE;
                return;
            }
            let (config, random, to) = (&self.config, &mut self.random, peer.address());
            if peer.call_at().is_some_and(|at| now >= at) {
                begun += 1;
                if peer.tries.is_empty() {
                    let tries = [(1, 1), (1, 2), (2, 1)].into_iter();
                    peer.tries = tries.filter(|(own, _)| *own <= config.passwords.lines()).collect();
                }
                let lines = peer.tries.pop_front().unwrap_or((1, 1));
                peer.dial = to.and_then(|to| Dial::new(config, to, lines, false, random, now));
                match &peer.dial {
                    Some(dial) => self.ids.extend([(dial.id, *id)]),
                    None => peer.fail(Failure::NoAnswer, now),
                }
            }
            if let Some(trial) = &mut peer.trial
                && let Some(lines) = trial.next()
            {
                begun += 1;
                trial.dial = to.and_then(|to| Dial::new(config, to, lines, true, random, now));
                match &trial.dial {
                    Some(dial) => self.ids.extend([(dial.id, *id)]),
                    None => trial.fail(Failure::NoAnswer),
                }
            }
        }
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("node", &self.config.node).finish_non_exhaustive()
    }
}
