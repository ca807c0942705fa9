//! What this node knows of one peer, and how both go from keys to keys, and to and from encryption, without losing a packet.
//!
//! A node seals with keys only after the peer has them in place, forgets keys 10 s after the peer has stopped using them,
//! and refuses packets in clear only while the peer sends none. Each side reports what it has done on the channel of the
//! session.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tartan_model::{Encryption, PublicKey};

use crate::Moment;
use crate::dial::Dial;
use crate::failure::Failure;
use crate::keys::Agreement;
use crate::password::PasswordKeys;
use crate::payload::{Sends, SideState};
use crate::session::Session;
use crate::trial::Trial;

/// How long packets that were sealed with old keys may be on their way.
const LINGER: Duration = Duration::from_secs(10);
/// How long keys from a password that is gone are used until there are others.
const SUCCESSION: Duration = Duration::from_secs(5);
/// How long the last packets of a kind may be on their way when both sides have changed to another one.
const PAUSE: Duration = Duration::from_secs(1);
/// How long keys are kept at most that neither side uses, until the peer has acknowledged that.
const FAREWELL: Duration = Duration::from_secs(60);
/// How long a peer may take to use new keys. It may have died: then others are agreed on.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a peer that has called may take to finish.
const TURN: Duration = Duration::from_secs(5);
/// The longest wait between two handshakes that fail.
const LONGEST_WAIT: Duration = Duration::from_secs(300);

/// A peer, as the cluster knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerConfig {
    /// Where its agent receives handshakes. None if only the peer can call, because it is behind NAT.
    pub address: Option<SocketAddr>,
    /// The public key that it has published.
    pub published: Option<PublicKey>,
    /// Whether packets to it are encrypted: the strictest value of the networks that both nodes are in.
    pub encryption: Encryption,
}

/// What the data path between this node and a peer has to do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Protection {
    /// Goes up with each change, also from one engine to the next.
    pub revision: u64,
    /// Seal packets with these keys, and accept packets that are sealed with them. None: send packets in clear, unless
    /// encryption is required.
    pub send: Option<Agreement>,
    /// Accept packets that are sealed with these keys, too: the peer is about to use them, or has just stopped.
    pub accept: Option<Agreement>,
    /// Refuse packets in clear: the peer sends none.
    pub refuses_plain: bool,
}

/// The same by the numbers of the keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Plan {
    send: Option<u32>,
    accept: Option<u32>,
    refuses_plain: bool,
}

impl Plan {
    fn has(&self, session: &Session) -> bool {
        [self.send, self.accept].contains(&Some(session.spi()))
    }
}

/// One peer.
pub(crate) struct Peer {
    pub(crate) config: PeerConfig,
    /// The handshake that this node has begun.
    pub(crate) dial: Option<Dial>,
    /// Lines of the two password files that are left to try: this node's and the peer's.
    pub(crate) tries: VecDeque<(u8, u8)>,
    /// The test of all passwords.
    pub(crate) trial: Option<Trial>,
    /// Why the last handshake failed.
    pub(crate) failure: Option<Failure>,
    /// The session that both sides use.
    pub(crate) main: Option<Session>,
    /// The next session, or the previous one.
    pub(crate) other: Option<Session>,
    failures: u32,
    /// No handshake begins before this moment.
    next_call: Moment,
    /// When new keys are due.
    renew_at: Moment,
    /// True if no packets arrive from the peer, so that new keys need not wait for the last change of keys.
    is_silent: bool,
    plan: Plan,
    revision: u64,
    /// The last plan that is in place as a whole, and its revision.
    done: (Plan, u64),
}

impl Peer {
    pub(crate) fn new(config: PeerConfig, now: Moment) -> Peer {
        // Above every number of an earlier engine, as nothing changes each nanosecond: a confirmation that was meant for that one
        // matches none here.
        let revision = now.as_nanos() as u64;
        Peer {
            config,
            dial: None,
            tries: VecDeque::new(),
            trial: None,
            failure: None,
            main: None,
            other: None,
            failures: 0,
            next_call: Moment::ZERO,
            renew_at: Moment::ZERO,
            is_silent: false,
            plan: Plan::default(),
            revision,
            done: (Plan::default(), revision),
        }
    }

