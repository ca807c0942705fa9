//! Stores, for each other node, the creation time of its newest pod whose stale conntrack entries have been deleted.
//!
//! A restarted agent uses these times to find the addresses that changed owner while it was down. Each node's times
//! come from that node's clock.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tartan_model::NodeId;
use tracing::warn;

/// Minimum time between two writes. An outdated file only makes the next agent repeat some work.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Watermarks {
    file: Option<PathBuf>,
    /// The creation time of each node's newest pod, in milliseconds since 1970.
    newest: BTreeMap<NodeId, u64>,
    is_saved: bool,
    next_save: Instant,
}

impl Watermarks {
    pub(super) fn new(file: Option<PathBuf>, now: Instant) -> Watermarks {
        Watermarks { file, newest: BTreeMap::new(), is_saved: false, next_save: now }
    }

    /// Returns the times that the previous agent saved, or `None` if none were saved since the host booted.
    pub(super) fn previous(&self) -> Option<BTreeMap<NodeId, u64>> {
        serde_json::from_slice(&fs::read(self.file.as_ref()?).ok()?).ok()
    }

    pub(super) fn advance(&mut self, node: NodeId, since_ms: u64) {
        let newest = self.newest.entry(node).or_default();
        self.is_saved &= since_ms <= *newest;
        *newest = since_ms.max(*newest);
    }

    /// Writes the file if it is outdated.
    pub(super) fn save(&mut self, exists: impl Fn(&NodeId) -> bool, now: Instant) {
        let Some(file) = self.file.as_ref().filter(|_| !self.is_saved && now >= self.next_save) else {
            return;
        };
        (self.is_saved, self.next_save) = (true, now + SAVE_INTERVAL);
        self.newest.retain(|node, _| exists(node));
        let text = serde_json::to_vec(&self.newest).map_err(Into::into);
        if let Err(error) = text.and_then(|text| tartan_files::replace(file, &text, 0o644)) {
            warn!("cannot write {}: {error}", file.display());
        }
    }
}
