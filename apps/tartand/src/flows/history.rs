//! The file in which the flow log's sums survive a restart of the agent.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use tartan_api::flows::{Coverage, FlowReport};

const FORMAT: u32 = 1;
/// Maximum size of the file. Full sums with ordinary labels need about half of it.
const MAX_SIZE: usize = 16 << 20;
/// The file is rewritten this often if only the totals have changed.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Serialize, Deserialize)]
struct Saved<Report> {
    format: u32,
    report: Report,
}

/// Reads the saved sums. Returns `None` if there is no file.
pub(super) fn load(path: &Path) -> Result<Option<FlowReport>> {
    let mut text = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_SIZE as u64).read_to_end(&mut text)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let Saved { format, report } = serde_json::from_slice(&text)?;
    ensure!(format == FORMAT, "it has the format {format} of a later release");
    Ok(Some(report))
}

/// Writes the file, but not more often than necessary.
#[derive(Debug, Default)]
pub(super) struct HistoryWriter {
    /// The time of the last write, and the numbers of its sums and parties.
    written: Option<(Instant, [usize; 2])>,
    /// True once the agent has written the file for the last time.
    is_closed: bool,
}

impl HistoryWriter {
    /// Writes a report of the whole period if it has new sums, if the file is old, or if the agent is stopping.
    pub(super) fn save(
        &mut self,
        path: &Path,
        report: &FlowReport,
        is_last: bool,
        now: Instant,
    ) -> Result<()> {
        let size = [report.sums.len(), report.parties.len()];
        let is_current = |(time, old)| old == size && now.duration_since(time) < SAVE_INTERVAL;
        if self.is_closed || !is_last && self.written.is_some_and(is_current) {
            return Ok(());
        }
        self.is_closed = is_last;
        let write = |text: Vec<u8>| tartan_files::replace(path, &text, 0o600);
        write(encode(report, MAX_SIZE)?).with_context(|| format!("cannot write {}", path.display()))?;
        self.written = Some((now, size));
        Ok(())
    }
}

/// Drops unanswered and then the oldest sums until the rest fits.
fn encode(report: &FlowReport, max_size: usize) -> Result<Vec<u8>> {
    let mut text = serde_json::to_vec(&Saved { format: FORMAT, report })?;
    let mut count = report.sums.len();
    while text.len() > max_size && count > 0 {
        count /= 2;
        text = serde_json::to_vec(&Saved { format: FORMAT, report: newest(report, count) })?;
    }
    Ok(text)
}

/// Returns a report with only `count` sums, and with only their parties and decisions.
fn newest(report: &FlowReport, count: usize) -> FlowReport {
    let mut sums = report.sums.clone();
    sums.sort_by_key(|sum| std::cmp::Reverse((sum.is_answered, sum.totals.last)));
    let dropped = sums.split_off(count);
    let lost_until = dropped.iter().filter(|sum| sum.is_answered).map(|sum| sum.totals.last).max();
    let sums_since = report.coverage.sums_since.max(lost_until.unwrap_or(0));
    let mut kept =
        FlowReport { coverage: Coverage { sums_since, ..report.coverage.clone() }, ..FlowReport::default() };
    for mut sum in sums {
        let (parties, decision) =
            (sum.parties.map(|at| report.parties.get(at)), report.decisions.get(sum.decision));
        if let ([Some(client), Some(server)], Some(decision)) = (parties, decision) {
            (sum.parties, sum.decision) =
                ([kept.parties.len(), kept.parties.len() + 1], kept.decisions.len());
            kept.parties.extend([client.clone(), server.clone()]);
            kept.decisions.push(decision.clone());
            kept.sums.push(sum);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tartan_api::explain::Verdict;
    use tartan_api::flows::{Decision, Party};

    use super::*;

    #[test]
    fn a_report_that_is_too_large_keeps_its_newest_sums() {
        let sum = |last: u64| {
            let totals =
                json!({"connections": 1, "bytes_sent": 0, "bytes_received": 0, "first": 0, "last": last});
            let latest = json!({"protocol": 6, "client": "10.0.0.1", "server": format!("10.0.0.2:{last}")});
            let sum = json!({
                "parties": [0, 0], "decision": 0, "crossing": "local", "is_answered": true, "latest": latest,
                "addresses": [], "totals": totals,
            });
            serde_json::from_value(sum).unwrap()
        };
        let report = FlowReport {
            parties: vec![Party::default()],
            decisions: vec![Decision::unexplained(Verdict::Allow)],
            sums: (1..=1000).map(sum).collect(),
            ..FlowReport::default()
        };
        let text = encode(&report, 100_000).unwrap();
        let kept = serde_json::from_slice::<Saved<FlowReport>>(&text).unwrap().report;
        assert!(text.len() <= 100_000 && kept.sums[0].totals.last == 1000);
        assert_eq!(kept.coverage.sums_since, 1000 - kept.sums.len() as u64);
    }
}
