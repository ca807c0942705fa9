//! The state machine of a BFD session (RFC 5880, section 6), in asynchronous mode.

use std::mem;
use std::num::{NonZeroU8, NonZeroU32};
use std::time::Duration;

use super::{Packet, State};
use crate::Moment;

/// Minimum transmit interval while a session is not up (RFC 5880, section 6.8.3).
const SLOW_TX_INTERVAL: Duration = Duration::from_secs(1);

// Diagnostic codes, which give the reason for the last state change (RFC 5880, section 4.1).
const NO_DIAGNOSTIC: u8 = 0;
const DETECTION_TIME_EXPIRED: u8 = 1;
const NEIGHBOR_SIGNALED_DOWN: u8 = 3;
const ADMINISTRATIVELY_DOWN: u8 = 7;

/// BFD timers, which determine how fast a session detects that the peer is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Interval between packets in both directions, unless the peer requires a longer one.
    pub interval: Duration,
    /// Number of consecutive missed packets after which the peer considers this side down.
    pub multiplier: NonZeroU8,
}

/// A BFD session with one peer.
#[derive(Debug)]
pub struct Session {
    timing: Timing,
    discriminator: NonZeroU32,
    state: State,
    diagnostic: u8,
    /// The last packet received from the peer. `None` if no packet has arrived within the detection time.
    heard: Option<Packet>,
    /// True during a Poll Sequence: this side has changed its transmit interval, and the peer has not confirmed the change yet.
    is_polling: bool,
    send_at: Option<Moment>,
    expires_at: Option<Moment>,
    random: u64,
    packets: Vec<Vec<u8>>,
}

impl Session {
    /// Creates a session that starts at `now`. The discriminator must be unique among this system's sessions. `random` seeds
    /// the packet jitter.
    pub fn new(timing: Timing, discriminator: NonZeroU32, random: u64, now: Moment) -> Session {
        Session {
            timing,
            discriminator,
            state: State::Down,
            diagnostic: NO_DIAGNOSTIC,
            heard: None,
            is_polling: false,
            send_at: Some(now),
            expires_at: None,
            random: random | 1,
            packets: Vec::new(),
        }
    }

    /// Returns the local session state.
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns true if the peer has shut the session down administratively, which is not a failure (RFC 5882, section 3.2).
    pub fn is_ended_by_peer(&self) -> bool {
        self.heard.is_some_and(|packet| packet.state == State::AdminDown)
    }

    /// Returns the time at which [`Session::tick`] must be called next.
    pub fn deadline(&self) -> Option<Moment> {
        [self.send_at, self.expires_at].into_iter().flatten().min()
    }

    /// Returns the datagrams to send, in order.
    pub fn take_packets(&mut self) -> Vec<Vec<u8>> {
        mem::take(&mut self.packets)
    }

    /// Processes a packet from the peer (RFC 5880, section 6.8.6).
    pub fn receive(&mut self, packet: &Packet, now: Moment) {
        if packet.to.is_some_and(|to| to != self.discriminator) {
            return;
        }
        self.heard = Some(*packet);
        let detection_time = packet.min_send.max(self.timing.interval) * u32::from(packet.multiplier.get());
        self.expires_at = Some(now + detection_time);
        self.is_polling &= !packet.is_final;
        let next = match (self.state, packet.state) {
            (State::Init | State::Up, State::AdminDown) | (State::Up, State::Down) => State::Down,
            (State::Down, State::Down) => State::Init,
            (State::Down, State::Init) | (State::Init, State::Init | State::Up) => State::Up,
            (state, _) => state,
        };
        let has_changed = next != self.state;
        if has_changed {
            self.enter(next, if next == State::Down { NEIGHBOR_SIGNALED_DOWN } else { NO_DIAGNOSTIC });
        }
        if has_changed || packet.poll {
            self.send(packet.poll, now);
        } else {
            // The peer may have requested a different interval, so reschedule the next packet.
            let soon = self.pace().map(|pace| now + pace);
            self.send_at = soon.map(|soon| self.send_at.map_or(soon, |at| at.min(soon)));
        }
    }

    /// Handles expired timers: detects a silent peer, and sends the periodic packet.
    pub fn tick(&mut self, now: Moment) {
        if self.expires_at.is_some_and(|at| at <= now) {
            (self.heard, self.expires_at) = (None, None);
            // Send even if the peer had asked for no packets: a different system may have its address now.
            self.send_at = Some(now);
            if self.state != State::Down {
                self.enter(State::Down, DETECTION_TIME_EXPIRED);
            }
        }
        if self.send_at.is_some_and(|at| at <= now) {
            self.send(false, now);
        }
    }

    /// Shuts the session down administratively. Returns the AdminDown datagram to send to the peer.
    pub fn end(self) -> Vec<u8> {
        let last = self.packet(false);
        Packet { state: State::AdminDown, diagnostic: ADMINISTRATIVELY_DOWN, poll: false, ..last }.encode()
    }

    fn enter(&mut self, state: State, diagnostic: u8) {
        (self.state, self.diagnostic) = (state, diagnostic);
        // An established session transmits faster. The peer must confirm the new interval in a Poll Sequence (RFC 5880, section
        // 6.8.3).
        self.is_polling = state == State::Up;
    }

    /// Sends a packet now, and schedules the next one.
    fn send(&mut self, is_final: bool, now: Moment) {
        self.packets.push(self.packet(is_final).encode());
        let pace = self.pace();
        self.send_at = pace.map(|pace| now + self.jittered(pace));
    }

    fn packet(&self, is_final: bool) -> Packet {
        Packet {
            state: self.state,
            diagnostic: self.diagnostic,
            // A packet must not have both the Poll and the Final bit (RFC 5880, section 6.5).
            poll: self.is_polling && !is_final,
            is_final,
            demand: false,
            multiplier: self.timing.multiplier,
            from: self.discriminator,
            to: self.heard.map(|packet| packet.from),
            min_send: self.min_send(),
            min_receive: self.timing.interval,
        }
    }

    fn min_send(&self) -> Duration {
        let is_up = self.state == State::Up;
        if is_up { self.timing.interval } else { self.timing.interval.max(SLOW_TX_INTERVAL) }
    }

    /// Returns the transmit interval, or `None` while the peer wants no periodic packets (RFC 5880, section 6.8.7).
    fn pace(&self) -> Option<Duration> {
        let Some(heard) = &self.heard else { return Some(self.min_send()) };
        let are_up = (self.state, heard.state) == (State::Up, State::Up);
        let is_silenced = heard.min_receive.is_zero() || heard.demand && are_up && !self.is_polling;
        (!is_silenced).then(|| self.min_send().max(heard.min_receive))
    }

    /// Applies jitter: shortens an interval by up to 25%, so that systems do not synchronize (RFC 5880, section 6.8.7).
    fn jittered(&mut self, pace: Duration) -> Duration {
        // Xorshift is good enough, because jitter does not need to be unpredictable.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        // With a multiplier of 1, one late packet ends the session, so use at most 90% of the interval.
        let most = if self.timing.multiplier == NonZeroU8::MIN { 90 } else { 100 };
        let percent = 75 + u32::try_from(self.random % (most - 74)).unwrap_or_default();
        pace * percent / 100
    }
}
