//! Liveness detection and path MTU discovery for the path to one peer.
//!
//! Probes are sent in rounds, with several sizes at once, and the largest size that is answered is used. This finds the size
//! within one round trip if the whole path supports the link's MTU, and within four rounds otherwise. ICMP messages from
//! routers are neither needed nor trusted (RFC 8899).

use std::mem;
use std::time::Duration;

use crate::Moment;
use crate::loss::LossMeter;

/// A datagram size that passes every IPv4 path, because IPv4 must support packets of 576 bytes (RFC 791, section 3.2).
pub(crate) const SMALLEST: u16 = 548;
/// The size that marks a probe of the [`LossMeter`]. Its datagram is as short as possible.
const METER: u16 = 0;
/// A datagram size that passes nearly every path. With headers, it is the IPv6 minimum MTU of 1280 bytes (RFC 8200, section 5).
const BASE: u16 = 1232;
/// The precision of the search for the datagram size, in bytes.
const PRECISION: u16 = 8;
/// How many larger sizes are tried at once.
const STEPS: u16 = 6;
/// Minimum and maximum duration of a probe round.
const ROUND: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(2)];
/// The number of consecutive unanswered rounds after which a peer counts as unreachable.
const MAX_LOST_ROUNDS: u32 = 4;
/// The interval between probe rounds while packets are being sent to a reachable peer.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between probe rounds on an idle path. NAT mappings last at least 30 s (RFC 4787, section 4.3, requires more).
const IDLE_INTERVAL: Duration = Duration::from_secs(25);
/// The interval between small probes from behind NAT. A router that has lost its state or changed its address drops all incoming
/// datagrams until the next one.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// The interval after which larger datagram sizes are probed again.
const RAISE_INTERVAL: Duration = Duration::from_secs(60);
/// Probe replies that took longer than this are ignored as outdated.
const MAX_REPLY_AGE: Duration = Duration::from_secs(5);

/// The probing state of one path to a peer.
#[derive(Debug)]
pub(crate) struct Path {
    /// The largest datagram that the local link accepts. All sizes here are in bytes of UDP payload.
    limit: u16,
    /// The maximum datagram size that is currently used.
    size: u16,
    /// The smallest size whose probe was not answered. It is above `limit` if all were answered.
    ceiling: u16,
    /// The sizes probed in the current round, in ascending order. Empty between rounds.
    asked: Vec<u16>,
    /// The largest size that was answered in the current round.
    answered: u16,
    /// The number of consecutive rounds without a reply.
    lost: u32,
    /// Whether the peer answers. `None` until the first reply or the first [`MAX_LOST_ROUNDS`] unanswered rounds.
    is_alive: Option<bool>,
    /// True if packets were sent since the last round.
    is_busy: bool,
    /// The datagram size that the last completed search found.
    found: Option<u16>,
    round_trip: Duration,
    due: Moment,
    raise_at: Moment,
    meter: LossMeter,
    /// When the reply to one of the agent's health probes is overdue.
    echo_due: Option<Moment>,
    /// When to send one small probe, whose reply counts like the reply to a health probe.
    check_at: Option<Moment>,
    /// When to send the next keepalive, if this node is behind NAT.
    keepalive_at: Option<Moment>,
}

impl Path {
    /// Creates a path in an unknown state. The first probe round begins at `start`.
    pub(crate) fn new(limit: u16, start: Moment) -> Path {
        Path {
            limit,
            size: BASE.min(limit),
            ceiling: limit.saturating_add(1),
            asked: Vec::new(),
            answered: 0,
            lost: 0,
            is_alive: None,
            is_busy: false,
            found: None,
            round_trip: Duration::ZERO,
            due: start,
            raise_at: start + RAISE_INTERVAL,
            meter: LossMeter::default(),
            echo_due: None,
            check_at: None,
            keepalive_at: None,
        }
    }

