//! Determines which paths to a peer lose packets, from this node's probes and from the peer's own reports.
//!
//! A faulty path is abandoned immediately. It is used again only after it has passed probes for a hold time, which grows with
//! the number of recent failures.

use std::collections::BTreeMap;
use std::time::Duration;

use tartan_model::{NodeId, Path, PathFault};

use crate::target::TargetState;
use crate::{Health, Moment};

/// The initial hold time: how long a failed path must pass probes before it is used again.
const FIRST_HOLD: Duration = Duration::from_secs(1);
/// Maximum time that a failed path must pass probes before it is used again.
const LONGEST_HOLD: Duration = Duration::from_secs(64);
/// If a path fails again within this time, its hold time is multiplied by four.
const FLAP_WINDOW: Duration = Duration::from_secs(300);
/// How long a peer's report of lossy paths stays valid. In a large cluster, each peer is probed, and reports, only
/// occasionally.
const REPORT_LIFETIME: Duration = Duration::from_secs(60);

/// The smallest change of the loss percentage that is reported.
const LOSS_STEP: u8 = 10;

/// A set of paths.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PathSet(u8);

impl PathSet {
    /// Creates a set from its wire format, which has one bit per path.
    pub const fn from_bits(bits: u8) -> PathSet {
        PathSet(bits)
    }

    /// Returns the set as it is encoded in probes, with one bit per path.
    pub const fn bits(self) -> u8 {
        self.0
    }

    pub const fn contains(self, path: Path) -> bool {
        self.0 & bit(path) != 0
    }
}

impl FromIterator<Path> for PathSet {
    fn from_iter<T: IntoIterator<Item = Path>>(paths: T) -> PathSet {
        PathSet(paths.into_iter().fold(0, |bits, path| bits | bit(path)))
    }
}

const fn bit(path: Path) -> u8 {
    match path {
        Path::Direct => 1,
        Path::Vxlan => 2,
        Path::Sleeve => 4,
        Path::Relay => 8,
        Path::WireGuard => 16,
    }
}

/// An event: a path to a peer has started to lose packets, or has recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathChange {
    pub peer: NodeId,
    pub path: Path,
    /// The current kind of packet loss. `None` if the path has recovered.
    pub fault: Option<PathFault>,
}

/// The fault state of all paths to one peer.
#[derive(Debug, Default)]
pub(crate) struct PeerPaths {
    records: BTreeMap<Path, Record>,
    /// The paths on which this node's probes, or its full-sized probes, get no replies.
    lossy: PathSet,
    /// The lossy paths that the peer reported, and the time of that report.
    reported: Option<(PathSet, Moment)>,
    /// True if the current value of `lossy` has not been sent to the peer yet.
    pub(crate) is_unreported: bool,
}

#[derive(Debug, Default)]
struct Record {
    fault: Option<PathFault>,
    /// The number of successive faults that were less than [`FLAP_WINDOW`] apart. `failed` is the time of the last one.
    faults: u32,
    failed: Option<Moment>,
    /// The time since which the faulty path has been passing probes again.
    healthy_since: Option<Moment>,
}

/// The current assessment of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Unknown,
    Healthy,
    Faulty(PathFault),
}

impl PeerPaths {
    /// Returns the paths on which this node's probes, or its full-sized probes, get no replies. The peer must be informed of
    /// them, because packets may be lost in one direction only.
    pub(crate) fn lossy(&self) -> PathSet {
        self.lossy
    }

    /// Restores a fault that the previous agent process had detected on a path.
    pub(crate) fn remember(&mut self, path: Path, fault: PathFault) {
        self.records.insert(path, Record { fault: Some(fault), faults: 1, ..Record::default() });
    }

    pub(crate) fn heard(&mut self, lossy: PathSet, now: Moment) {
        self.reported = Some((lossy, now));
    }

