//! Tracks the selected path to each peer, and when it last changed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use tartan_decide::query::least_preferred;
use tartan_decide::{Choice, Decision};
use tartan_model::{NodeId, Path};

/// For each peer: the selected path and underlay address, if any, and the time of their last change.
#[derive(Default)]
pub(super) struct PeerPaths(BTreeMap<NodeId, (Option<(Path, IpAddr)>, Instant)>);

impl PeerPaths {
    /// Records the path from a peer's desired state. Returns the previous and the new path if they differ.
    pub(super) fn note(&mut self, peer: &NodeId, decision: &Decision, now: Instant) -> Option<(Path, Path)> {
        let Some(Choice::Peer(choice)) = &decision.choice else {
            self.0.remove(peer);
            return None;
        };
        let path = least_preferred(&choice.routes).map(|it| (it.selected.path, it.selected.underlay.remote));
        let before = match self.0.get(peer) {
            Some((before, _)) if *before == path => return None,
            before => before.and_then(|(before, _)| *before),
        };
        self.0.insert(*peer, (path, now));
        let ((before, _), (now, _)) = before.zip(path)?;
        (before != now).then_some((before, now))
    }

    pub(super) fn since(&self, peer: &NodeId) -> Option<Instant> {
        self.0.get(peer).map(|(_, since)| *since)
    }

    pub(super) fn has(&self, peer: &NodeId) -> bool {
        self.0.get(peer).is_some_and(|(path, _)| path.is_some())
    }
}
