//! `tartan flows --follow`: polls the nodes once a second, and prints new connections.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use tartan_api::flows::FlowQuery;
use tartan_flows::Printed;

use super::{ClusterLog, ServiceNames, StagedVerdicts, flow_rows, json_lines, millis};
use crate::client::fleet::Fleet;
use crate::output::table;
use crate::output::{Output, say, try_print, try_print_text};

const INTERVAL: Duration = Duration::from_secs(1);
/// Overlap between consecutive queries. It is needed because a connection's end time is only accurate to a second.
const OVERLAP: Duration = Duration::from_secs(3);
/// The longest period that is read again after a node did not answer.
const MAX_CATCH_UP: Duration = Duration::from_secs(120);
/// Minimum time between two warnings about lost events. Queries overlap by this time, so every loss is reported.
const LOSS_INTERVAL: Duration = OVERLAP;

pub(super) fn run(fleet: &Fleet, mut query: FlowQuery, is_staged_only: bool, output: Output) -> Result<()> {
    let (mut printed, mut services) = (Printed::default(), ServiceNames::default());
    let backlog = query.period_ms.map(Duration::from_millis);
    let started = Instant::now();
    query.period_ms = Some(millis(backlog.unwrap_or(OVERLAP)));
    let first = ClusterLog::read(fleet, &query)?;
    let mut notes = Notes::new(&first);
    first.flows().iter().for_each(|flow| printed.add_earlier(flow, backlog.is_some(), first.now_ms()));
    if output != Output::Json && !try_print_text(&table::flow_header())? {
        return Ok(());
    }
    // The start times of the last two queries that all nodes answered. Each query reaches back to the earlier time, because a
    // node that answers late also starts its period late.
    let mut complete = [started; 2];
    // The first round repeats the period, because a connection is printed only when it is seen for the second time.
    let mut extra = backlog.unwrap_or_default();
    loop {
        sleep(INTERVAL);
        let now = Instant::now();
        query.period_ms =
            Some(millis((now - complete[0]).min(MAX_CATCH_UP).saturating_add(OVERLAP.max(extra))));
        let log = match ClusterLog::read(fleet, &query) {
            Ok(log) => log,
            Err(error) => {
                notes.show(vec![format!("error: {error:#}")]);
                continue;
            }
        };
        notes.update(&log);
        let mut flows = log.flows();
        flows.retain(|flow| printed.is_due(flow, log.now_ms()));
        let staged = StagedVerdicts::new(&log, &[], &flows).map(|verdicts| verdicts.of_flows).unwrap_or_else(
            |error| {
                say(format_args!("warning: cannot evaluate the staged policies: {error:#}"));
                Vec::new()
            },
        );
        let mut rows = flow_rows(&log, &flows, &staged, &mut services);
        rows.retain(|row| !is_staged_only || table::is_staged_denial(&row.decision));
        let is_read = match output {
            Output::Json => try_print(&json_lines(&rows)?)?,
            Output::Table | Output::Wide | Output::Yaml => {
                try_print_text(&rows.iter().map(table::flow_line).collect::<String>())?
            }
        };
        if !is_read {
            return Ok(());
        }
        if log.require_all().is_ok() {
            if now - complete[1] > MAX_CATCH_UP {
                say(format_args!(
                    "warning: connections that ended while a node did not answer may be missing"
                ));
            }
            complete = [complete[1], now];
        }
        extra = Duration::ZERO;
        printed.forget_before(log.now_ms().saturating_sub(millis(MAX_CATCH_UP + 2 * OVERLAP)));
    }
}

/// Prints warnings and errors to standard error when they first appear.
struct Notes {
    shown: Vec<String>,
    /// The last time at which lost events were reported.
    lost_at: Instant,
}

impl Notes {
    fn new(log: &ClusterLog) -> Notes {
        let reach = log.reach();
        reach.print();
        Notes { shown: reach.problems(), lost_at: Instant::now() }
    }

    fn update(&mut self, log: &ClusterLog) {
        let reach = log.reach();
        self.show(reach.problems());
        if reach.lost_events > 0 && self.lost_at.elapsed() >= LOSS_INTERVAL {
            say(format_args!("warning: {} events were lost since {}", reach.lost_events, reach.since));
            self.lost_at = Instant::now();
        }
    }

    /// Prints the lines that were not shown last time. A line that differs only in its leading count is not printed again.
    fn show(&mut self, lines: Vec<String>) {
        let kind = |line: &str| {
            line.trim_start_matches("warning: ").trim_start_matches(|c: char| c.is_ascii_digit()).to_owned()
        };
        let new = lines.iter().filter(|line| !self.shown.iter().any(|shown| kind(shown) == kind(line)));
        new.for_each(|line| say(format_args!("{line}")));
        let has_error = |lines: &[String]| lines.iter().any(|line| line.starts_with("error: "));
        if has_error(&self.shown) && !has_error(&lines) {
            say(format_args!("note: all nodes answer again"));
        }
        self.shown = lines;
    }
}