    /// Reevaluates the paths, and returns those whose fault has changed. The sleeve is skipped, because it reports its own
    /// losses.
    pub(crate) fn evaluate(&mut self, tracks: &[TargetState], now: Moment) -> Vec<(Path, Option<PathFault>)> {
        let mut changes = Vec::new();
        let mut lossy = Vec::new();
        for path in [Path::Direct, Path::Vxlan, Path::WireGuard] {
            let mut verdict = verdict(tracks, path);
            // Partial loss is not reported to the peer, which measures it itself. If only this direction loses packets, the
            // peer may keep the path.
            if matches!(verdict, Verdict::Faulty(fault) if !fault.is_partial()) {
                lossy.push(path);
            } else if tracks.iter().any(|track| track.probe_target.path == path)
                && self.is_reported(path, now)
            {
                verdict = Verdict::Faulty(PathFault::NoAnswerForPeer);
            }
            // A path that has never been faulty needs no record. With thousands of peers, records would take megabytes.
            if !matches!(verdict, Verdict::Faulty(_)) && !self.records.contains_key(&path) {
                continue;
            }
            let record = self.records.entry(path).or_default();
            if record.take(verdict, now) {
                changes.push((path, record.fault));
            }
        }
        let lossy = PathSet::from_iter(lossy);
        self.is_unreported |= lossy != self.lossy;
        self.lossy = lossy;
        changes
    }

    pub(crate) fn is_reported(&self, path: Path, now: Moment) -> bool {
        let fresh = self.reported.filter(|(_, at)| now.saturating_sub(*at) < REPORT_LIFETIME);
        fresh.is_some_and(|(lossy, _)| lossy.contains(path))
    }

    /// Returns the paths that lose packets.
    pub(crate) fn faulty(&self) -> impl Iterator<Item = Path> {
        self.records.iter().filter(|(_, record)| record.fault.is_some()).map(|(path, _)| *path)
    }

    /// Returns the earliest time at which a recovering path will be used again, provided that it keeps passing probes.
    pub(crate) fn due(&self) -> Option<Moment> {
        self.records.values().filter_map(|record| Some(record.healthy_since? + record.hold())).min()
    }
}

impl Record {
    /// Applies a new verdict to the path. Returns true if the fault has changed.
    fn take(&mut self, verdict: Verdict, now: Moment) -> bool {
        let before = self.fault;
        match verdict {
            Verdict::Unknown => {}
            Verdict::Faulty(fault) => {
                self.healthy_since = None;
                if before.is_none() {
                    let is_again = self.failed.is_some_and(|at| now.saturating_sub(at) < FLAP_WINDOW);
                    self.faults = if is_again { self.faults.saturating_add(1) } else { 1 };
                    self.failed = Some(now);
                }
                // Ignore small changes of the loss rate, because every change causes the peer's routes to be recomputed.
                let is_similar = matches!(
                    (before, fault),
                    (Some(PathFault::Loss(old)), PathFault::Loss(new)) if old.abs_diff(new) < LOSS_STEP
                );
                if !is_similar {
                    self.fault = Some(fault);
                }
            }
            Verdict::Healthy if before.is_none() => {}
            Verdict::Healthy => {
                let since = *self.healthy_since.get_or_insert(now);
                if now.saturating_sub(since) >= self.hold() {
                    (self.fault, self.healthy_since) = (None, None);
                }
            }
        }
        self.fault != before
    }

    fn hold(&self) -> Duration {
        let factor = 4u32.saturating_pow(self.faults.saturating_sub(1));
        FIRST_HOLD.saturating_mul(factor).min(LONGEST_HOLD)
    }
}

/// Combines the health of all targets of a path into one verdict.
fn verdict(tracks: &[TargetState], path: Path) -> Verdict {
    let tracks = tracks.iter().filter(|track| track.probe_target.path == path);
    match tracks.clone().map(|track| track.health).max() {
        Some(Health::Works) => tracks
            .filter_map(TargetState::loss)
            .max()
            .map_or(Verdict::Healthy, |loss| Verdict::Faulty(PathFault::Loss(loss))),
        Some(Health::LargeLost) => Verdict::Faulty(PathFault::LargePacketsLost),
        Some(Health::OneWay | Health::Dead) => Verdict::Faulty(PathFault::NoAnswer),
        Some(Health::Unknown) | None => Verdict::Unknown,
    }
}
