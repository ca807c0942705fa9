//! Merges the nodes' denials and policy changes into the page's timeline.

use serde::Serialize;
use tartan_api::flows::{FlowQuery, FlowReport, PolicyChange};

const MAX_BARS: u64 = 60;

/// Times are in milliseconds since 1970.
#[derive(Debug, Serialize)]
pub(super) struct PageTimeline {
    start: u64,
    /// The duration of one bar.
    step: u64,
    /// The number of connections that were being denied during each step.
    bars: Vec<u64>,
    /// Denials before this time may be missing.
    complete_since: u64,
    changes: Vec<PolicyChange>,
    /// The nodes that have sent no timeline.
    missing: Vec<String>,
}

impl PageTimeline {
    pub(super) fn new(reports: &[FlowReport], query: &FlowQuery) -> Option<PageTimeline> {
        let timelines = || reports.iter().filter_map(|report| report.timeline.as_ref());
        let now = reports.iter().map(|report| report.coverage.now).max()?;
        // All nodes receive the same changes, so the longest memory is enough.
        let oldest =
            timelines().min_by_key(|it| it.changes.first().map_or(u64::MAX, |change| change.time))?;
        let times = timelines().map(|it| it.since).chain(oldest.changes.first().map(|change| change.time));
        let since = times.min()?.clamp(query.start(now), now);
        let step = (now - since).div_ceil(MAX_BARS * 1000).max(1) * 1000;
        // Aligned bars keep their heights while time passes.
        let start = since / step * step;
        let mut bars = Vec::new();
        for number in 0..=(now - start) / step {
            let begin = start + number * step;
            let denials = timelines().flat_map(|timeline| &timeline.denials);
            bars.push(
                denials
                    .filter(|([first, last], _)| *first < begin + step && *last >= begin)
                    .map(|(_, count)| count)
                    .sum(),
            );
        }
        let missing = reports.iter().filter(|it| it.timeline.is_none()).map(|it| it.node.clone()).collect();
        let complete_since = timelines().map(|timeline| timeline.since).max()?;
        Some(PageTimeline { start, step, bars, complete_since, changes: oldest.changes.clone(), missing })
    }
}

#[cfg(test)]
mod tests {
    use tartan_api::flows::{Coverage, Timeline};

    use super::*;

    #[test]
    fn denials_add_up_and_changes_count_once() {
        let change = |time| PolicyChange { time, ..PolicyChange::default() };
        let timelines = [
            Some(Timeline { since: 3000, denials: vec![([3000, 3000], 5)], changes: vec![change(4010)] }),
            Some(Timeline {
                since: 1000,
                denials: vec![([2000, 4000], 1)],
                changes: vec![change(1500), change(4000)],
            }),
            None,
        ];
        let coverage = Coverage { now: 5500, ..Coverage::default() };
        let reports = timelines.map(|timeline| FlowReport {
            timeline,
            coverage: coverage.clone(),
            ..FlowReport::default()
        });
        let merged = PageTimeline::new(&reports, &FlowQuery::default()).unwrap();
        assert_eq!(merged.bars, [0, 1, 6, 1, 0]);
        assert_eq!(merged.changes, [change(1500), change(4000)]);
        assert_eq!((merged.start, merged.complete_since, merged.missing.len()), (1000, 3000, 1));
    }
}
