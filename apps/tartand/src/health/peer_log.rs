//! Logs changes of peers' health and paths. An isolated node can lose thousands of peers at once, so peers with the
//! same change share one line.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant};

use tartan_model::{Family, Names, Path, PathFault};
use tartan_probe::{Health, TargetReport};
use tracing::{info, warn};

use crate::health::messages::family_name;

/// How long further changes are batched after a write to the log. In a large cluster, only some peers are probed each
/// second, so one outage is detected gradually.
const BATCH_INTERVAL: Duration = Duration::from_secs(5);

/// Changes that have not been logged yet. The first change after a quiet period is logged immediately.
#[derive(Debug)]
pub(super) struct PeerLog {
    /// The pending change and its message, by peer name and optional address family.
    changes: BTreeMap<(String, Option<Family>), (PeerChange, String)>,
    next: Instant,
}

/// A kind of change. Peers with the same change share a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PeerChange {
    Lost(Health, Path),
    Answers,
    Path { before: Path, now: Path, fault: Option<PathFault> },
}

impl PeerLog {
    pub(super) fn new(now: Instant) -> PeerLog {
        PeerLog { changes: BTreeMap::new(), next: now }
    }

    /// Returns the time at which [`PeerLog::poll`] next has something to log.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (!self.changes.is_empty()).then_some(self.next)
    }

    pub(super) fn poll(&mut self, now: Instant) {
        if self.deadline().is_some_and(|at| at <= now) {
            self.write(now);
        }
    }

    /// Records that a peer answers again, or that the path to it has a problem.
    pub(super) fn note_health(&mut self, peer: String, target: &TargetReport, problem: String, now: Instant) {
        let (change, text) = match target.health {
            Health::Works => (PeerChange::Answers, "answers again".to_owned()),
            health => (PeerChange::Lost(health, target.path), problem),
        };
        self.note((peer, Some(target.family)), change, text, now);
    }

    /// Records that traffic to a peer has switched paths. `fault` is the problem of the previous path, if any.
    pub(super) fn note_path(
        &mut self,
        peer: String,
        (before, path): (Path, Path),
        fault: Option<PathFault>,
        now: Instant,
    ) {
        let reason = match fault {
            None => String::new(),
            Some(PathFault::NoAnswer) => format!(", because there is no answer through {before}"),
            Some(PathFault::LargePacketsLost) => format!(", because {before} loses large packets"),
            Some(PathFault::Loss(percent)) => format!(", because {before} loses {percent}% of the probes"),
            Some(PathFault::NoAnswerForPeer) => {
                format!(", because the other node gets no answer through {before}")
            }
        };
        let text = format!("traffic now uses the path {path}{reason}");
        self.note((peer, None), PeerChange::Path { before, now: path, fault }, text, now);
    }

    fn note(&mut self, of: (String, Option<Family>), change: PeerChange, text: String, now: Instant) {
        // If this peer has a different pending change, log that first, so that none is lost or reordered.
        if self.changes.get(&of).is_some_and(|(before, _)| *before != change) {
            self.write(now);
        }
        self.changes.entry(of).or_insert((change, text));
    }

    fn write(&mut self, now: Instant) {
        self.next = now + BATCH_INTERVAL;
        for (change, line) in self.take_lines() {
            match change {
                PeerChange::Lost(..) => warn!("{line}"),
                PeerChange::Answers | PeerChange::Path { .. } => info!("{line}"),
            }
        }
    }

    fn take_lines(&mut self) -> Vec<(PeerChange, String)> {
        let mut peers = BTreeMap::new();
        for ((peer, family), (change, text)) in mem::take(&mut self.changes) {
            let none = || (BTreeSet::<Family>::new(), text);
            let (families, _) = peers.entry((change, peer)).or_insert_with(none);
            families.extend(family);
        }
        let mut groups = BTreeMap::new();
        for ((change, peer), (families, text)) in peers {
            let none = || (Vec::<String>::new(), text);
            let (names, _) = groups.entry((change, families)).or_insert_with(none);
            names.push(peer);
        }
        let mut lines = Vec::new();
        for ((change, families), (names, text)) in groups {
            let peers = if names.len() == 1 { "peer" } else { "peers" };
            let families: Vec<&str> = families.into_iter().map(family_name).collect();
            let families = if families.is_empty() { String::new() } else { families.join(" and ") + ": " };
            lines.push((change, format!("{peers} {}: {families}{text}", Names::of(names))));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(log: &mut PeerLog) -> Vec<String> {
        log.take_lines().into_iter().map(|(_, line)| line).collect()
    }

    #[test]
    fn peers_with_the_same_change_share_one_line() {
        let now = Instant::now();
        let mut log = PeerLog::new(now);
        for peer in (1000..6000).map(|number| format!("n{number}")) {
            for family in Family::ALL {
                let change = PeerChange::Lost(Health::Dead, Path::Vxlan);
                log.note((peer.clone(), Some(family)), change, "no answer".into(), now);
            }
        }
        log.note(("n1".into(), Some(Family::Ipv6)), PeerChange::Answers, "answers again".into(), now);
        let many = "peers n1000, n1001, n1002, n1003, n1004 and 4995 more: IPv4 and IPv6: no answer";
        assert_eq!(lines(&mut log), [many, "peer n1: IPv6: answers again"]);
        assert_eq!(log.deadline(), None);
    }

    #[test]
    fn a_path_change_is_logged_with_its_reason() {
        let now = Instant::now();
        let mut log = PeerLog::new(now);
        let ways = (Path::Vxlan, Path::Sleeve);
        log.note_path("n2".into(), ways, Some(PathFault::NoAnswerForPeer), now);
        let asked =
            "peer n2: traffic now uses the path sleeve, because the other node gets no answer through vxlan";
        assert_eq!(lines(&mut log), [asked]);
        log.note_path("n2".into(), (Path::Sleeve, Path::Vxlan), None, now);
        assert_eq!(lines(&mut log), ["peer n2: traffic now uses the path vxlan"]);
    }

    #[test]
    fn later_changes_are_batched_but_two_changes_of_one_peer_are_logged_separately() {
        let start = Instant::now();
        let mut log = PeerLog::new(start);
        let note = |log: &mut PeerLog, peer: &str, change| {
            log.note((peer.into(), None), change, String::new(), start);
        };
        note(&mut log, "n2", PeerChange::Answers);
        assert_eq!(log.deadline(), Some(start));
        log.poll(start);
        note(&mut log, "n3", PeerChange::Answers);
        log.poll(start);
        assert_eq!((log.changes.len(), log.deadline()), (1, Some(start + BATCH_INTERVAL)));
        note(&mut log, "n3", PeerChange::Lost(Health::Dead, Path::Vxlan));
        assert_eq!(log.changes.len(), 1, "the one before is logged");
    }
}
