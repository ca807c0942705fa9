//! Tables of `tartan denied`: packets dropped by the per-pod guards, connections denied by policies, and denied HTTP requests.

use tartan_api::explain::RuleName;
use tartan_api::verb::{DeniedConnection, DeniedRequest, DeniedRow, End};
use tartan_objects::object::ObjectKind;

use super::{Layout, clean, some};
use crate::output::say;
use crate::output::terminal::Terminal;

const GUARDS: Layout<'_> =
    Layout { header: &["POD", "LINK", "REASON", "PACKETS", "BYTES"], brief: &[], notes: &[] };
const CONNECTIONS: Layout<'_> = Layout {
    header: &["FROM", "TO", "PORT", "DIRECTION", "POLICY", "PACKETS", "BYTES", "LAST"],
    brief: &["FROM", "TO", "PORT", "DIRECTION", "PACKETS", "LAST"],
    notes: &["POLICY"],
};
const REQUESTS: Layout<'_> = Layout {
    header: &["FROM", "TO", "PORT", "REQUEST", "BY", "COUNT", "LAST"],
    brief: &["FROM", "TO", "PORT", "COUNT", "LAST"],
    notes: &["REQUEST", "BY"],
};
const TABLES: [Layout<'_>; 3] = [GUARDS, CONNECTIONS, REQUESTS];

fn is_in(table: &Layout<'_>, row: &DeniedRow) -> bool {
    let own = match &row.connection {
        None => GUARDS,
        Some(DeniedConnection { request: None, .. }) => CONNECTIONS,
        Some(_) => REQUESTS,
    };
    own.header == table.header
}

/// Renders each of the three tables that has at least one row.
pub(crate) fn denied(rows: &[DeniedRow]) -> String {
    let table = |table: &Layout<'_>| {
        let mut rows = rows.iter().filter(|row| is_in(table, row)).map(cells).peekable();
        rows.peek().is_some().then(|| table.render(rows))
    };
    let tables: Vec<String> = TABLES.iter().filter_map(table).collect();
    if tables.is_empty() { "no denied packets\n".into() } else { tables.join("\n") }
}

/// State of the output of `tartan denied --follow`.
#[derive(Debug, Default)]
pub(crate) struct DeniedLines {
    /// Header of the most recently printed row.
    header: &'static [&'static str],
}

impl DeniedLines {
    /// Formats the next rows. A terminal gets tables. A pipe gets one line per row, and the header goes to standard error
    /// whenever the columns change.
    pub(crate) fn next(&mut self, rows: &[DeniedRow]) -> String {
        if Terminal::get().is_some() && !rows.is_empty() {
            return denied(rows);
        }
        let mut text = String::new();
        for row in rows {
            if let Some(table) = TABLES.iter().find(|table| is_in(table, row) && table.header != self.header)
            {
                self.header = table.header;
                say(format_args!("{}", table.header.join("  ")));
            }
            text += &format!("{}\n", clean(&cells(row).join("  ")));
        }
        text
    }
}

fn cells(row: &DeniedRow) -> Vec<String> {
    let counts = [row.packets.to_string(), row.bytes.to_string()];
    let Some(connection) = &row.connection else {
        let [packets, bytes] = counts;
        return vec![
            some(row.pod.as_ref()),
            some(row.link.as_ref()),
            reason_word(&row.reason).into(),
            packets,
            bytes,
        ];
    };
    let policy =
        || connection.policy.as_ref().map_or("no longer denied".into(), |it| name(it, connection.default));
    let mut cells = vec![end(&connection.from), end(&connection.to), port(connection)];
    if let Some(asked) = &connection.request {
        let DeniedRequest { method, path, host, account } = asked;
        let by = match account {
            Some(account) if row.reason == "certificate" => format!("certificate of {account}"),
            _ => policy(),
        };
        let [count, _] = counts;
        cells.extend([request(method, host, path), by, count]);
    } else {
        cells.extend([connection.direction.to_string(), policy()]);
        cells.extend(counts);
    }
    cells.push(connection.last.clone());
    cells
}

