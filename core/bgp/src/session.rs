//! The state machine of the session with one peer (RFC 4271, section 8).
//!
//! A session may briefly have several connections: both sides connect at once, or the peer has restarted and connects again.
//! Each connection has its own state until one of them is established (RFC 4271, section 6.8).

mod agreement;
mod events;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::Ipv4Addr;
use std::time::Duration;

use tartan_model::Family;

use crate::capability::{Capabilities, GracefulRestart};
use crate::message::{Frame, Message};
use crate::notification::{Cease, Notification};
use crate::open::Open;
use crate::refresh::Refresh;
use crate::role::Role;
use crate::update::Update;
use crate::{Asn, Moment};

pub use events::{ConnectionId, Down, Negotiated, SessionInput, SessionOutput, State};

/// Timeout for receiving the peer's OPEN.
const OPEN_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial and maximum delay between connection attempts. The delay doubles after each failure.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Time for which no connection is made to or accepted from a peer that exceeded its prefix limit, because it would probably
/// exceed the limit again.
const PREFIX_LIMIT_HOLD_DOWN: Duration = Duration::from_secs(60);
/// Error message for a peer that does not answer a connection attempt.
pub const NO_ANSWER: &str = "the peer does not respond";
/// Error message for a peer that closed a connection without a NOTIFICATION.
const CLOSED: &str = "the peer closed the connection";
/// Maximum number of simultaneous connections with one peer.
const MAX_CONNECTIONS: usize = 3;

/// Configuration of the session with one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionConfig {
    /// The AS number of this side.
    pub local_as: Asn,
    /// The BGP identifier of this side.
    pub router_id: Ipv4Addr,
    /// The AS number of the peer.
    pub remote_as: Asn,
    /// The role of the local AS relative to the peer's AS (RFC 9234). Applies only to eBGP.
    pub role: Option<Role>,
    /// Address families of the routes to exchange.
    pub families: BTreeSet<Family>,
    /// Hold time in seconds: the session ends if no message arrives for this long. Either 0, which disables the timer, or at
    /// least 3.
    pub hold_time: u16,
    /// True if this side never connects, and only waits for the peer to connect.
    pub is_passive: bool,
    /// Graceful restart time: the number of seconds for which each side keeps the routes of the other side while that side
    /// restarts. 0 disables graceful restart.
    pub restart_time: u16,
}

/// A session with one peer.
#[derive(Debug)]
pub struct Session {
    config: SessionConfig,
    connections: BTreeMap<ConnectionId, Connection>,
    /// True while a connection attempt is in progress.
    is_connecting: bool,
    connect_at: Option<Moment>,
    retry: Duration,
    /// Time until which no connection is made or accepted, because the peer exceeded its prefix limit.
    refused_until: Option<Moment>,
    /// True if this side has restarted, and the session has not been established since.
    is_restarted: bool,
    /// True if this side's routes are in the kernel, regardless of the session's state. Sent as the Forwarding State bit of
    /// graceful restart.
    is_forwarding: bool,
    last_error: Option<String>,
    /// True if `last_error` gives a specific reason, such as a NOTIFICATION. A connection that is merely closed does not
    /// overwrite it.
    is_notified: bool,
    random: u64,
    outputs: Vec<SessionOutput>,
}

#[derive(Debug)]
struct Connection {
    is_ours: bool,
    /// True if the peer opened this connection while the session was already established.
    opened_while_established: bool,
    /// True if the OPEN sent on this connection advertised graceful restart.
    is_graceful: bool,
    state: State,
    received: Vec<u8>,
    peer: Option<Open>,
    hold: Duration,
    hold_at: Option<Moment>,
    keepalive_at: Option<Moment>,
    /// Time until which processing of the peer's OPEN is delayed, to wait for the OPEN on another connection that would win the
    /// collision.
    yields_until: Option<Moment>,
}

impl Session {
    /// Creates a session that starts at `now`. `random` seeds the timer jitter. `is_restarted` is true if this side has kept
    /// its routes in the kernel since an earlier session.
    pub fn new(config: SessionConfig, is_restarted: bool, random: u64, now: Moment) -> Session {
        let connect_at = (!config.is_passive).then_some(now);
        Session {
            config,
            connections: BTreeMap::new(),
            is_connecting: false,
            connect_at,
            retry: RETRY.0,
            refused_until: None,
            is_restarted,
            is_forwarding: is_restarted,
            last_error: None,
            is_notified: false,
            random: random | 1,
            outputs: Vec::new(),
        }
    }

    /// Returns the session's configuration.
    pub fn config(&self) -> &SessionConfig {
        &self.config
    }

