//! Collects the node's conditions (problems and warnings). `status`, `/readyz` and the published health each show a
//! subset of them.

use tartan_api::verb::ConditionRow;
use tartan_decide::{Condition, World};
use tartan_model::{Code, CutTraffic, NodeId, Severity};

/// Maximum number of peers that are reported individually for one problem. Further peers are only counted.
pub(crate) const MAX_NAMED_PEERS: usize = 20;

/// One problem or warning of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) code: Code,
    pub(crate) severity: Severity,
    /// What is wrong, where, and what to do.
    pub(crate) message: String,
    /// The number of affected pods, nodes or objects.
    pub(crate) count: usize,
    /// The traffic that is known to be dropped.
    pub(crate) cuts: Option<CutTraffic>,
    /// True if the node enforces every object although it is not ready, so that `apply --wait` need not wait for it.
    pub(crate) is_applied: bool,
}

impl Report {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Report {
        Report {
            code,
            severity: code.severity(),
            message: message.into(),
            count: 1,
            cuts: None,
            is_applied: false,
        }
    }

    pub(crate) fn of(condition: &Condition) -> Report {
        Report::new(condition.code(), condition.to_string())
            .counting(condition.count())
            .at(condition.severity())
    }

    /// Overrides the code's usual severity.
    pub(crate) fn at(self, severity: Severity) -> Report {
        Report { severity, ..self }
    }

    /// Sets the count. [`Conditions`] ignores a report whose count is 0.
    pub(crate) fn counting(self, count: usize) -> Report {
        Report { count, ..self }
    }

    pub(crate) fn cutting(self, cuts: Option<CutTraffic>) -> Report {
        Report { cuts, ..self }
    }

    pub(crate) fn row(&self) -> ConditionRow {
        ConditionRow { code: self.code.to_string(), message: self.message.clone(), count: self.count as u64 }
    }
}

/// Collects the conditions that have at least a given severity.
pub(crate) struct Conditions {
    mildest: Severity,
    reports: Vec<Report>,
}

impl Conditions {
    pub(crate) fn new(mildest: Severity) -> Conditions {
        Conditions { mildest, reports: Vec::new() }
    }

    /// Returns false if conditions of this severity would be discarded.
    pub(crate) fn includes(&self, severity: Severity) -> bool {
        severity <= self.mildest
    }

    pub(crate) fn add(&mut self, code: Code, message: impl Into<String>) {
        self.push(Report::new(code, message));
    }

    pub(crate) fn add_each(&mut self, code: Code, messages: impl IntoIterator<Item = impl Into<String>>) {
        messages.into_iter().for_each(|message| self.add(code, message));
    }

    pub(crate) fn push(&mut self, report: Report) {
        if self.includes(report.severity) && report.count > 0 {
            self.reports.push(report);
        }
    }

    /// Adds a condition for each of the first [`MAX_NAMED_PEERS`] peers, prefixed with the peer's name, and one more
    /// that counts the remaining peers.
    pub(crate) fn add_peers(
        &mut self,
        world: &World,
        peers: &[NodeId],
        report: impl Fn(&NodeId) -> Option<Report>,
    ) {
        let mut severity = None;
        for (peer, report) in
            peers.iter().take(MAX_NAMED_PEERS).filter_map(|peer| Some((peer, report(peer)?)))
        {
            severity = Some(report.severity);
            self.push(Report {
                message: format!("peer {}: {}", world.peers.name_of(peer), report.message),
                ..report
            });
        }
        let more = peers.len().saturating_sub(MAX_NAMED_PEERS);
        let message = format!("and {more} more; list them: tartan peers");
        if let Some(severity) =
            severity.or_else(|| Some(peers.iter().skip(MAX_NAMED_PEERS).find_map(&report)?.severity))
        {
            self.push(Report::new(Code::MorePeers, message).counting(more).at(severity));
        }
    }

    /// Returns the conditions, worst first. Those of one severity keep the order in which they were added.
    pub(crate) fn into_sorted(mut self) -> Vec<Report> {
        self.reports.sort_by_key(|report| report.severity);
        self.reports
    }
}

impl Extend<Report> for Conditions {
    fn extend<T: IntoIterator<Item = Report>>(&mut self, reports: T) {
        reports.into_iter().for_each(|report| self.push(report));
    }
}