/// Formats an HTTP request as `METHOD host/path`. Returns `-` if the connection is not HTTP.
fn request(method: &str, host: &str, path: &str) -> String {
    if method.is_empty() { "-".into() } else { format!("{method} {host}{path}") }
}

/// Returns the display name of a denial reason. JSON and metrics keep the older names.
pub(super) fn reason_word(reason: &str) -> &str {
    match reason {
        "across" => "cross-network",
        "control" => "agent-port",
        "other" => "unknown-protocol",
        reason => reason,
    }
}

pub(super) fn end(end: &End) -> String {
    match (&end.pod, &end.node) {
        (Some(pod), _) => format!("{pod} ({})", end.address),
        (None, Some(node)) => format!("node {node} ({})", end.address),
        (None, None) => end.address.to_string(),
    }
}

fn port(connection: &DeniedConnection) -> String {
    let DeniedConnection { protocol, port, icmp_type, .. } = connection;
    match (port, icmp_type) {
        (Some(port), _) => format!("{protocol} {port}"),
        (None, Some(kind)) => format!("{protocol} type {kind}"),
        (None, None) => protocol.clone(),
    }
}

/// Formats a policy and its matching rule. If no rule matched and `default` is true, appends "by default".
pub(super) fn name(policy: &RuleName, default: bool) -> String {
    let namespace = policy.namespace.as_ref().map_or(String::new(), |namespace| format!("{namespace}/"));
    let which = match policy.index {
        Some(index) => format!(", rule {index}"),
        None if default => ", by default".into(),
        None => String::new(),
    };
    format!("{} {namespace}{}{which}", kind(policy), policy.name)
}

/// Returns the kind of a policy, with its API group if another group has a kind with the same name.
pub(super) fn kind(policy: &RuleName) -> String {
    let known = ObjectKind::of(policy.api_version.as_deref(), &policy.kind);
    known.map_or_else(|| policy.kind.clone(), |kind| kind.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn denied_requests_have_their_own_table() {
        let row = |reason: &str, request: Value| -> DeniedRow {
            let ends = [("jobs/batch", "10.7.0.2"), ("shop/web", "10.7.0.3")];
            let [from, to] = ends.map(|(pod, address)| json!({"pod": pod, "address": address}));
            let policy = json!({"kind": "NetworkPolicy", "apiVersion": "projectcalico.org/v3", "namespace": "shop",
                "name": "users", "index": null, "source": null});
            serde_json::from_value(json!({
                "pod": "jobs/batch", "link": null, "reason": reason, "packets": 7, "bytes": 0, "direction": "ingress",
                "from": from, "to": to, "protocol": "tcp", "port": 8443, "icmp_type": null, "policy": policy,
                "default": true, "first": "then", "last": "now", "request": request,
            }))
            .unwrap()
        };
        let asked = json!({"method": "POST", "path": "/users", "host": "shop", "account": "shop/frontend"});
        let connection = json!({"method": "", "path": "", "host": "", "account": null});
        let rows = [row("policy", asked.clone()), row("certificate", asked), row("policy", connection)];
        insta::assert_snapshot!(denied(&rows), @r#"
        FROM                    TO                    PORT       REQUEST           BY                                                       COUNT   LAST
        jobs/batch (10.7.0.2)   shop/web (10.7.0.3)   tcp 8443   POST shop/users   NetworkPolicy.projectcalico.org shop/users, by default   7       now
        jobs/batch (10.7.0.2)   shop/web (10.7.0.3)   tcp 8443   POST shop/users   certificate of shop/frontend                             7       now
        jobs/batch (10.7.0.2)   shop/web (10.7.0.3)   tcp 8443   -                 NetworkPolicy.projectcalico.org shop/users, by default   7       now
        "#);
        let asked = json!({"method": "GET", "path": "/\u{1b}[2J\n", "host": "shop", "account": null});
        let line = DeniedLines::default().next(&[row("policy", asked)]);
        assert!(line.contains("GET shop/ [2J ") && line.lines().count() == 1, "{line:?}");
    }
}
