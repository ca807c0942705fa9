//! The tables of `tartan flows`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tartan_api::flows::ProxiedRequest;
use tartan_api::flows::{Outcome, Party, PartyKind};
use tartan_flows::rows::{DecisionRow, EdgeRow, EndRow, FlowRow, RowVerdict};
use tartan_flows::suggest::full_name;
use tartan_model::Names;

use super::{Layout, clean};
use crate::commands::flows::Breakage;
use crate::output::terminal::{Terminal, Tone};

/// Names and fixed widths of the columns of `--follow`. The widths are fixed because the rows are not known in advance.
const LINE: [(&str, usize); 9] = [
    ("START", 24),
    ("STATE", 6),
    ("SOURCE", 24),
    ("DESTINATION", 24),
    ("PORT", 9),
    ("VERDICT", 7),
    ("SENT", 8),
    ("RECEIVED", 8),
    ("POLICY", 0),
];

const FLOW_COLUMNS: [&str; 16] = [
    "START",
    "STATE",
    "SOURCE",
    "DESTINATION",
    "PORT",
    "VERDICT",
    "SENT",
    "RECEIVED",
    "POLICY",
    "SERVICE",
    "PATH",
    "FROM",
    "TO",
    "END",
    "OUTCOME",
    "STAGED",
];
const EDGE_COLUMNS: [&str; 13] = [
    "SOURCE",
    "DESTINATION",
    "PORT",
    "VERDICT",
    "CONNECTIONS",
    "SENT",
    "RECEIVED",
    "FIRST",
    "LAST",
    "POLICY",
    "REFUSED",
    "UNANSWERED",
    "STAGED",
];
/// Number of columns of the flow table and of the summary table in piped output, unless a flag enables the newer columns.
const STABLE_COLUMNS: [usize; 2] = [14, 10];
/// Minimum terminal width for showing the byte counts and the Service.
const WIDE_TERMINAL: usize = 120;
/// Total width of a terminal's columns other than the source and destination names.
const OTHER_COLUMNS_WIDTH: usize = 36;

/// Returns true if staged policies would deny traffic that is allowed now.
pub(crate) fn is_staged_denial(decision: &DecisionRow) -> bool {
    (decision.verdict, decision.staged_verdict) == (RowVerdict::Allowed, Some(RowVerdict::Denied))
}

/// Returns the table of connections. On a terminal, each working connection takes one line.
pub(crate) fn flows(rows: &[FlowRow], has_new_columns: bool, shows_names: bool) -> String {
    let Some(terminal) = Terminal::get() else {
        let count = if has_new_columns { FLOW_COLUMNS.len() } else { STABLE_COLUMNS[0] };
        return piped(&FLOW_COLUMNS, count, rows.iter().map(|row| flow_cells(row, shows_names)));
    };
    let name = |end: &EndRow| end.name.as_ref().map_or_else(|| name(end), ToString::to_string);
    let widest = |of: fn(&FlowRow) -> &EndRow| rows.iter().map(|row| name(of(row)).len()).max().unwrap_or(0);
    let names_width = widest(|row| &row.source) + widest(|row| &row.destination.end);
    let name = |end: &EndRow| match (&end.namespace, &end.workload) {
        (Some(namespace), Some(workload)) if names_width + OTHER_COLUMNS_WIDTH > terminal.width => {
            format!("{namespace}/{workload}")
        }
        _ => name(end),
    };
    let cells = |row: &FlowRow| {
        let failure = row.outcome.filter(|outcome| outcome.is_failure());
        vec![
            or_dash(row.start.clone()),
            name(&row.source),
            name(&row.destination.end),
            port(row.destination.end.port, &row.protocol),
            failure.map_or(row.decision.verdict.word(), outcome_word).into(),
            or_dash(row.bytes_sent.map(bytes)),
            or_dash(row.bytes_received.map(bytes)),
            or_dash(row.destination.service.clone()),
            with_requests(row.request.iter(), remark(&row.decision, None)),
        ]
    };
    let header =
        ["START", "SOURCE", "DESTINATION", "PORT", "RESULT", "SENT", "RECEIVED", "SERVICE", "REMARK"];
    on_terminal(&header, if terminal.width >= WIDE_TERMINAL { 8 } else { 5 }, rows.iter().map(cells))
}