    /// Returns the maximum size of datagrams to send, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.size.into()
    }

    /// Returns the datagram size that the last completed search found.
    pub(crate) fn found(&self) -> Option<u16> {
        self.found
    }

    /// Returns whether the peer answers, or `None` if that is not known yet.
    pub(crate) fn is_alive(&self) -> Option<bool> {
        self.is_alive
    }

    /// Returns the number of consecutive rounds without a reply.
    pub(crate) fn lost(&self) -> u32 {
        self.lost
    }

    /// Returns the smoothed round-trip time.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Returns the time at which to call [`Path::tick`].
    pub(crate) fn due(&self) -> Moment {
        [self.meter.due(), self.echo_due, self.check_at, self.keepalive_at]
            .into_iter()
            .flatten()
            .fold(self.due, Moment::min)
    }

    /// Returns the percentage of failed round trips if the path works but is lossy.
    pub(crate) fn loss(&self) -> Option<u8> {
        self.meter.percent()
    }

    /// Enables or disables the probes that keep this node's NAT router open for the peer.
    pub(crate) fn set_keepalive(&mut self, is_enabled: bool, now: Moment) {
        self.keepalive_at = is_enabled.then(|| self.keepalive_at.unwrap_or(now));
    }

    pub(crate) fn measure_loss(&mut self, now: Moment) {
        self.meter.start(now);
    }

    /// Records that the agent sends a health probe to the peer. Its reply proves the path, so no round is needed unless the
    /// reply is missing.
    pub(crate) fn on_echo_request(&mut self, now: Moment) {
        if self.is_alive == Some(true) {
            self.echo_due.get_or_insert(now + self.timeout());
        }
    }

    /// Records that a frame such as ARP or IGMP is sent. Idle nodes send these too, so one small probe replaces a full round.
    pub(crate) fn on_link_control(&mut self, now: Moment) {
        if self.is_alive != Some(true) {
            self.on_sent(now);
        } else if self.echo_due.is_none() && self.meter.due().is_none() {
            self.check_at = Some(now);
            self.on_echo_request(now);
        }
    }

    pub(crate) fn on_echo_reply(&mut self) {
        self.echo_due = None;
    }

    fn timeout(&self) -> Duration {
        (self.round_trip * 3).max(BUSY_INTERVAL)
    }

    /// Schedules the next round for `at` or earlier, unless a round is in progress.
    pub(crate) fn begin_by(&mut self, at: Moment) {
        if self.asked.is_empty() {
            self.due = self.due.min(at);
        }
    }

    /// Returns the sizes to probe now.
    pub(crate) fn tick(&mut self, now: Moment) -> Vec<u16> {
        if let Some(at) = self.keepalive_at.as_mut().filter(|at| **at <= now) {
            *at = now + KEEPALIVE;
            if self.is_alive == Some(true) { self.on_link_control(now) } else { self.begin_by(now) }
        }
        if self.echo_due.take_if(|due| *due <= now).is_some() {
            self.meter.start(now);
            self.begin_by(now);
        }
        let mut sizes = self.advance_round(now);
        let is_check_due = self.check_at.take().is_some();
        sizes.extend((self.meter.tick(self.timeout(), now) || is_check_due).then_some(METER));
        sizes
    }

    /// Ends the current round and begins the next one, if they are due. Returns the sizes to probe.
    fn advance_round(&mut self, now: Moment) -> Vec<u16> {
        if self.due > now {
            return Vec::new();
        }
        if !self.asked.is_empty() {
            self.conclude(now);
        }
        if self.due > now {
            return Vec::new();
        }
        if self.size < self.limit && now >= self.raise_at {
            self.ceiling = self.limit.saturating_add(1);
            self.raise_at = now + RAISE_INTERVAL;
        }
        self.asked = self.next_sizes();
        self.answered = 0;
        let [shortest, longest] = ROUND;
        self.due = now + (self.round_trip * 3).clamp(shortest, longest);
        self.asked.clone()
    }

    /// Restarts probing immediately. Called when the peer's address or keys have changed, so that probes may now succeed.
    pub(crate) fn retry(&mut self, limit: u16, now: Moment) {
        if limit != self.limit {
            *self =
                Path { is_alive: self.is_alive, keepalive_at: self.keepalive_at, ..Path::new(limit, now) };
        }
        self.asked.clear();
        self.due = now;
    }

    /// Records the peer's reply to a probe of this size.
    pub(crate) fn on_answer(&mut self, size: u16, sent: Moment, now: Moment) {
        if size == METER {
            self.echo_due = None;
            return self.meter.on_answer(sent);
        }
        let took = now.saturating_sub(sent);
        if size > self.limit || took > MAX_REPLY_AGE {
            return;
        }
        let is_first = self.round_trip.is_zero();
        self.round_trip = if is_first { took } else { (self.round_trip * 7 + took) / 8 };
        self.is_alive = Some(true);
        self.answered = self.answered.max(size);
        self.size = self.size.max(size);
        let was_lost = mem::take(&mut self.lost) > 0;
        match self.asked.last() {
            Some(largest) if self.answered >= *largest => self.conclude(now),
            // The reply arrived after its round was counted as lost, so probe again now.
            None if was_lost => self.due = now,
            _ => {}
        }
    }

    /// Records that a frame arrived from the peer. If the peer was unreachable, it is probed again immediately.
    pub(crate) fn on_frame_received(&mut self, now: Moment) {
        if self.is_alive == Some(false) && self.asked.is_empty() {
            self.due = self.due.min(now);
        }
    }

    /// Records that a packet is sent to the peer, which makes probing more frequent.
    pub(crate) fn on_sent(&mut self, now: Moment) {
        let was_busy = mem::replace(&mut self.is_busy, true);
        if !was_busy && self.asked.is_empty() && self.is_alive == Some(true) {
            self.due = self.due.min(now + BUSY_INTERVAL);
        }
    }

    /// Falls back to a smaller datagram size after the local link rejected the current one.
    pub(crate) fn on_refused(&mut self, now: Moment) {
        self.size = if self.size > BASE { BASE } else { SMALLEST.min(self.limit) };
        self.ceiling = self.limit.saturating_add(1);
        if self.asked.is_empty() {
            self.due = now;
        }
    }

    fn conclude(&mut self, now: Moment) {
        let asked = mem::take(&mut self.asked);
        if self.answered == 0 {
            self.lose(now);
            return;
        }
        self.size = self.answered;
        if let Some(failed) = asked.into_iter().find(|size| *size > self.answered) {
            self.ceiling = failed;
        }
        if self.is_searching() {
            self.due = now;
            return;
        }
        self.found = Some(self.size);
        self.due = now + if mem::take(&mut self.is_busy) { BUSY_INTERVAL } else { IDLE_INTERVAL };
    }

    /// Handles a round without any reply. Either the path MTU has shrunk or the peer is unreachable.
    fn lose(&mut self, now: Moment) {
        if self.lost == 0 && self.is_alive == Some(true) {
            self.meter.start(now);
        }
        self.lost = self.lost.saturating_add(1);
        self.size = self.size.min(BASE);
        self.ceiling = self.limit.saturating_add(1);
        self.due = now;
        if let Some(more) = self.lost.checked_sub(MAX_LOST_ROUNDS) {
            self.is_alive = Some(false);
            self.due += Duration::from_secs(1 << more.min(3));
        }
    }

    fn is_searching(&self) -> bool {
        self.size < self.limit && self.ceiling.saturating_sub(self.size) > PRECISION
    }

    fn next_sizes(&self) -> Vec<u16> {
        let mut sizes = if self.is_alive == Some(false) && self.keepalive_at.is_some() {
            // A peer stays unreachable forever if both nodes are behind NAT, so send only one small probe.
            vec![SMALLEST.min(self.limit)]
        } else if self.lost > 0 || self.is_alive.is_none() {
            [SMALLEST, BASE, self.limit].map(|size| size.min(self.limit)).to_vec()
        } else if self.is_searching() {
            let gap = self.ceiling - 1 - self.size;
            (0..=STEPS).map(|step| self.size + gap / STEPS * step + gap % STEPS * step / STEPS).collect()
        } else {
            vec![self.size]
        };
        sizes.dedup();
        sizes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u16 = 1472;
    const STEP: Duration = Duration::from_millis(5);

    /// A simulated path that carries datagrams up to a size, and answers after a delay.
    struct SimulatedPath {
        path: Path,
        now: Moment,
        passes: u16,
        delay: Duration,
        answers: Vec<(Moment, u16)>,
        probes: usize,
    }

    impl SimulatedPath {
        fn new(passes: u16, delay: Duration) -> SimulatedPath {
            let path = Path::new(LIMIT, Moment::ZERO);
            SimulatedPath { path, now: Moment::ZERO, passes, delay, answers: Vec::new(), probes: 0 }
        }

        /// Runs until the condition holds, and returns the elapsed time.
        fn run_until(&mut self, holds: impl Fn(&Path) -> bool) -> Duration {
            let start = self.now;
            while !holds(&self.path) {
                assert!(self.now < start + Duration::from_secs(300), "{:?}", self.path);
                self.step();
            }
            self.now - start
        }

        fn step(&mut self) {
            self.now += STEP;
            let delay = self.delay;
            let (come, rest) = self.answers.drain(..).partition(|(sent, _)| *sent + delay <= self.now);
            self.answers = rest;
            let come: Vec<(Moment, u16)> = come;
            come.into_iter().for_each(|(sent, size)| self.path.on_answer(size, sent, self.now));
            if self.path.due() <= self.now {
                let sizes = self.path.tick(self.now);
                self.probes += sizes.len();
                let pass = sizes.into_iter().filter(|size| *size <= self.passes);
                self.answers.extend(pass.map(|size| (self.now, size)));
            }
        }
    }

    #[test]
    fn the_size_is_found_in_a_round_trip_or_in_a_few_rounds() {
        let mut way = SimulatedPath::new(LIMIT, STEP);
        assert!(way.run_until(|path| path.found() == Some(LIMIT)) <= STEP * 3);
        assert!(way.probes <= 3);
        for passes in [SMALLEST, 900, BASE, 1272, 1400, 1471] {
            let mut way = SimulatedPath::new(passes, STEP);
            let took = way.run_until(|path| path.found().is_some());
            let found = way.path.found().unwrap_or_default();
            assert!(found <= passes && found + PRECISION >= passes, "{found} for {passes}");
            assert!(took <= ROUND[0] * 5, "{took:?} for {passes}");
        }
    }

    #[test]
    fn a_busy_path_that_shrinks_is_usable_within_a_second_and_grows_again() {
        let mut way = SimulatedPath::new(LIMIT, STEP);
        way.run_until(|path| path.found() == Some(LIMIT));
        way.path.on_sent(way.now);
        way.passes = 1272;
        assert!(way.run_until(|path| path.size() <= 1272) <= Duration::from_millis(800));
        way.run_until(|path| path.found().is_some_and(|size| (1265..=1272).contains(&size)));
        assert_eq!(way.path.is_alive(), Some(true), "the peer must stay reachable");
        way.passes = LIMIT;
        assert!(way.run_until(|path| path.found() == Some(LIMIT)) <= RAISE_INTERVAL + IDLE_INTERVAL);
    }

    #[test]
    fn a_peer_goes_down_after_a_delay_and_recovers_immediately() {
        for delay in [STEP, Duration::from_millis(400)] {
            let mut way = SimulatedPath::new(LIMIT, delay);
            way.run_until(|path| path.is_alive() == Some(true));
            way.run_until(|path| path.found() == Some(LIMIT));
            way.path.on_sent(way.now);
            let passes = mem::replace(&mut way.passes, 0);
            let took = way.run_until(|path| path.is_alive() == Some(false));
            assert!(took <= BUSY_INTERVAL + delay * 16 + ROUND[0] * 5, "{took:?} with {delay:?}");
            way.passes = passes;
            way.path.on_frame_received(way.now);
            assert!(way.run_until(|path| path.is_alive() == Some(true)) <= delay + STEP * 2);
        }
    }

    #[test]
    fn a_quiet_path_costs_a_probe_in_25_seconds() {
        let mut way = SimulatedPath::new(LIMIT, STEP);
        way.run_until(|path| path.found() == Some(LIMIT));
        let before = way.probes;
        let end = way.now + IDLE_INTERVAL * 10;
        while way.now < end {
            way.step();
        }
        assert!((9..=11).contains(&(way.probes - before)));
        // An unreachable peer costs only a few more probes.
        way.passes = 0;
        way.run_until(|path| path.is_alive() == Some(false));
        let (before, end) = (way.probes, way.now + Duration::from_secs(100));
        while way.now < end {
            way.step();
        }
        assert!(way.probes - before <= 60);
    }

    #[test]
    fn a_link_that_refuses_datagrams_gets_smaller_ones() {
        let mut way = SimulatedPath::new(LIMIT, STEP);
        way.run_until(|path| path.found() == Some(LIMIT));
        way.passes = 1300;
        way.path.on_refused(way.now);
        assert_eq!(way.path.size(), usize::from(BASE));
        way.run_until(|path| path.found().is_some_and(|size| (1293..=1300).contains(&size)));
        way.passes = 600;
        way.path.on_refused(way.now);
        way.path.on_refused(way.now);
        assert_eq!(way.path.size(), usize::from(SMALLEST));
    }
}
