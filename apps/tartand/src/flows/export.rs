//! Appends connection records to a file that a log collector can follow.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use tartan_api::explain::Verdict;
use tartan_api::flows::{FlowQuery, FlowReport, MAX_RECORDS, PartyKind};
use tartan_flows::rows::FlowRow;
use tartan_flows::{Flow, Printed, merge_records};

/// The size at which the file is renamed to `FILE.1`.
const MAX_SIZE: u64 = 64 << 20;
/// The number of records in one write.
const BATCH: usize = 512;
/// Each query also covers this much of the previous one, because the end of a connection is known only to a second.
const OVERLAP_MS: u64 = 3000;
/// Conntrack keeps a closed connection this long.
const MAX_CATCH_UP_MS: u64 = 120_000;

pub(super) struct Export {
    pub(super) path: PathBuf,
    max_size: u64,
    printed: Printed,
    /// The times of the last two answers. A new connection is written when it is seen for the second time.
    read_at_ms: [u64; 2],
    /// The time of a previous agent's last write, until the first answer has arrived.
    resumes_at_ms: Option<u64>,
}

impl Export {
    /// Continues where a previous agent has stopped writing.
    pub(super) fn new(path: PathBuf) -> Export {
        let modified = fs::metadata(&path).and_then(|file| file.modified()).ok();
        let written = modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        let written_ms = u64::try_from(written.as_millis()).unwrap_or(0);
        let (read_at_ms, resumes_at_ms) = ([written_ms; 2], Some(written_ms));
        Export { path, max_size: MAX_SIZE, printed: Printed::default(), read_at_ms, resumes_at_ms }
    }

    pub(super) fn query(&self, now_ms: u64) -> FlowQuery {
        let period = now_ms.saturating_sub(self.read_at_ms[0]).min(MAX_CATCH_UP_MS) + OVERLAP_MS;
        FlowQuery { period_ms: Some(period), limit: MAX_RECORDS, ..FlowQuery::default() }
    }

    /// Writes the connections that are new or have ended. `staged` returns their staged verdicts.
    pub(super) fn write(
        &mut self,
        report: &FlowReport,
        staged: impl FnOnce(&[Flow<'_>]) -> Vec<Option<Verdict>>,
    ) -> io::Result<()> {
        let now_ms = report.coverage.now;
        let mut flows = merge_records([report]);
        if let Some(written_ms) = self.resumes_at_ms.take() {
            let is_written = |flow: &&Flow<'_>| flow.end.or(flow.start).is_none_or(|time| time < written_ms);
            flows.iter().filter(is_written).for_each(|flow| self.printed.add_earlier(flow, false, now_ms));
        }
        flows.retain(|flow| is_own(flow, &report.node) && self.printed.is_due(flow, now_ms));
        self.printed.forget_before(now_ms);
        self.read_at_ms = [self.read_at_ms[1], now_ms];
        let mut verdicts = if flows.is_empty() { Vec::new() } else { staged(&flows) }.into_iter();
        // Without records, this still shows whether the file can be opened.
        self.append(&[])?;
        for batch in flows.chunks(BATCH) {
            let mut lines = Vec::new();
            for flow in batch {
                let row = FlowRow::new(flow, verdicts.next().flatten(), |target| target.to_string());
                serde_json::to_writer(&mut lines, &row)?;
                lines.push(b'\n');
            }
            self.append(&lines)?;
        }
        Ok(())
    }

    /// Opens the file each time, so that another program may rotate or delete it.
    fn append(&self, lines: &[u8]) -> io::Result<()> {
        if fs::metadata(&self.path).is_ok_and(|file| file.len() + lines.len() as u64 > self.max_size) {
            let mut older = self.path.clone().into_os_string();
            older.push(".1");
            fs::rename(&self.path, older)?;
        }
        self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file =
            OpenOptions::new().read(true).append(true).create(true).mode(0o640).open(&self.path)?;
        // A full disk or a crash may have left half a line.
        let mut last = *b"\n";
        if file.seek(SeekFrom::End(-1)).is_ok() && file.read(&mut last).is_ok() && last != *b"\n" {
            file.write_all(b"\n")?;
        }
        file.write_all(lines)
    }
}

/// Returns false if the client's node writes the connection.
fn is_own(flow: &Flow<'_>, node: &str) -> bool {
    let client = flow.source.party;
    let is_remote_pod = client.kind == PartyKind::Pod && client.node.as_deref() != Some(node);
    !is_remote_pod || flow.decision.verdict == Verdict::Deny
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_rotated_and_a_partial_line_is_ended() {
        let directory = tempfile::tempdir().unwrap();
        let export = Export { max_size: 10, ..Export::new(directory.path().join("log/flows.json")) };
        for lines in ["one\n", "tw", "3\n", "four\n"] {
            export.append(lines.as_bytes()).unwrap();
        }
        let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
        assert_eq!([read("log/flows.json.1"), read("log/flows.json")], ["one\ntw\n3\n", "four\n"]);
    }
}