    /// Sets the graceful restart time, in seconds. It takes effect with the next connection, because it is only sent in the
    /// OPEN.
    pub fn set_restart_time(&mut self, seconds: u16) {
        self.config.restart_time = seconds;
    }

    /// Returns the session's state, which is that of its most advanced connection if it has any.
    pub fn state(&self) -> State {
        let furthest = self.connections.values().map(|connection| connection.state).max();
        furthest.unwrap_or(match (self.is_connecting, self.config.is_passive) {
            (true, _) => State::Connect,
            (false, true) => State::Active,
            (false, false) => State::Idle,
        })
    }

    /// Returns why the session last ended, or why it cannot be established.
    pub fn last_error(&self) -> Option<&str> {
        self.last_error.as_deref()
    }

    /// Returns the time at which [`Session::tick`] must be called next.
    pub fn deadline(&self) -> Option<Moment> {
        let timers = self.connections.values().flat_map(|it| [it.hold_at, it.keepalive_at, it.yields_until]);
        timers.chain([self.connect_at]).flatten().min()
    }

    /// Removes and returns the pending actions and events, in order.
    pub fn take_outputs(&mut self) -> Vec<SessionOutput> {
        mem::take(&mut self.outputs)
    }

    /// Handles expired connect, hold and keepalive timers.
    pub fn tick(&mut self, now: Moment) {
        let is_due = |at: Option<Moment>| at.is_some_and(|at| at <= now);
        if is_due(self.connect_at) {
            self.connect_at = None;
            if self.is_connecting {
                self.fail_to_connect(NO_ANSWER, now);
            } else if self.connections.is_empty() {
                self.is_connecting = true;
                self.connect_at = Some(now + CONNECT_TIMEOUT);
                self.outputs.push(SessionOutput::Connect);
            }
        }
        let expired = self.connections.iter().filter(|(_, it)| is_due(it.hold_at)).map(|(id, _)| *id);
        for id in expired.collect::<Vec<_>>() {
            self.refuse(id, &Notification::hold_timer_expired(), now);
        }
        let percent = self.random_percent();
        for (id, connection) in &mut self.connections {
            if is_due(connection.keepalive_at) {
                connection.keepalive_at = Some(now + connection.hold / 3 * percent / 100);
                self.outputs.push(SessionOutput::Send(*id, Message::Keepalive.encode(&[])));
            }
        }
        self.resume_delayed_opens(now);
    }

    /// Processes a connection event or received bytes.
    pub fn handle(&mut self, input: SessionInput<'_>, now: Moment) {
        match input {
            SessionInput::Connected(id) => {
                (self.is_connecting, self.connect_at) = (false, None);
                // If another connection was faster, this one would only collide with it. The peer might also mistake it for a
                // restart.
                if self.state() >= State::OpenConfirm || self.connections.values().any(|it| it.is_ours) {
                    self.outputs.push(SessionOutput::Close(id));
                } else {
                    self.open(id, true, now);
                }
            }
            SessionInput::NotConnected(reason) => self.fail_to_connect(reason, now),
            SessionInput::Accepted(id)
                if self.connections.len() >= MAX_CONNECTIONS || self.is_refused(now) =>
            {
                self.outputs.push(SessionOutput::Close(id));
            }
            SessionInput::Accepted(id) => self.open(id, false, now),
            SessionInput::Received(id, bytes) => self.receive(id, bytes, now),
            SessionInput::Closed(id) => self.lose(id, CLOSED, true, now),
        }
        self.resume_delayed_opens(now);
    }

    /// Sends bytes on the connection of the established session.
    pub fn send(&mut self, bytes: Vec<u8>) {
        let established = self.connections.iter().find(|(_, it)| it.state == State::Established);
        if let Some((id, _)) = established.filter(|_| !bytes.is_empty()) {
            self.outputs.push(SessionOutput::Send(*id, bytes));
        }
    }

    /// Schedules the next connection attempt for `at`, and resets the backoff. Call this when the peer becomes reachable again.
    pub fn connect(&mut self, at: Moment) {
        if self.config.is_passive || self.is_refused(at) || !self.connections.is_empty() {
            return;
        }
        // Replace any attempt in progress, because the kernel may wait seconds before it retransmits the SYN.
        (self.is_connecting, self.connect_at, self.retry) = (false, Some(at), RETRY.0);
    }

    /// Closes all connections with a Cease notification. The session then reconnects automatically.
    pub fn reset(&mut self, reason: Cease, now: Moment) {
        for id in self.connections.keys().copied().collect::<Vec<_>>() {
            self.refuse(id, &Notification::cease(reason), now);
        }
    }