/// Returns the summary table, which aggregates connections by source, destination, port and verdict.
pub(crate) fn edges(rows: &[EdgeRow], has_new_columns: bool, shows_names: bool) -> String {
    let Some(terminal) = Terminal::get() else {
        let count = if has_new_columns { EDGE_COLUMNS.len() } else { STABLE_COLUMNS[1] };
        let rows = if shows_names { rows.to_vec() } else { without_names(rows) };
        return piped(&EDGE_COLUMNS, count, rows.iter().map(edge_cells));
    };
    let cells = |row: &EdgeRow| {
        let mut cells = edge_cells(row);
        cells.truncate(5);
        let expired = row.destination.is_lookup_expired.then(|| "the DNS lookup had expired".to_owned());
        let egress = row.destination.egress_address.map(|address| format!("leaves as {address}"));
        let failed = (row.refused + row.unanswered).to_string();
        cells.extend([
            failed,
            bytes(row.bytes_sent),
            bytes(row.bytes_received),
            with_requests(
                row.destination.requests.iter(),
                remark(&row.decision, row.failure.as_ref().or(expired.as_ref()).or(egress.as_ref())),
            ),
        ]);
        cells
    };
    let header =
        ["SOURCE", "DESTINATION", "PORT", "VERDICT", "COUNT", "FAILED", "SENT", "RECEIVED", "REMARK"];
    on_terminal(&header, if terminal.width >= WIDE_TERMINAL { 8 } else { 6 }, rows.iter().map(cells))
}

/// Merges rows that differ only in the DNS name of an external server. Piped output has one row for all external servers per
/// client, port and verdict.
fn without_names(rows: &[EdgeRow]) -> Vec<EdgeRow> {
    let (mut joined, mut positions) = (Vec::<EdgeRow>::new(), BTreeMap::new());
    for row in rows {
        let Party { kind, namespace, pod, workload, node, labels, requests, .. } = row.destination.clone();
        let destination =
            Party { kind, namespace, pod, workload, node, labels, requests, ..Party::default() };
        let key = (&row.source, destination.clone(), &row.protocol, row.port, row.decision.verdict.word());
        let position = *positions.entry(key).or_insert(joined.len());
        let Some(all) = joined.get_mut(position) else {
            joined.push(EdgeRow { destination, ..row.clone() });
            continue;
        };
        all.connections += row.connections;
        all.bytes_sent += row.bytes_sent;
        all.bytes_received += row.bytes_received;
        all.refused += row.refused;
        all.unanswered += row.unanswered;
        all.first = all.first.clone().min(row.first.clone());
        if row.last > all.last {
            (all.last, all.decision) = (row.last.clone(), row.decision.clone());
        }
    }
    joined
}

/// Returns the observed traffic that a change would deny.
pub(crate) fn breakage(Breakage { rows, checked, .. }: &Breakage) -> String {
    if rows.is_empty() {
        return format!("no observed traffic would be denied ({checked} workload pairs and ports checked)\n");
    }
    let cells = |row: &EdgeRow| {
        let [source, destination] = [&row.source, &row.destination].map(full_name);
        let (port, count) = (port(row.port, &row.protocol), row.connections.to_string());
        vec![source, destination, port, count, row.last.clone(), rule(&row.decision, "no rule matches")]
    };
    let header = ["SOURCE", "DESTINATION", "PORT", "CONNECTIONS", "LAST", "DENIED BY"];
    let title = Tone::Bad.paint("observed traffic that would be denied:");
    format!("{title}\n{}", Layout { header: &header, ..Layout::default() }.render(rows.iter().map(cells)))
}

fn piped(header: &[&str], count: usize, rows: impl ExactSizeIterator<Item = Vec<String>>) -> String {
    if rows.len() == 0 {
        return "no connections\n".into();
    }
    let header = header.get(..count).unwrap_or(header);
    Layout { header, ..Layout::default() }.render(rows.map(|cells| cells.into_iter().take(count).collect()))
}

/// Renders a table for a terminal: the first `count` columns, and the `REMARK` cell below its row.
fn on_terminal(header: &[&str], count: usize, rows: impl ExactSizeIterator<Item = Vec<String>>) -> String {
    if rows.len() == 0 {
        return "no connections\n".into();
    }
    Layout { header, brief: header.get(..count).unwrap_or(header), notes: &["REMARK"] }.render(rows)
}

/// Explains traffic that does not work, or that staged policies would deny.
fn remark(decision: &DecisionRow, failure: Option<&String>) -> String {
    match failure {
        Some(failure) => failure.clone(),
        None if decision.verdict == RowVerdict::Denied => rule(decision, "no rule matches"),
        None if is_staged_denial(decision) => "staged policies would deny this".into(),
        None => String::new(),
    }
}

/// Puts the first few of a row's requests before its remark.
fn with_requests<'a>(requests: impl ExactSizeIterator<Item = &'a ProxiedRequest>, remark: String) -> String {
    match (requests.len(), remark.is_empty()) {
        (0, _) => remark,
        (_, true) => Names::first(3, requests).to_string(),
        (_, false) => format!("{}: {remark}", Names::first(3, requests)),
    }
}

