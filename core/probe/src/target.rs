//! The health state machine of one probe target.

use std::net::IpAddr;
use std::time::Duration;

use tartan_model::{Family, Mtu, NetworkName, Path};

use crate::loss::{CLEAN, LossWindow};
use crate::search::MtuSearch;
use crate::{Moment, ProbeKind, ProbeTarget};

/// The number of consecutive lost probes after which a target no longer counts as working.
const MAX_LOST: u8 = 4;
/// Replaces [`MAX_LOST`] on a path that already loses some packets.
const MAX_LOST_IF_LOSSY: u8 = 10;
/// The interval between full-sized probes on an idle path. A fault of large packets must be found within 30 s.
const FULL_INTERVAL: Duration = Duration::from_secs(26);
/// The number of consecutive replies after which a target counts as working again.
const MIN_REPLIES_TO_RECOVER: u8 = 2;
/// A target that goes down again within this time needs more replies before it counts as working.
const FLAP_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of consecutive replies that a target needs to count as working again.
const MAX_REPLIES_TO_RECOVER: u8 = 16;
/// Maximum age of a probe from the peer that still proves that the peer's packets arrive. A node probes an unresponsive peer
/// every second.
const MAX_PEER_PROBE_AGE: Duration = Duration::from_millis(1600);

/// The health of a probe target, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The target answers probes.
    Works,
    /// There is no result yet.
    Unknown,
    /// The target answers only small probes.
    LargeLost,
    /// The target does not answer, but the peer's own probes arrive.
    OneWay,
    /// The target does not answer, and no probes arrive from the peer.
    Dead,
}

impl Health {
    /// All health states.
    pub const ALL: [Health; 5] =
        [Health::Works, Health::Unknown, Health::LargeLost, Health::OneWay, Health::Dead];

    /// Returns true if the target is known not to carry traffic.
    pub const fn is_down(self) -> bool {
        matches!(self, Health::OneWay | Health::Dead)
    }
}

/// The state of a probe target, for display to the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetReport {
    pub network: NetworkName,
    pub path: Path,
    pub family: Family,
    /// The largest packet in bytes that should pass.
    pub full: Mtu,
    pub health: Health,
    /// The time at which the target entered its current health state.
    pub since: Moment,
    /// The time of the last reply.
    pub answered: Option<Moment>,
    /// The time at which the first probe since the last reply was sent.
    pub silent: Option<Moment>,
    /// The smoothed round-trip time.
    pub rtt: Option<Duration>,
    /// The percentage of recent probes that got no answer.
    pub loss: u8,
    /// True if the path works, but loses packets repeatedly.
    pub is_lossy: bool,
    /// The size of the largest packet that is known to pass.
    pub path_mtu: Option<u16>,
    /// While the path does not answer, whether the peer answers at its underlay address. `None` if that cannot be tested.
    pub host_answers: Option<bool>,
}

/// A probe target with its health and probe statistics.
#[derive(Debug, Clone)]
pub(crate) struct TargetState {
    pub(crate) probe_target: ProbeTarget,
    pub(crate) health: Health,
    since: Moment,
    answered: Option<Moment>,
    silent: Option<Moment>,
    pub(crate) heard: Option<Moment>,
    rtt: Option<Duration>,
    /// This field and the next three count consecutive lost (`lost_*`) or answered (`good_*`) probes of each size. The opposite
    /// outcome resets a counter.
    lost_full: u8,
    lost_small: u8,
    good_full: u8,
    good_small: u8,
    /// The number of successive outages that were less than [`FLAP_WINDOW`] apart. `died` is the time of the last one.
    outages: u8,
    last_outage: Option<Moment>,
    losses: LossWindow,
    /// The number of probes still to send at short intervals, to measure the loss.
    watch: u32,
    /// The last time that a large packet passed, or that an MTU search started.
    verified: Moment,
    search: Option<MtuSearch>,
    /// The result of the last MTU search.
    found: Option<u16>,
    /// The number of underlay probes lost since the last one was answered. `None` if none has been answered.
    lost_underlay: Option<u8>,
    /// The number of consecutive probes without a UDP checksum that were lost while no other probe was lost.
    lost_without_checksum: u8,
}

impl TargetState {
    pub(crate) fn new(probe_target: ProbeTarget, now: Moment) -> TargetState {
        TargetState {
            probe_target,
            health: Health::Unknown,
            since: now,
            answered: None,
            silent: None,
            heard: None,
            rtt: None,
            lost_full: 0,
            lost_small: 0,
            good_full: 0,
            good_small: 0,
            outages: 0,
            last_outage: None,
            losses: LossWindow::default(),
            watch: 0,
            verified: now,
            search: None,
            found: None,
            lost_underlay: None,
            lost_without_checksum: 0,
        }
    }

