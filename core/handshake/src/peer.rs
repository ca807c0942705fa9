//! The state of one peer, and the protocol for rekeying and for turning encryption on or off without packet loss.
//!
//! A node encrypts with new keys only after the peer has installed them. It discards old keys 10 s after the peer has stopped
//! using them. It drops unencrypted packets only while the peer sends none. Each side reports its progress on the session's
//! encrypted channel.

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

/// How long old keys are kept for packets that are still in flight.
const LINGER: Duration = Duration::from_secs(10);
/// How long keys from a removed password stay in use while new keys are negotiated.
const REMOVED_PASSWORD_GRACE: Duration = Duration::from_secs(5);
/// How long to wait for packets in flight after a switch between encrypted and unencrypted traffic.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// Maximum time for which a closed session's keys are kept while the peer has not acknowledged the close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a peer has to start using new keys. After that the peer may have crashed, so another handshake is allowed.
const KEY_SWITCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long this node waits for a handshake that the peer started to finish, before it starts its own.
const PEER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum backoff between failed handshakes.
const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// The cluster's information about a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerConfig {
    /// The address at which the peer's agent receives handshakes. `None` if the peer is behind NAT, so that only the peer can
    /// initiate.
    pub address: Option<SocketAddr>,
    /// The public key that the peer has published.
    pub published: Option<PublicKey>,
    /// Whether packets to the peer are encrypted. This is the strictest setting among the networks that both nodes are in.
    pub encryption: Encryption,
}

/// The encryption settings that the data path must apply for one peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Protection {
    /// A number that increases with each change, even across restarts of the engine.
    pub revision: u64,
    /// The keys for encrypting outgoing packets and decrypting incoming ones. If `None`, packets are sent unencrypted, unless
    /// encryption is required.
    pub send: Option<Agreement>,
    /// Additional keys for decrypting incoming packets. The peer is about to use them, or has just stopped using them.
    pub accept: Option<Agreement>,
    /// True if unencrypted packets must be dropped, because the peer sends none.
    pub refuses_plain: bool,
}

/// A [`Protection`] that identifies the keys by their SPIs.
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

/// The handshakes and sessions with one peer.
pub(crate) struct Peer {
    pub(crate) config: PeerConfig,
    /// The running handshake that this node initiated.
    pub(crate) dial: Option<Dial>,
    /// The pairs of password lines that are left to try, as (line in this node's file, line in the peer's file).
    pub(crate) tries: VecDeque<(u8, u8)>,
    /// The running or most recent password test.
    pub(crate) trial: Option<Trial>,
    /// Why the last handshake failed.
    pub(crate) failure: Option<Failure>,
    /// The session that both sides use.
    pub(crate) main: Option<Session>,
    /// The next session, or the previous one.
    pub(crate) other: Option<Session>,
    failures: u32,
    /// The earliest time at which this node may start the next handshake.
    next_call: Moment,
    /// When the next rekeying is due.
    renew_at: Moment,
    /// True if no packets arrive from the peer. Rekeying then does not wait for the previous rekeying to complete.
    is_silent: bool,
    plan: Plan,
    revision: u64,
    /// The last plan that the data path has fully applied, and its revision.
    done: (Plan, u64),
}

impl Peer {
    pub(crate) fn new(config: PeerConfig, now: Moment) -> Peer {
        // Starting from the time in nanoseconds makes the revision higher than any of an earlier engine. A late confirmation
        // for that engine therefore matches no revision of this one.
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

    /// Returns the address to send to. The source address of the last datagram is used only for a peer behind NAT, because an
    /// attacker could resend a captured datagram from another address.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.config.address.or(self.main.as_ref().map(|main| main.address))
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.main.iter().chain(&self.other)
    }

    /// Returns true if one of this peer's handshakes or sessions has this id.
    pub(crate) fn has(&self, id: u64) -> bool {
        let trial = self.trial.as_ref().and_then(|trial| trial.dial.as_ref());
        let mut dials = self.dial.iter().chain(trial);
        self.sessions().any(|session| session.id == id) || dials.any(|dial| dial.id == id)
    }

    /// Activates a session that this node initiated. The peer has already installed its keys.
    pub(crate) fn begin(&mut self, session: Session, renew_at: Moment) {
        self.succeed(renew_at);
        // If there was no active session, keep the one that the peer initiated: the peer may be encrypting with its keys.
        self.other = self.main.replace(session).or(self.other.take());
        if let Some(previous) = &mut self.other {
            previous.confirmation = None;
        }
    }

    /// Stores a session that the peer initiated. It becomes active when the peer's first report arrives on it.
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

    /// Records the failure of an outgoing handshake and backs off exponentially, because each handshake gives the responder one
    /// password guess.
    pub(crate) fn fail(&mut self, failure: Failure, now: Moment) {
        if failure == Failure::WrongPassword {
            self.verify_peer_has_keys(now);
        }
        self.failure = Some(failure);
        let wait = Duration::from_secs(1) * 2u32.saturating_pow(self.failures);
        self.failures = self.failures.saturating_add(1).min(16);
        self.hold(wait.min(MAX_BACKOFF), now);
    }