fn flow_cells(row: &FlowRow, shows_names: bool) -> Vec<String> {
    let (source, destination) = (&row.source, &row.destination.end);
    let state = match (&row.request, &row.end) {
        (Some(_), _) => "asked",
        (None, Some(_)) => "closed",
        (None, None) => "open",
    };
    vec![
        or_dash(row.start.clone()),
        state.into(),
        name(source),
        destination
            .name
            .as_ref()
            .filter(|_| shows_names)
            .map_or_else(|| name(destination), ToString::to_string),
        port(destination.port, &row.protocol),
        row.decision.verdict.word().into(),
        or_dash(row.bytes_sent.map(bytes)),
        or_dash(row.bytes_received.map(bytes)),
        rule(&row.decision, "by default"),
        or_dash(row.destination.service.clone()),
        or_dash(row.path.map(|path| path.to_string())),
        address(source),
        address(destination),
        or_dash(row.end.clone()),
        row.outcome.map_or("-", outcome_word).into(),
        row.decision.staged_verdict.map_or("-", RowVerdict::word).into(),
    ]
}

fn edge_cells(row: &EdgeRow) -> Vec<String> {
    vec![
        full_name(&row.source),
        full_name(&row.destination),
        port(row.port, &row.protocol),
        row.decision.verdict.word().into(),
        row.connections.to_string(),
        bytes(row.bytes_sent),
        bytes(row.bytes_received),
        row.first.clone(),
        row.last.clone(),
        rule(&row.decision, "by default"),
        row.refused.to_string(),
        row.unanswered.to_string(),
        row.decision.staged_verdict.map_or("-", RowVerdict::word).into(),
    ]
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".into())
}

fn outcome_word(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Established => "established",
        Outcome::Refused => "refused",
        Outcome::Unanswered => "unanswered",
    }
}

/// Returns the first line of `--follow`.
pub(crate) fn flow_header() -> String {
    line(LINE.map(|(name, _)| name.to_owned()))
}

/// Returns a connection's line for `--follow`.
pub(crate) fn flow_line(row: &FlowRow) -> String {
    let mut cells = flow_cells(row, false);
    if let Some((cell, name)) =
        cells.get_mut(3).zip(row.destination.end.name.as_ref()).filter(|_| Terminal::get().is_some())
    {
        *cell = name.to_string();
    }
    if Terminal::get().is_some()
        && let Some((verdict, failure)) = cells.get_mut(5).zip(row.outcome.filter(|it| it.is_failure()))
    {
        *verdict = outcome_word(failure).into();
    }
    let text = line(cells);
    match &row.request {
        Some(request) => format!("{}  {}\n", text.trim_end(), clean(&request.to_string())),
        None => text,
    }
}

fn line(cells: impl IntoIterator<Item = String>) -> String {
    let padded: Vec<String> =
        cells.into_iter().zip(LINE).map(|(cell, (_, width))| format!("{:width$}", clean(&cell))).collect();
    padded.join("  ") + "\n"
}

fn name(end: &EndRow) -> String {
    match (&end.namespace, &end.pod, &end.node) {
        (Some(namespace), Some(pod), _) => format!("{namespace}/{pod}"),
        (_, _, Some(node)) if end.kind == PartyKind::Node => format!("node:{node}"),
        _ => end.address.to_string(),
    }
}

fn address(end: &EndRow) -> String {
    end.port.map_or_else(|| end.address.to_string(), |port| SocketAddr::new(end.address, port).to_string())
}

fn port(port: Option<u16>, protocol: &str) -> String {
    port.map_or_else(|| protocol.into(), |port| format!("{port}/{protocol}"))
}

/// Formats the deciding policy and its rule. `otherwise` is printed in place of the rule if no rule matched.
fn rule(decision: &DecisionRow, otherwise: &str) -> String {
    match (&decision.policy, decision.rule) {
        (Some(policy), Some(rule)) => format!("{policy}, rule {rule}"),
        (Some(policy), None) => format!("{policy}, {otherwise}"),
        (None, _) => "-".into(),
    }
}

/// Formats a number of bytes with decimal prefixes.
fn bytes(count: u64) -> String {
    let units = ["TB", "GB", "MB", "kB"].into_iter().zip([1e12, 1e9, 1e6, 1e3]);
    let mut scaled = units.map(|(unit, size)| (count as f64 / size, unit));
    scaled
        .find(|(value, _)| *value >= 1.0)
        .map_or_else(|| format!("{count}B"), |(value, unit)| format!("{value:.1}{unit}"))
}
