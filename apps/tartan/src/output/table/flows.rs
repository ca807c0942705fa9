//! The tables of `tartan flows`.

use std::net::SocketAddr;

use tartan_api::flows::PartyKind;
use tartan_flows::suggest::full_name;

use super::{Rows, clean};
use crate::commands::flows::{DecisionRow, EdgeRow, EndRow, FlowRow};

/// The columns of `--follow`, which cannot know the widths in advance.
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

impl Rows for FlowRow {
    const HEADER: &[&str] = &[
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
    ];
    const BRIEF: &[&str] = &[
        "START",
        "SOURCE",
        "DESTINATION",
        "PORT",
        "VERDICT",
        "POLICY",
        "SENT",
        "RECEIVED",
        "STATE",
        "SERVICE",
    ];
    const PLURAL: &str = "connections";
    fn cells(&self) -> Vec<String> {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
        let (source, destination) = (&self.source, &self.destination.end);
        vec![
            or_dash(self.start.clone()),
            if self.end.is_some() { "closed" } else { "open" }.into(),
            name(source),
            name(destination),
            port(destination.port, &self.protocol),
            self.decision.verdict.into(),
            or_dash(self.bytes_sent.map(bytes)),
            or_dash(self.bytes_received.map(bytes)),
            policy(&self.decision),
            or_dash(self.destination.service.clone()),
            or_dash(self.path.map(|path| path.to_string())),
            address(source),
            address(destination),
            or_dash(self.end.clone()),
        ]
    }
}

impl Rows for EdgeRow {
    const HEADER: &[&str] = &[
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
    ];
    const BRIEF: &[&str] =
        &["SOURCE", "DESTINATION", "PORT", "VERDICT", "CONNECTIONS", "SENT", "RECEIVED", "POLICY"];
    const PLURAL: &str = "connections";
    fn cells(&self) -> Vec<String> {
        vec![
            full_name(&self.source),
            full_name(&self.destination),
            port(self.port, &self.protocol),
            self.decision.verdict.into(),
            self.connections.to_string(),
            bytes(self.bytes_sent),
            bytes(self.bytes_received),
            self.first.clone(),
            self.last.clone(),
            policy(&self.decision),
        ]
    }
}

/// Returns the first line of `--follow`.
pub(crate) fn flow_header() -> String {
    line(LINE.map(|(name, _)| name.to_owned()))
}

/// Returns a connection's line for `--follow`.
pub(crate) fn flow_line(row: &FlowRow) -> String {
    line(row.cells())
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

fn policy(decision: &DecisionRow) -> String {
    match (&decision.policy, decision.rule) {
        (Some(policy), Some(rule)) => format!("{policy}, rule {rule}"),
        (Some(policy), None) => format!("{policy}, by default"),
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