    /// Ends the session because the peer announced more than `max_prefixes` prefixes, and blocks new connections for `PREFIX_LIMIT_HOLD_DOWN`.
    pub fn penalize(&mut self, max_prefixes: usize, now: Moment) {
        self.reset(Cease::MaxPrefixes, now);
        self.last_error = Some(format!("it announces more prefixes than the {max_prefixes} allowed"));
        self.refused_until = Some(now + PREFIX_LIMIT_HOLD_DOWN);
        self.connect_at = self.connect_at.map(|_| now + PREFIX_LIMIT_HOLD_DOWN);
    }

    /// Ends the session permanently. With a reason, the peer is notified and removes this side's routes. Without one, the peer
    /// keeps the routes if graceful restart was negotiated.
    pub fn stop(&mut self, reason: Option<Cease>) {
        for id in self.connections.keys().copied().collect::<Vec<_>>() {
            if let Some(reason) = reason {
                // If both sides keep routes after a NOTIFICATION, only a hard reset removes them (RFC 8538, section 3.1).
                let farewell = if self.survives_notifications(id) {
                    Notification::hard_reset(reason)
                } else {
                    Notification::cease(reason)
                };
                self.outputs.push(SessionOutput::Send(id, Message::Notification.encode(&farewell.encode())));
            }
            self.outputs.push(SessionOutput::Close(id));
        }
        self.connections.clear();
        (self.connect_at, self.is_connecting) = (None, false);
    }

    fn is_refused(&self, now: Moment) -> bool {
        self.refused_until.is_some_and(|until| now < until)
    }

    fn fail_to_connect(&mut self, reason: &str, now: Moment) {
        self.is_connecting = false;
        if self.connections.is_empty() {
            (self.last_error, self.is_notified) = (Some(reason.into()), false);
        }
        self.try_again(now);
    }

    /// Schedules the next connection attempt, with exponential backoff.
    fn try_again(&mut self, now: Moment) {
        if self.config.is_passive || !self.connections.is_empty() || self.is_connecting {
            return;
        }
        self.connect_at = Some(now + self.retry * self.random_percent() / 100);
        self.retry = (self.retry * 2).min(RETRY.1);
    }

    /// Returns a random percentage from 75 to 100, as jitter that keeps the timers of sessions from synchronizing (RFC 4271,
    /// section 10).
    fn random_percent(&mut self) -> u32 {
        // Xorshift is good enough, because jitter does not need to be unpredictable.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        75 + u32::try_from(self.random % 26).unwrap_or_default()
    }

    fn open(&mut self, id: ConnectionId, is_ours: bool, now: Moment) {
        let opened_while_established = !is_ours && self.state() == State::Established;
        let config = &self.config;
        let restart = (config.restart_time > 0).then(|| GracefulRestart {
            is_restarted: self.is_restarted,
            notification: true,
            seconds: config.restart_time,
            families: config.families.iter().map(|family| (*family, self.is_forwarding)).collect(),
        });
        let open = Open {
            asn: config.local_as,
            hold_time: config.hold_time,
            router_id: config.router_id,
            capabilities: Capabilities {
                families: config.families.clone(),
                has_other_families: false,
                route_refresh: true,
                enhanced_refresh: true,
                ipv4_by_ipv6: config.families.contains(&Family::Ipv4),
                roles: config.role().map(|role| role as u8).into_iter().collect(),
                asn: Some(config.local_as),
                graceful_restart: restart,
                takes_paths: config.families.clone(),
                sends_paths: BTreeSet::new(),
            },
        };
        let connection = Connection {
            is_ours,
            opened_while_established,
            is_graceful: config.restart_time > 0,
            state: State::OpenSent,
            received: Vec::new(),
            peer: None,
            hold: Duration::ZERO,
            hold_at: Some(now + OPEN_TIMEOUT),
            keepalive_at: None,
            yields_until: None,
        };
        self.connections.insert(id, connection);
        self.outputs.push(SessionOutput::Send(id, Message::Open.encode(&open.encode())));
    }