    pub(crate) fn report(&self) -> TargetReport {
        TargetReport {
            network: self.probe_target.network.clone(),
            path: self.probe_target.path,
            family: self.probe_target.family(),
            full: self.probe_target.full,
            health: self.health,
            since: self.since,
            answered: self.answered,
            silent: self.silent,
            rtt: self.rtt,
            loss: if self.health.is_down() { 100 } else { self.losses.percent() },
            is_lossy: self.loss().is_some(),
            path_mtu: match self.health {
                Health::Works => Some(self.probe_target.full_length()),
                Health::LargeLost => self.found,
                Health::Unknown | Health::OneWay | Health::Dead => None,
            },
            host_answers: self
                .probe_target
                .underlay
                .map(|_| self.lost_underlay.is_some_and(|lost| lost < MAX_LOST)),
        }
    }

    /// Returns the percentage of lost probes if the path works but is lossy.
    pub(crate) fn loss(&self) -> Option<u8> {
        (self.health == Health::Works && self.losses.is_lossy()).then(|| self.losses.percent())
    }

    /// Returns true if traffic uses this target's path. Otherwise the path is only probed.
    pub(crate) fn is_in_use(&self) -> bool {
        self.probe_target.device.is_none()
    }

    /// Returns true if this target has the given path and remote address.
    pub(crate) fn is(&self, path: Path, remote: IpAddr) -> bool {
        self.probe_target.path == path && self.probe_target.remote == remote
    }

    /// Returns true if the underlay drops VXLAN packets without a UDP checksum, and passes others.
    pub(crate) fn needs_checksum(&self) -> bool {
        self.probe_target.vxlan.is_some() && self.lost_without_checksum >= MAX_LOST
    }

    fn doubts_checksum(&self) -> bool {
        self.probe_target.vxlan.is_some() && (1..MAX_LOST).contains(&self.lost_without_checksum)
    }

    /// Returns the probes to send now. An idle, working path gets one small probe, or a full-sized probe if `wants_full` is
    /// set.
    pub(crate) fn next_probes(&mut self, wants_full: bool, now: Moment) -> Vec<ProbeKind> {
        self.silent.get_or_insert(now);
        let is_old = now.saturating_sub(self.verified) >= FULL_INTERVAL;
        let (full, small) = match self.health {
            Health::Works if self.lost_full == 0 && self.lost_small == 0 => {
                (wants_full || is_old, self.watch > 0 || !(wants_full || is_old))
            }
            Health::OneWay | Health::Dead => (self.good_small > 0, true),
            Health::Works | Health::Unknown | Health::LargeLost => (true, true),
        };
        self.watch = self.watch.saturating_sub(1);
        let mut probes = Vec::new();
        probes.extend(full.then_some(ProbeKind::Full));
        probes.extend(small.then(|| ProbeKind::Small(self.losses.send())));
        if self.probe_target.vxlan.is_some()
            && !self.health.is_down()
            && (full || self.lost_without_checksum > 0)
        {
            probes.push(ProbeKind::NoChecksum);
        }
        if self.lost_small > 0 && self.probe_target.underlay.is_some() && self.is_in_use() {
            probes.push(ProbeKind::Underlay);
        }
        if self.health == Health::LargeLost && self.is_in_use() {
            if self.search.is_none() && (self.found.is_none() || is_old) {
                (self.search, self.verified) = (Some(MtuSearch::new(self.probe_target.full_length())), now);
            }
            probes.extend(self.search.iter_mut().flat_map(MtuSearch::next_round).map(ProbeKind::Sized));
        }
        probes
    }

    /// Returns true while the path's loss is being measured.
    pub(crate) fn is_watched(&self) -> bool {
        self.health == Health::Works && self.watch > 0
    }

    /// Returns true if the target's health may be about to change, so that it should be probed more often.
    pub(crate) fn is_suspect(&self) -> bool {
        match self.health {
            Health::Works => self.lost_full > 0 || self.lost_small > 0 || self.doubts_checksum(),
            Health::Unknown => self.lost_full > 0 || self.good_small > 0,
            Health::LargeLost => {
                let is_searching = self.is_in_use() && (self.search.is_some() || self.found.is_none());
                self.good_full > 0 || self.lost_small > 0 || is_searching
            }
            Health::OneWay | Health::Dead => self.good_full > 0 || self.good_small > 0,
        }
    }

