//! The engine: datagrams, time and what the cluster says of peers come in; datagrams and keys go out.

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
use crate::guesses::Guesses;
use crate::half_open::HalfOpen;
use crate::keys::Agreement;
use crate::packet::{self, Packet};
use crate::password::PasswordKeys;
use crate::peer::{Peer, PeerConfig, Protection};
use crate::random::{self, Generator};
use crate::trial::{Trial, TrialReport};

/// How many handshakes begin at once, and how long after that the next ones do: each takes 0.2 ms of CPU, and a node has up
/// to a thousand peers when it starts.
const AT_ONCE: usize = 8;
const BREATH: Duration = Duration::from_millis(10);
/// New keys are due after an hour. Ten percent more or less keep peers apart.
const HOUR: Duration = Duration::from_secs(3600);

/// What the engine wants done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send this datagram.
    Send(SocketAddr, Vec<u8>),
    /// Put the peer's [`Engine::protection`] in place, and then call [`Engine::applied`].
    Protect(NodeId),
    /// Keep this key of a peer for the next start: it is the one of the first contact.
    Pin(NodeId, PublicKey),
}

/// What came in since the beginning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Handshakes that gave keys.
    pub completed: u64,
    /// Callers that had another password.
    pub wrong_passwords: u64,
    /// Datagrams that were no handshake, or belonged to none.
    pub malformed: u64,
    /// Calls from addresses that are none of a peer.
    pub strangers: u64,
    /// Calls that were answered by a cookie.
    pub cookies: u64,
    /// Calls that were dropped: too many at a time, or after too many wrong passwords.
    pub dropped: u64,
}

/// What people want to know of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReport {
    /// The peer.
    pub peer: NodeId,
    /// The keys in use; None if packets leave in clear, or are dropped because encryption is required.
    pub keys: Option<Agreement>,
    /// When these were agreed on.
    pub since: Option<Moment>,
    /// The line of the password file that has their password, counted from 1.
    pub password_line: Option<u8>,
    /// Why the last handshake failed.
    pub failure: Option<Failure>,
}

/// Shakes hands with all peers. After each call carry out what [`Engine::take_outputs`] gives, and call [`Engine::tick`] when it is
/// [due](Engine::due).
pub struct Engine {
    pub(crate) config: Config,
    pub(crate) random: Generator,
    pub(crate) peers: BTreeMap<NodeId, Peer>,
    /// The keys of first contacts.
    pub(crate) pins: BTreeMap<NodeId, PublicKey>,
    /// Whose handshakes and sessions have which id. Old ones are removed now and then.
    pub(crate) ids: BTreeMap<u64, NodeId>,
    pub(crate) half_open: HalfOpen,
    pub(crate) cookies: Cookies,
    pub(crate) guesses: Guesses,
    /// Datagrams that leave at a certain moment.
    pub(crate) delayed: Vec<(Moment, SocketAddr, Vec<u8>)>,
    pub(crate) outputs: Vec<Output>,
    pub(crate) counters: Counters,
    /// When handshakes may begin again.
    next_calls: Moment,
}

impl Engine {
    /// An engine without peers. `pins` are the keys that [`Output::Pin`] has named so far. The seed has to be random, and
    /// must never be used twice.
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

    /// Takes over what the cluster says of a peer; None if it has gone.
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

    /// Takes the passwords of a file that has changed, and agrees on new keys with the peers whose keys are not from its first
    /// password. Keys from a password that is gone are forgotten after 5 s, in which there may be new ones.
    pub fn set_passwords(&mut self, passwords: PasswordKeys, now: Moment) {
        self.config.passwords = passwords;
        let passwords = &self.config.passwords;
        for peer in self.peers.values_mut() {
            // Its results are about other passwords.
            peer.trial = peer.trial.as_ref().map(|_| Trial::new(passwords.lines()));
            peer.follow(passwords, now);
        }
        self.advance_all(now);
    }

