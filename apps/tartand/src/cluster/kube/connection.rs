//! Collects failures of all watches and of the writer, and reports whether the API server can be used.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tracing::{info, warn};

use crate::cluster::{ClusterEvent, EventSink};

/// Reports events to the agent, and keeps the current failures.
pub(super) struct Connection {
    events: EventSink,
    /// The current error of each failing watch, and of the writer, by name.
    failures: Mutex<BTreeMap<&'static str, String>>,
    /// True once the agent has stopped receiving events.
    is_over: AtomicBool,
}

impl Connection {
    pub(super) fn new(events: EventSink) -> Connection {
        Connection { events, failures: Mutex::default(), is_over: AtomicBool::new(false) }
    }

    pub(super) fn report(&self, event: ClusterEvent) {
        if !self.events.put(event) {
            self.is_over.store(true, Ordering::Relaxed);
        }
    }

    /// Returns true if the agent still receives events.
    pub(super) fn is_open(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }

    /// Sets or clears the failure of a watch or the writer, and reports the change.
    pub(super) fn set_failure(&self, part: &'static str, failure: Option<String>) {
        let mut failures = self.failures.lock();
        let before = match &failure {
            Some(why) => failures.insert(part, why.clone()),
            None => failures.remove(part),
        };
        if before == failure {
            return;
        }
        match &failure {
            Some(why) => warn!("{part}: {why}"),
            None => info!("{part}: the Kubernetes API has recovered"),
        }
        self.report_state(&failures);
    }

    /// Reports the current state: available if no watch or write is failing, and otherwise unavailable.
    pub(super) fn confirm(&self) {
        self.report_state(&self.failures.lock());
    }

    fn report_state(&self, failures: &BTreeMap<&'static str, String>) {
        self.report(match failures.values().next() {
            Some(why) => ClusterEvent::Unavailable(why.clone()),
            None => ClusterEvent::Available,
        });
    }
}