    fn receive(&mut self, id: ConnectionId, bytes: &[u8], now: Moment) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let mut received = mem::take(&mut connection.received);
        received.extend_from_slice(bytes);
        let mut done = 0;
        loop {
            match Frame::read(received.get(done..).unwrap_or_default()) {
                Ok(None) => break,
                Ok(Some(frame)) if self.yields(id, &frame, now) => break,
                Ok(Some(frame)) => {
                    done += frame.length;
                    if let Err(refusal) = self.take(id, frame, now) {
                        return self.refuse(id, &refusal, now);
                    }
                }
                Err(refusal) => return self.refuse(id, &refusal, now),
            }
            // A message may have ended the connection.
            if !self.connections.contains_key(&id) {
                return;
            }
        }
        received.drain(..done);
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.received = received;
        }
    }

    /// Retries the OPEN messages whose processing was delayed because of a possible collision.
    fn resume_delayed_opens(&mut self, now: Moment) {
        let waiting = self.connections.iter().filter(|(_, it)| it.yields_until.is_some()).map(|(id, _)| *id);
        for id in waiting.collect::<Vec<_>>() {
            self.receive(id, &[], now);
        }
    }

    fn take(&mut self, id: ConnectionId, frame: Frame<'_>, now: Moment) -> Result<(), Notification> {
        let Some(connection) = self.connections.get_mut(&id) else { return Ok(()) };
        if connection.state == State::Established || connection.state == State::OpenConfirm {
            connection.hold_at = (!connection.hold.is_zero()).then(|| now + connection.hold);
        }
        match (frame.message, connection.state) {
            (Message::Notification, _) => {
                let reason = Notification::decode(frame.body);
                // If both sides support RFC 8538, the peer's routes are kept unless the NOTIFICATION is a hard reset.
                let restart = self.agreed(id).filter(|_| !reason.is_hard_reset());
                let keeps = restart.is_some_and(|restart| restart.notification);
                self.outputs.push(SessionOutput::Close(id));
                self.lose(id, &self.describe_peer_error(&reason), keeps, now);
                Ok(())
            }
            (Message::Open, State::OpenSent) => self.agree(id, Open::decode(frame.body)?, now),
            (Message::Keepalive, State::OpenConfirm) => {
                connection.state = State::Established;
                self.retry = RETRY.0;
                (self.last_error, self.is_notified) = (None, false);
                (self.is_restarted, self.is_forwarding) = (false, true);
                let negotiated = self.negotiated(id);
                self.outputs.extend(negotiated.map(SessionOutput::Up));
                Ok(())
            }
            (Message::Keepalive, State::Established) => Ok(()),
            (Message::Update, State::Established) => {
                let decoding = self.decoding(id);
                let update = Update::decode(frame.body, &decoding)?;
                self.outputs.push(SessionOutput::Update(update));
                Ok(())
            }
            (Message::RouteRefresh, State::Established) => {
                let knows_marks =
                    connection.peer.as_ref().is_some_and(|peer| peer.capabilities.enhanced_refresh);
                match Refresh::decode(frame.body) {
                    Ok(Some((kind, family))) if knows_marks || kind == Refresh::Request => {
                        self.outputs.push(SessionOutput::Refresh(kind, family));
                    }
                    Err(refusal) if knows_marks => return Err(refusal),
                    _ => {}
                }
                Ok(())
            }
            (_, state) => Err(Notification::unexpected(match state {
                State::OpenSent => 1,
                State::OpenConfirm => 2,
                _ => 3,
            })),
        }
    }

    /// Sends a NOTIFICATION, and closes the connection.
    fn refuse(&mut self, id: ConnectionId, reason: &Notification, now: Moment) {
        self.outputs.push(SessionOutput::Send(id, Message::Notification.encode(&reason.encode())));
        self.outputs.push(SessionOutput::Close(id));
        // Do not keep the peer's routes, although RFC 8538 would after the hold timer expires. A peer that is only restarting
        // closes its connections, so a silent peer is dead or unreachable.
        self.lose(id, &self.describe_local_error(reason), false, now);
    }

    /// Removes a closed connection. If it was the established one, reports that the session is down. If `keeps` is true, the
    /// peer's routes are kept as negotiated for graceful restart.
    fn lose(&mut self, id: ConnectionId, reason: &str, keeps: bool, now: Moment) {
        let restart = self.agreed(id).filter(|_| keeps);
        let keeps_routes = restart.map(|restart| Duration::from_secs(restart.seconds.into()));
        let Some(connection) = self.connections.remove(&id) else { return };
        if connection.state == State::Established {
            self.outputs.push(SessionOutput::Down(Down { reason: reason.into(), keeps_routes }));
        }
        // Keep the more specific error. After an error, BIRD closes new connections for a minute or more without repeating the
        // reason.
        let says_less = reason == CLOSED && self.is_notified;
        if self.state() != State::Established && !says_less {
            (self.last_error, self.is_notified) = (Some(reason.into()), reason != CLOSED);
        }
        self.try_again(now);
    }
}
