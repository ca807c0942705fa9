//! Retries failed writes to the mesh database, and holds back the steps that depend on them.

use std::collections::VecDeque;
use std::time::Duration;

use tartan_gossip::Moment;
use tracing::warn;

use crate::cluster::gossip::backlog::Entry;
use crate::cluster::gossip::files::Files;
use crate::cluster::{ClusterEvent, EventSink};
use crate::reply::error_chain;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// An ongoing failure of disk writes. `S` is the type of the steps that are held back until it ends.
pub(super) struct Outage<S> {
    pub(super) error: String,
    /// True if the run directory has a copy of the unwritten records.
    pub(super) survives_restart: bool,
    pub(super) retry_at: Moment,
    pub(super) held: VecDeque<S>,
}

impl<S> Outage<S> {
    /// Writes entries to disk. If that fails, reports the error and returns a new outage.
    pub(super) fn try_save(
        entries: &[Entry],
        is_durable: bool,
        files: &Files,
        events: &EventSink,
        now: Moment,
    ) -> Option<Outage<S>> {
        let error = files.save(entries, is_durable).err()?;
        let error = format!("cannot write this node's mesh state: {}", error_chain(&error));
        warn!("{error}");
        events.put(ClusterEvent::Unavailable(error.clone()));
        Some(Outage {
            error,
            survives_restart: files.defer(&[], false),
            retry_at: now + RETRY_INTERVAL,
            held: VecDeque::new(),
        })
    }

    /// Buffers entries for the next write attempt.
    pub(super) fn defer(&mut self, entries: &[Entry], is_durable: bool, files: &Files) {
        self.survives_restart = files.defer(entries, is_durable);
    }

    /// Retries the buffered writes if a retry is due. Returns true if they succeeded, which ends the outage.
    pub(super) fn retry(&mut self, files: &Files, events: &EventSink, now: Moment) -> bool {
        if now < self.retry_at {
            return false;
        }
        self.retry_at = now + RETRY_INTERVAL;
        if files.save(&[], false).is_err() {
            self.defer(&[], false, files);
            return false;
        }
        events.put(ClusterEvent::Available);
        true
    }
}