    /// Where to send to it. Only of a peer behind NAT that is where its last datagram came from: whoever captures a datagram could
    /// send it from another address.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.config.address.or(self.main.as_ref().map(|main| main.address))
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.main.iter().chain(&self.other)
    }

    /// Whether one of its handshakes or sessions has this id.
    pub(crate) fn has(&self, id: u64) -> bool {
        let trial = self.trial.as_ref().and_then(|trial| trial.dial.as_ref());
        let mut dials = self.dial.iter().chain(trial);
        self.sessions().any(|session| session.id == id) || dials.any(|dial| dial.id == id)
    }

    /// Takes the session that this node has begun. The peer has it in place already.
    pub(crate) fn begin(&mut self, session: Session, renew_at: Moment) {
        self.succeed(renew_at);
        // Without keys in use, the peer may seal with those that it has begun.
        self.other = self.main.replace(session).or(self.other.take());
        if let Some(previous) = &mut self.other {
            previous.confirmation = None;
        }
    }

    /// Takes a session that the peer has begun. It is used once the peer reports on it.
    pub(crate) fn accept(&mut self, session: Session, renew_at: Moment) {
        self.succeed(renew_at);
        self.other = Some(session);
    }

    fn succeed(&mut self, renew_at: Moment) {
        self.main.iter_mut().for_each(Session::trust);
        self.dial = None;
        self.tries.clear();
        self.failure = None;
        self.failures = 0;
        self.is_silent = false;
        self.renew_at = renew_at;
    }

    /// Ends the handshake that this node has begun. Whoever is called gets one guess at the password, so the next call waits.
    pub(crate) fn fail(&mut self, failure: Failure, now: Moment) {
        if failure == Failure::WrongPassword {
            self.doubt(now);
        }
        self.failure = Some(failure);
        let wait = Duration::from_secs(1) * 2u32.saturating_pow(self.failures);
        self.failures = self.failures.saturating_add(1).min(16);
        self.hold(wait.min(LONGEST_WAIT), now);
    }

    /// The peer has none of this node's passwords, as it seems. Then it has forgotten the keys from them, and cannot read what is
    /// sealed with them. Anybody may say so in its name, but only the peer itself can answer in the session.
    pub(crate) fn doubt(&mut self, now: Moment) {
        self.main.iter_mut().filter(|main| main.is_open()).for_each(|main| main.doubt(now));
    }

    /// Leaves the next call to the peer for a while.
    pub(crate) fn hold(&mut self, wait: Duration, now: Moment) {
        self.dial = None;
        self.tries.clear();
        self.next_call = now + wait;
    }

    /// Ends all sessions and handshakes at once, because the peer's published key has changed.
    pub(crate) fn revoke(&mut self, now: Moment) {
        (self.main, self.other, self.failure) = (None, None, None);
        self.renew(now);
    }

    /// Agrees on new keys as soon as possible.
    pub(crate) fn renew(&mut self, now: Moment) {
        self.hold(Duration::ZERO, now);
        self.failures = 0;
        self.renew_at = now;
    }

    /// Agrees on new keys at once, because the peer may have lost the current ones.
    pub(crate) fn recover(&mut self, now: Moment) {
        self.is_silent = true;
        self.renew(now);
    }

    /// Sees to it that its keys come from the first of these passwords, and none for long from another one than these.
    pub(crate) fn follow(&mut self, passwords: &PasswordKeys, now: Moment) {
        let line = |session: &Session| passwords.line_of(&session.password);
        self.other.take_if(|next| next.is_pending() && line(next).is_none());
        if let Some(main) = &mut self.main {
            let end = main.ends.unwrap_or(now + SUCCESSION);
            main.ends = line(main).is_none().then_some(end);
        }
        if let Some(old) = self.other.as_mut().filter(|old| line(old).is_none()) {
            old.ends.get_or_insert(now + SUCCESSION);
        }
        if self.main.as_ref().and_then(line) != Some(1) {
            self.renew(now);
        }
    }

    /// Reads a report. Returns whether it was one.
    pub(crate) fn hear(
        &mut self,
        id: u64,
        counter: u64,
        sealed: &[u8],
        from: SocketAddr,
        now: Moment,
    ) -> bool {
        if let Some(main) = self.main.as_mut().filter(|main| main.id == id) {
            return main.hear(counter, sealed, from, now);
        }
        let next = self.other.as_mut().filter(|next| next.id == id && next.is_pending());
        if !next.is_some_and(|next| next.hear(counter, sealed, from, now)) {
            return false;
        }
        // The peer has the keys in place, and knows that this node has them.
        std::mem::swap(&mut self.main, &mut self.other);
        if let Some(main) = &mut self.main {
            main.confirmation = None;
        }
        true
    }

    /// The plan with this revision is in place as a whole.
    pub(crate) fn applied(&mut self, revision: u64) {
        if revision == self.revision {
            self.done = (self.plan, revision);
        }
    }

    /// Message 4, if the peer waits for it and may use the keys now.
    pub(crate) fn confirmation(&self, id: u64) -> Option<(SocketAddr, &Vec<u8>)> {
        let next = self.other.as_ref().filter(|next| next.id == id && self.done.0.has(next))?;
        Some((next.address, next.confirmation.as_ref()?))
    }

    /// Follows what the peer has reported, and the time. Returns whether the data path has to change.
    pub(crate) fn update(&mut self, now: Moment) -> bool {
        let does = self.sends();
        if let Some(main) = &mut self.main {
            if main.has_heard()
                && main.peer.sends != Sends::Either
                && let Some(old) = self.other.as_mut().filter(|old| !old.is_pending())
            {
                old.ends.get_or_insert(now + LINGER);
            }
            let is_unused = [does, main.peer.sends] == [Sends::Plain; 2];
            if is_unused && !main.is_wanted(self.config.encryption) {
                main.closed.get_or_insert(now);
            }
        }
        if self.main.take_if(|main| main.lost_at().is_some_and(|at| now >= at)).is_some() {
            self.other.take_if(|old| !old.is_pending());
        }
        for session in [&mut self.main, &mut self.other] {
            session.take_if(|session| session.ends.is_some_and(|end| now >= end));
        }
        self.main.take_if(|main| forgotten_at(main).is_some_and(|at| now >= at));
        let plan = self.plan(now);
        if plan == self.plan {
            return false;
        }
        self.plan = plan;
        self.revision += 1;
        true
    }

    fn plan(&self, now: Moment) -> Plan {
        let other = self.other.as_ref().map(Session::spi);
        let Some(main) = &self.main else { return Plan { accept: other, ..Plan::default() } };
        if !(main.is_open() && main.is_wanted(self.config.encryption)) {
            // The peer may still seal with the keys that are in use.
            let next = self.other.as_ref().filter(|next| next.is_pending()).map(Session::spi);
            return Plan { accept: next.or(Some(main.spi())), ..Plan::default() };
        }
        let refuses_plain = match main.peer.sends {
            Sends::Plain => false,
            Sends::Either => self.plan.refuses_plain,
            Sends::Sealed => self.plan.refuses_plain || self.refuses_at().is_some_and(|at| now >= at),
        };
        Plan {
            send: Some(main.spi()),
            accept: other,
            refuses_plain: refuses_plain && self.config.encryption == Encryption::Required,
        }
    }

    /// When to refuse packets in clear: the last ones have arrived, and the peer knows that it must not send others.
    fn refuses_at(&self) -> Option<Moment> {
        let main = self.main.as_ref().filter(|main| main.is_open() && main.is_wish_known())?;
        let sealed_since = main.sealed_since.filter(|_| self.config.encryption == Encryption::Required)?;
        Some(sealed_since + PAUSE)
    }

    /// How packets to the peer leave now.
    fn sends(&self) -> Sends {
        if self.done.1 != self.revision {
            return Sends::Either;
        }
        let is_sealed = self.main.as_ref().is_some_and(|main| self.plan.send == Some(main.spi()));
        if is_sealed { Sends::Sealed } else { Sends::Plain }
    }

    /// A report for the peer, if it needs one.
    pub(crate) fn report(&mut self, now: Moment) -> Option<(SocketAddr, Vec<u8>)> {
        let (to, sends, (done, _)) = (self.address()?, self.sends(), self.done);
        let main = self.main.as_mut().filter(|main| done.has(main))?;
        let state = SideState {
            encryption: self.config.encryption,
            sends,
            refuses_plain: done.refuses_plain || self.plan.refuses_plain,
            closes: main.closed.is_some(),
        };
        main.report(state, now).map(|datagram| (to, datagram))
    }

    /// What the data path has to do.
    pub(crate) fn protection(&self) -> Protection {
        let agreement = |spi: Option<u32>| {
            let session = self.sessions().find(|session| Some(session.spi()) == spi);
            session.map(|session| session.agreement.clone())
        };
        Protection {
            revision: self.revision,
            send: agreement(self.plan.send),
            accept: agreement(self.plan.accept),
            refuses_plain: self.plan.refuses_plain,
        }
    }

    /// When to call the peer, unless something happens before.
    pub(crate) fn call_at(&self) -> Option<Moment> {
        if self.dial.is_some() || self.address().is_none() {
            return None;
        }
        let pending = self.other.as_ref().filter(|other| other.is_pending());
        let wanted = match &self.main {
            Some(main) if main.is_open() && main.is_wanted(self.config.encryption) => {
                let newest = pending.map_or(main.since, |next| next.since);
                // The last change of keys has to be over: the data path accepts two sets of keys at a time.
                let over = match &self.other {
                    // The keys will be forgotten soon, or carry no traffic.
                    _ if main.ends.is_some() || self.is_silent => Some(Moment::ZERO),
                    Some(other) => other.ends,
                    None => main.has_heard().then_some(Moment::ZERO),
                };
                self.renew_at.max(over.unwrap_or(newest + PATIENCE))
            }
            _ if self.config.encryption == Encryption::Off => return None,
            _ => pending.map_or(Moment::ZERO, |next| next.since + TURN),
        };
        Some(wanted.max(self.next_call))
    }

    /// When [`Peer::update`] or [`Peer::report`] has something to do.
    pub(crate) fn due(&self) -> Option<Moment> {
        let main = self.main.as_ref();
        let report = main.filter(|main| self.done.0.has(main)).and_then(Session::due);
        let closed = main.and_then(forgotten_at);
        let lost = main.and_then(Session::lost_at);
        let end = self.sessions().filter_map(|session| session.ends).min();
        let refusal = self.refuses_at().filter(|_| !self.plan.refuses_plain);
        [report, closed, lost, end, refusal].into_iter().flatten().min()
    }
}

/// When a session that neither side will use again is forgotten. Until the peer has agreed, it may still seal with the keys.
fn forgotten_at(session: &Session) -> Option<Moment> {
    let closed = session.closed.filter(|_| session.peer.closes)?;
    Some(closed + if session.is_state_known() { PAUSE } else { FAREWELL })
}