    pub(crate) fn on_answer(&mut self, kind: ProbeKind, rtt: Duration, now: Moment) {
        match kind {
            ProbeKind::Underlay => {
                self.lost_underlay = Some(0);
                return;
            }
            ProbeKind::NoChecksum => {
                self.lost_without_checksum = 0;
                return;
            }
            ProbeKind::Sized(size) => return self.record_search(size, true),
            ProbeKind::Full => {
                (self.lost_full, self.verified) = (0, now);
                self.good_full = self.good_full.saturating_add(1);
            }
            ProbeKind::Small(number) => {
                // Full-sized probes that were lost during the outage do not indicate a problem with large packets.
                if self.health.is_down() && self.good_small == 0 {
                    self.lost_full = 0;
                }
                self.losses.set(number, false);
                self.good_small = self.good_small.saturating_add(1);
            }
        }
        (self.answered, self.silent) = (Some(now), None);
        (self.lost_small, self.lost_underlay) = (0, None);
        // Smooth the round-trip time as TCP does (RFC 6298, section 2).
        self.rtt = Some(self.rtt.map_or(rtt, |old| (old * 7 + rtt) / 8));
        self.evaluate(now);
    }

    pub(crate) fn on_loss(&mut self, kind: ProbeKind, now: Moment) {
        match kind {
            ProbeKind::Underlay => {
                self.lost_underlay = self.lost_underlay.map(|lost| lost.saturating_add(1));
                return;
            }
            ProbeKind::NoChecksum => {
                // Count this loss only if no ordinary probe was lost too. The ordinary probe was sent first, so its loss is
                // already recorded.
                let is_alone = self.health == Health::Works && self.lost_full == 0 && self.losses.gaps() == 0;
                if !self.needs_checksum() {
                    self.lost_without_checksum = if is_alone { self.lost_without_checksum + 1 } else { 0 };
                }
                return;
            }
            ProbeKind::Sized(size) => return self.record_search(size, false),
            ProbeKind::Full => {
                self.good_full = 0;
                self.lost_full = self.lost_full.saturating_add(1);
            }
            ProbeKind::Small(number) => {
                self.losses.set(number, true);
                self.good_small = 0;
                self.lost_small = self.lost_small.saturating_add(1);
            }
        }
        if self.health == Health::Works {
            self.watch = CLEAN + 2;
        }
        self.evaluate(now);
    }

    fn record_search(&mut self, size: u16, is_answered: bool) {
        let Some(search) = &mut self.search else { return };
        search.record(size, is_answered);
        if let Some(found) = search.result() {
            (self.found, self.search) = (Some(found), None);
        }
    }

    /// Records a probe received from the peer. A large probe and its reply test both directions, and the peer reports any
    /// failure, so this node can skip its own large probe.
    pub(crate) fn on_heard(&mut self, is_large: bool, now: Moment) {
        self.heard = Some(now);
        if is_large && self.health == Health::Works {
            self.verified = now;
        }
        self.evaluate(now);
    }

    /// Updates the target's health from the probe counters.
    pub(crate) fn evaluate(&mut self, now: Moment) {
        let next = self.next(now);
        if next == self.health {
            return;
        }
        if next.is_down() && !self.health.is_down() {
            let again =
                self.last_outage.is_some_and(|last_outage| now.saturating_sub(last_outage) < FLAP_WINDOW);
            self.outages = if again { self.outages.saturating_add(1) } else { 1 };
            self.last_outage = Some(now);
        }
        let only_the_manner = next.is_down() && self.health.is_down();
        if !only_the_manner {
            self.since = now;
            self.good_full = 0;
            self.good_small = 0;
            (self.search, self.found, self.watch) = (None, None, 0);
            self.losses.clear();
        }
        self.health = next;
    }

    fn next(&self, now: Moment) -> Health {
        let lost = if self.losses.gaps() > 1 { MAX_LOST_IF_LOSSY } else { MAX_LOST };
        // One counter may lag by one: the first lost probe had only one size, and all later probes were sent in both sizes.
        let silent =
            self.lost_full.max(self.lost_small) >= lost && self.lost_full.min(self.lost_small) >= lost - 1;
        let only_small = self.lost_full >= lost && self.lost_small == 0;
        match self.health {
            Health::Unknown if self.good_full > 0 => Health::Works,
            Health::LargeLost | Health::OneWay | Health::Dead if self.good_full >= self.needed() => {
                Health::Works
            }
            Health::OneWay | Health::Dead if self.good_small >= self.needed() && only_small => {
                Health::LargeLost
            }
            Health::Works | Health::Unknown if only_small && self.good_small >= MIN_REPLIES_TO_RECOVER => {
                Health::LargeLost
            }
            Health::OneWay | Health::Dead => self.down(now),
            _ if silent => self.down(now),
            same => same,
        }
    }

    fn down(&self, now: Moment) -> Health {
        let fresh = self.heard.is_some_and(|heard| now.saturating_sub(heard) <= MAX_PEER_PROBE_AGE);
        if fresh { Health::OneWay } else { Health::Dead }
    }

    fn needed(&self) -> u8 {
        MIN_REPLIES_TO_RECOVER
            .checked_shl(u32::from(self.outages.saturating_sub(1)))
            .filter(|needed| *needed > 0)
            .map_or(MAX_REPLIES_TO_RECOVER, |needed| needed.min(MAX_REPLIES_TO_RECOVER))
    }
}