    /// Agrees on new keys with a peer: the present ones have sealed almost as many packets as they may (2^32).
    pub fn renew(&mut self, id: &NodeId, now: Moment) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.renew(now);
        }
    }

    /// Agrees on new keys with a peer from which no packets arrive. Unlike [`Engine::renew`], this does not wait until
    /// the peer has confirmed the current keys, which it may have lost.
    pub fn recover(&mut self, id: &NodeId, now: Moment) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.recover(now);
        }
    }

    /// Repeats unanswered calls soon, because a new route to their peers may exist.
    pub fn hurry(&mut self, now: Moment) {
        self.peers.values_mut().filter_map(|peer| peer.dial.as_mut()).for_each(|dial| dial.hurry(now));
    }

    /// Forgets the key of a peer's first contact: the next one is taken for its own.
    pub fn forget(&mut self, id: &NodeId, now: Moment) {
        self.pins.remove(id);
        self.renew(id, now);
    }

    /// Takes in a datagram that begins with [`FIRST_BYTE`](crate::FIRST_BYTE). `from` must not be an IPv4 address that is mapped
    /// into IPv6.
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

    /// The protection of this revision is in place in the whole data path.
    pub fn applied(&mut self, id: &NodeId, revision: u64, now: Moment) {
        let Some(peer) = self.peers.get_mut(id) else { return };
        peer.applied(revision);
        let next = peer.other.as_ref().map(|next| next.id);
        if let Some((to, datagram)) = next.and_then(|next| peer.confirmation(next)) {
            self.outputs.push(Output::Send(to, datagram.clone()));
        }
        self.advance(*id, now);
    }

    /// Does what is due.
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

    /// When [`Engine::tick`] is due.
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

    /// Takes out what the engine wants done.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// What the data path between this node and a peer has to do.
    pub fn protection(&self, id: &NodeId) -> Protection {
        self.peers.get(id).map(Peer::protection).unwrap_or_default()
    }

    /// Tests all passwords with all peers. The keys in use stay.
    pub fn test_passwords(&mut self) {
        let lines = self.config.passwords.lines();
        for peer in self.peers.values_mut() {
            peer.trial = Some(Trial::new(lines));
        }
    }

    /// What the last test found; None while it goes on.
    pub fn password_test(&self) -> Option<Vec<TrialReport>> {
        let trials = self.peers.iter().filter_map(|(id, peer)| Some((id, peer.trial.as_ref()?)));
        trials.map(|(id, trial)| trial.report(*id)).collect()
    }

    /// What people want to know of each peer.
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

    /// What came in since the beginning.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Whether an address is one of a peer.
    pub(crate) fn is_peer(&self, from: IpAddr) -> bool {
        let is_from = |peer: &Peer| peer.address().is_some_and(|address| address.ip() == from);
        self.peers.values().any(is_from)
    }

    /// A number for keys that no session has.
    pub(crate) fn new_spi(&mut self) -> u32 {
        loop {
            let spi = u32::from_le_bytes(random::array(&mut self.random));
            let mut sessions = self.peers.values().flat_map(Peer::sessions);
            if spi > 255 && sessions.all(|session| session.spi() != spi) {
                return spi;
            }
        }
    }

    /// When a session that begins now needs new keys.
    pub(crate) fn renewal(&mut self, now: Moment) -> Moment {
        let spread = random::number(&mut self.random) % (HOUR / 5).as_secs();
        now + HOUR * 9 / 10 + Duration::from_secs(spread)
    }

    fn advance_all(&mut self, now: Moment) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.advance(peer, now));
    }

    /// Does what is due with a peer.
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

    /// Begins some of the handshakes that are due.
    fn begin_calls(&mut self, now: Moment) {
        if now < self.next_calls {
            return;
        }
        let mut begun = 0;
        for (id, peer) in &mut self.peers {
            if begun >= AT_ONCE {
                self.next_calls = now + BREATH;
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
