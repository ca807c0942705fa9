//! Decides when to print a connection while following the flow log, where it appears in several consecutive reports.

use std::collections::HashMap;

use tartan_api::explain::Verdict;

use crate::entry::ANSWER_TIMEOUT_MS;
use crate::{Flow, Sighting};

/// A connection that ended this long ago is known to all its nodes, and the next query may no longer return it.
const SETTLE_TIME_MS: u64 = 2000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    /// Seen once, and not printed yet. By the next poll, the other node has seen it too, and a short connection has ended.
    Seen,
    PrintedOpen,
    PrintedEnded,
}

/// How far each connection has been printed, and the time of the last report that contained it.
#[derive(Debug, Default)]
pub struct Printed(HashMap<Sighting, (Progress, u64)>);

impl Printed {
    /// Records a connection from the first report. If `is_wanted` is false, it is printed only when its state changes.
    pub fn add_earlier(&mut self, flow: &Flow<'_>, is_wanted: bool, now_ms: u64) {
        self.set(flow, if is_wanted { Progress::Seen } else { progress_of(flow) }, now_ms);
    }

    /// Returns true if a connection must be printed now.
    pub fn is_due(&mut self, flow: &Flow<'_>, now_ms: u64) -> bool {
        let known = flow.sightings.iter().filter_map(|sighting| self.0.get(sighting));
        let before = known
            .map(|(progress, _)| *progress)
            .max()
            // The connection was printed as denied, and has continued since.
            .filter(|progress| {
                !(*progress == Progress::PrintedEnded && flow.was_interrupted && flow.end.is_none())
            })
            .or(flow
                .end
                .is_some_and(|end| end.saturating_add(SETTLE_TIME_MS) < now_ms)
                .then_some(Progress::Seen));
        let awaits_outcome = flow.decision.verdict == Verdict::Allow
            && (flow.outcome, flow.end) == (None, None)
            && flow.start.is_some_and(|start| now_ms < start.saturating_add(ANSWER_TIMEOUT_MS));
        let reached = if awaits_outcome { Progress::Seen } else { progress_of(flow) };
        let after = before.map_or(Progress::Seen, |before| before.max(reached));
        self.set(flow, after, now_ms);
        before.is_some_and(|before| after > before)
    }

    /// Forgets the connections that were last seen before `time_ms`.
    pub fn forget_before(&mut self, time_ms: u64) {
        self.0.retain(|_, (_, seen_ms)| *seen_ms >= time_ms);
    }

    fn set(&mut self, flow: &Flow<'_>, progress: Progress, now_ms: u64) {
        self.0.extend(flow.sightings.iter().map(|sighting| (sighting.clone(), (progress, now_ms))));
    }
}

fn progress_of(flow: &Flow<'_>) -> Progress {
    if flow.end.is_some() { Progress::PrintedEnded } else { Progress::PrintedOpen }
}