    /// Asks the peer whether it still has the session keys, after a handshake failed with a wrong password. A peer without a
    /// common password has discarded the keys and cannot decrypt. Anyone can forge such a failure, but only the real peer can
    /// answer within the session.
    pub(crate) fn verify_peer_has_keys(&mut self, now: Moment) {
        self.main.iter_mut().filter(|main| main.is_open()).for_each(|main| main.verify_peer_has_keys(now));
    }

    /// Cancels the outgoing handshake, and starts no new one for `wait`.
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

    /// Rekeys as soon as possible.
    pub(crate) fn renew(&mut self, now: Moment) {
        self.hold(Duration::ZERO, now);
        self.failures = 0;
        self.renew_at = now;
    }

    /// Rekeys immediately, because the peer may have lost the current keys.
    pub(crate) fn recover(&mut self, now: Moment) {
        self.is_silent = true;
        self.renew(now);
    }

    /// Adapts to changed passwords: rekeys unless the keys come from the first password, and schedules keys from removed
    /// passwords to expire.
    pub(crate) fn follow(&mut self, passwords: &PasswordKeys, now: Moment) {
        let line = |session: &Session| passwords.line_of(&session.password);
        self.other.take_if(|next| next.is_pending() && line(next).is_none());
        if let Some(main) = &mut self.main {
            let end = main.ends.unwrap_or(now + REMOVED_PASSWORD_GRACE);
            main.ends = line(main).is_none().then_some(end);
        }
        if let Some(old) = self.other.as_mut().filter(|old| line(old).is_none()) {
            old.ends.get_or_insert(now + REMOVED_PASSWORD_GRACE);
        }
        if self.main.as_ref().and_then(line) != Some(1) {
            self.renew(now);
        }
    }

    /// Handles an encrypted report. Returns true if the report was valid.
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
        // The peer has installed the new keys and knows that this node has them, so make their session the active one.
        std::mem::swap(&mut self.main, &mut self.other);
        if let Some(main) = &mut self.main {
            main.confirmation = None;
        }
        true
    }

    /// Records that the data path has fully applied the plan with this revision.
    pub(crate) fn applied(&mut self, revision: u64) {
        if revision == self.revision {
            self.done = (self.plan, revision);
        }
    }

    /// Returns message 4 and its destination, if the peer is waiting for it and the local data path has installed the keys.
    pub(crate) fn confirmation(&self, id: u64) -> Option<(SocketAddr, &Vec<u8>)> {
        let next = self.other.as_ref().filter(|next| next.id == id && self.done.0.has(next))?;
        Some((next.address, next.confirmation.as_ref()?))
    }

    /// Updates the sessions from the peer's reports and the current time. Returns true if the data path must be reconfigured.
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
            // The peer may still encrypt with the current keys, so keep accepting them.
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

    /// Returns when to start dropping unencrypted packets: after the last ones have arrived, and the peer knows that encryption
    /// is required.
    fn refuses_at(&self) -> Option<Moment> {
        let main = self.main.as_ref().filter(|main| main.is_open() && main.is_setting_acknowledged())?;
        let sealed_since = main.sealed_since.filter(|_| self.config.encryption == Encryption::Required)?;
        Some(sealed_since + DRAIN_TIME)
    }

    /// Returns how packets to the peer are currently sent.
    fn sends(&self) -> Sends {
        if self.done.1 != self.revision {
            return Sends::Either;
        }
        let is_sealed = self.main.as_ref().is_some_and(|main| self.plan.send == Some(main.spi()));
        if is_sealed { Sends::Sealed } else { Sends::Plain }
    }

    /// Returns a status report for the peer and its destination, if one is due.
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

    /// Returns the encryption settings that the data path must apply.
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

    /// Returns when to start the next handshake with the peer, if nothing changes until then.
    pub(crate) fn call_at(&self) -> Option<Moment> {
        if self.dial.is_some() || self.address().is_none() {
            return None;
        }
        let pending = self.other.as_ref().filter(|other| other.is_pending());
        let wanted = match &self.main {
            Some(main) if main.is_open() && main.is_wanted(self.config.encryption) => {
                let newest = pending.map_or(main.since, |next| next.since);
                // The previous rekeying must be complete, because the data path accepts only two sets of keys at a time.
                let over = match &self.other {
                    // Do not wait if the keys expire soon or carry no traffic.
                    _ if main.ends.is_some() || self.is_silent => Some(Moment::ZERO),
                    Some(other) => other.ends,
                    None => main.has_heard().then_some(Moment::ZERO),
                };
                self.renew_at.max(over.unwrap_or(newest + KEY_SWITCH_TIMEOUT))
            }
            _ if self.config.encryption == Encryption::Off => return None,
            _ => pending.map_or(Moment::ZERO, |next| next.since + PEER_HANDSHAKE_TIMEOUT),
        };
        Some(wanted.max(self.next_call))
    }

    /// Returns when [`Peer::update`] or [`Peer::report`] must be called next.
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

/// Returns when to discard a session that both sides have closed. Until the peer has closed it too, the peer may still encrypt
/// with its keys.
fn forgotten_at(session: &Session) -> Option<Moment> {
    let closed = session.closed.filter(|_| session.peer.closes)?;
    Some(closed + if session.is_state_known() { DRAIN_TIME } else { CLOSE_TIMEOUT })
}
