//! Which paths to a peer lose packets, by its targets and by what the peer itself reports.
//!
//! A path is left at once, and used again only after it has carried packets for a while: the longer, the more often it
//! failed lately.

use std::collections::BTreeMap;
use std::time::Duration;

use tartan_model::{NodeId, Path, PathFault};

use crate::target::Track;
use crate::{Health, Moment};

/// How long a path has to carry packets until it is used again.
const FIRST_HOLD: Duration = Duration::from_secs(1);
/// The longest such time.
const LONGEST_HOLD: Duration = Duration::from_secs(64);
/// A path that fails again within this time is held for four times as long.
const CALM: Duration = Duration::from_secs(300);
/// How long a report of the peer counts. Of many peers each is asked, and reports, only now and then.
const REPORTED: Duration = Duration::from_secs(60);

/// The least change of a loss percentage that is reported.
const LOSS_STEP: u8 = 10;

/// A set of paths.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PathSet(u8);

impl PathSet {
    /// The set that these bits stand for.
    pub const fn from_bits(bits: u8) -> PathSet {
        PathSet(bits)
    }

    /// One bit for each path, as probes carry them.
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// Whether a path is in the set.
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

/// A path to a peer has begun to lose packets, or carries them again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathChange {
    /// The peer.
    pub peer: NodeId,
    /// The path.
    pub path: Path,
    /// Which packets are lost now; None if none are.
    pub fault: Option<PathFault>,
}

/// The paths to one peer.
#[derive(Debug, Default)]
pub(crate) struct PeerPaths {
    records: BTreeMap<Path, Record>,
    /// The paths that this node gets no whole answer through.
    lossy: PathSet,
    /// Those of the peer, and when it reported them.
    reported: Option<(PathSet, Moment)>,
    /// The peer does not know of `lossy` yet.
    pub(crate) is_unreported: bool,
}

#[derive(Debug, Default)]
struct Record {
    fault: Option<PathFault>,
    /// Faults within [`CALM`] of each other, and the last.
    faults: u32,
    failed: Option<Moment>,
    /// Since when it carries packets again.
    whole: Option<Moment>,
}

/// What is known of a path now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Unknown,
    Whole,
    Faulty(PathFault),
}

impl PeerPaths {
    /// The paths that this node gets no whole answer through, which the peer has to know: packets may be lost in one direction
    /// only.
    pub(crate) fn lossy(&self) -> PathSet {
        self.lossy
    }

    /// A path lost packets when an earlier agent used it last.
    pub(crate) fn remember(&mut self, path: Path, fault: PathFault) {
        self.records.insert(path, Record { fault: Some(fault), faults: 1, ..Record::default() });
    }

    pub(crate) fn heard(&mut self, lossy: PathSet, now: Moment) {
        self.reported = Some((lossy, now));
    }

    /// Judges the paths anew. Returns those whose fault changed. The sleeve reports by itself what it loses.
    pub(crate) fn judge(&mut self, tracks: &[Track], now: Moment) -> Vec<(Path, Option<PathFault>)> {
        let mut changes = Vec::new();
        let mut lossy = Vec::new();
        for path in [Path::Direct, Path::Vxlan, Path::WireGuard] {
            let mut verdict = verdict(tracks, path);
            // The peer measures partial loss by itself. If only this direction loses packets, it may keep the path.
            if matches!(verdict, Verdict::Faulty(fault) if !fault.is_partial()) {
                lossy.push(path);
            } else if tracks.iter().any(|track| track.lane.path == path) && self.is_reported(path, now) {
                verdict = Verdict::Faulty(PathFault::NoAnswerForPeer);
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
        let fresh = self.reported.filter(|(_, at)| now.saturating_sub(*at) < REPORTED);
        fresh.is_some_and(|(lossy, _)| lossy.contains(path))
    }

    /// The paths that lose packets.
    pub(crate) fn faulty(&self) -> impl Iterator<Item = Path> {
        self.records.iter().filter(|(_, record)| record.fault.is_some()).map(|(path, _)| *path)
    }

    /// When a path will be used again if it goes on to carry packets.
    pub(crate) fn due(&self) -> Option<Moment> {
        self.records.values().filter_map(|record| Some(record.whole? + record.hold())).min()
    }
}

impl Record {
    /// Returns whether the fault changed.
    fn take(&mut self, verdict: Verdict, now: Moment) -> bool {
        let before = self.fault;
        match verdict {
            Verdict::Unknown => {}
            Verdict::Faulty(fault) => {
                self.whole = None;
                if before.is_none() {
                    let is_again = self.failed.is_some_and(|at| now.saturating_sub(at) < CALM);
                    self.faults = if is_again { self.faults.saturating_add(1) } else { 1 };
                    self.failed = Some(now);
                }
                // Each change has the peer's routes decided again.
                let is_similar = matches!(
                    (before, fault),
                    (Some(PathFault::Loss(old)), PathFault::Loss(new)) if old.abs_diff(new) < LOSS_STEP
                );
                if !is_similar {
                    self.fault = Some(fault);
                }
            }
            Verdict::Whole if before.is_none() => {}
            Verdict::Whole => {
                let since = *self.whole.get_or_insert(now);
                if now.saturating_sub(since) >= self.hold() {
                    (self.fault, self.whole) = (None, None);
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

/// What the targets of a path tell together.
fn verdict(tracks: &[Track], path: Path) -> Verdict {
    let tracks = tracks.iter().filter(|track| track.lane.path == path);
    match tracks.clone().map(|track| track.health).max() {
        Some(Health::Works) => tracks
            .filter_map(Track::loss)
            .max()
            .map_or(Verdict::Whole, |loss| Verdict::Faulty(PathFault::Loss(loss))),
        Some(Health::LargeLost) => Verdict::Faulty(PathFault::LargePacketsLost),
        Some(Health::OneWay | Health::Dead) => Verdict::Faulty(PathFault::NoAnswer),
        Some(Health::Unknown) | None => Verdict::Unknown,
    }
}
