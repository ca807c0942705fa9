//! Logs BGP sessions that go down and come back up. An isolated node loses thousands of sessions, so those with the same reason
//! share one log line.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::time::Duration;

use tartan_bgp::SessionChange;
use tartan_model::Names;
use tracing::{debug, info};

/// How long further changes are collected after a batch was logged.
const BATCH_INTERVAL: Duration = Duration::from_secs(5);

/// Session changes that have not been logged yet. The first one is logged immediately. Times count from the start of the
/// speaker.
#[derive(Debug, Default)]
pub(crate) struct SessionLog {
    /// Peers whose session has ended, and is not established again yet.
    lost: BTreeSet<IpAddr>,
    /// The pending change of each peer: the reason why its session ended, or `None` if it is established again.
    changes: BTreeMap<IpAddr, Option<String>>,
    next: Duration,
}

impl SessionLog {
    /// Returns the time at which to call [`SessionLog::poll`], or `None` if no change is pending.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        (!self.changes.is_empty()).then_some(self.next)
    }

    /// Logs the pending changes if they are due.
    pub(crate) fn poll(&mut self, now: Duration) {
        if self.deadline().is_some_and(|at| at <= now) {
            self.write(now);
        }
    }

    /// Records a session change. A peer's first session is logged only at debug level, because a large cluster has too many.
    pub(crate) fn note(&mut self, SessionChange { peer, end }: SessionChange, now: Duration) {
        let is_first = end.is_none() && !self.lost.remove(&peer);
        if is_first {
            debug!("BGP peer {peer}: the session is established");
            return;
        }
        if end.is_some() {
            self.lost.insert(peer);
        }
        // Flush first if the peer already has a pending change, so that all its changes are logged in order.
        if self.changes.contains_key(&peer) {
            self.write(now);
        }
        self.changes.insert(peer, end);
    }

    /// Logs all pending changes now.
    pub(crate) fn write(&mut self, now: Duration) {
        self.next = now + BATCH_INTERVAL;
        for line in self.take_lines() {
            info!("{line}");
        }
    }

    fn take_lines(&mut self) -> Vec<String> {
        let mut peers: BTreeMap<Option<String>, Vec<IpAddr>> = BTreeMap::new();
        for (peer, end) in mem::take(&mut self.changes) {
            peers.entry(end).or_default().push(peer);
        }
        let line = |(end, peers): (Option<String>, Vec<IpAddr>)| {
            let who = if peers.len() == 1 { "BGP peer" } else { "BGP peers" };
            let peers = Names::of(peers);
            match end {
                Some(reason) => format!("{who} {peers}: the session has ended: {reason}"),
                None => format!("{who} {peers}: the session is established again"),
            }
        };
        peers.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(last: u8, end: Option<&str>) -> SessionChange {
        SessionChange { peer: IpAddr::from([192, 0, 2, last]), end: end.map(Into::into) }
    }

    #[test]
    fn many_sessions_that_end_for_one_reason_are_one_line() {
        let mut log = SessionLog::default();
        let start = Duration::from_secs(1);
        log.note(change(1, None), start);
        assert_eq!(log.deadline(), None, "a peer's first session is not logged");
        (1..=7).for_each(|last| log.note(change(last, Some("no answer")), start));
        let many = "BGP peers 192.0.2.1, 192.0.2.2, 192.0.2.3, 192.0.2.4, 192.0.2.5 and 2 more: \
                    the session has ended: no answer";
        assert_eq!(log.take_lines(), [many]);
        log.note(change(2, None), start);
        assert_eq!(log.take_lines(), ["BGP peer 192.0.2.2: the session is established again"]);
    }

    #[test]
    fn changes_are_gathered_after_the_first() {
        let mut log = SessionLog::default();
        let start = Duration::from_secs(1);
        log.note(change(1, Some("no answer")), start);
        log.poll(start);
        assert_eq!(log.deadline(), None);
        log.note(change(2, Some("no answer")), start);
        log.poll(start);
        assert_eq!(log.deadline(), Some(start + BATCH_INTERVAL));
        log.note(change(2, None), start);
        assert_eq!(log.changes.len(), 1, "the end is logged");
    }
}
