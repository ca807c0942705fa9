//! Tables for policy analysis: the effect of a change on connections, lint findings, and the results of policy tests.

use std::collections::BTreeMap;

use tartan_api::explain::Verdict;
use tartan_api::verb::{EndingConnection, LintRow, PartyGroup, Plan, VerdictChange};
use tartan_model::Names;

use super::denied::{end, name};
use super::{Rows, lines};
use crate::commands::policy::Difference;

/// Number of a group's names that a table shows. JSON output has up to 20.
const SHOWN: usize = 4;
/// The range of all ports.
const ALL: &str = "1-65535";

/// Port ranges, by protocol name.
type ByProtocol<'a> = BTreeMap<&'a str, &'a [String]>;

/// Describes the connections that a planned change affects. Returns an empty string if it affects none.
pub(super) fn connections(plan: &Plan) -> String {
    let mut text = String::new();
    for (verdicts_are, title) in [
        ([Verdict::Allow, Verdict::Deny], "connections that would be denied"),
        ([Verdict::Deny, Verdict::Allow], "connections that would be allowed"),
        ([Verdict::Allow, Verdict::Allow], "connections whose allowed HTTP requests would change"),
    ] {
        let is_in = |change: &&VerdictChange| [change.before, change.after] == verdicts_are;
        let changes: Vec<&VerdictChange> = plan.verdicts.iter().filter(is_in).collect();
        if !changes.is_empty() {
            text += &format!("\n{title}:\n{}", verdicts(&changes));
        }
    }
    if !plan.connections.is_empty() {
        text += &format!(
            "\nestablished connections of this node that would be cut:\n{}",
            ending(&plan.connections)
        );
    }
    if plan.left_out > 0 {
        text += &format!("\n{} more groups of pods and addresses were not compared\n", plan.left_out);
    }
    for what in &plan.not_compared {
        text += &format!("\nnot compared: {}\n", super::clean(what));
    }
    text
}

/// Summarizes the changed verdicts in one line, without a trailing newline.
pub(crate) fn changed_verdicts(plan: &Plan) -> String {
    let denied = plan.verdicts.iter().filter(|change| change.after == Verdict::Deny).count();
    format!(
        "of all possible connections, {denied} kinds change to deny and {} to allow",
        plan.verdicts.len() - denied
    )
}

/// Renders the changed verdicts. Changes that differ only in protocol share a row. The `REQUESTS` column appears only if a
/// change affects specific HTTP requests.
fn verdicts(changes: &[&VerdictChange]) -> String {
    let mut rows: Vec<(Vec<String>, ByProtocol<'_>)> = Vec::new();
    let are_about_requests = changes.iter().any(|change| requests(change).is_some());
    for change in changes {
        let rule = match (&change.rule, change.after) {
            (Some(rule), _) => name(rule, true),
            (None, Verdict::Allow) => "no policy denies it".into(),
            (None, Verdict::Deny) if change.to.names.iter().any(|name| name.starts_with("service:")) => {
                "the Service has no endpoint for this client".into()
            }
            (None, Verdict::Deny) => "other machines reach only published ports".into(),
        };
        let source_port =
            change.source_port.map_or(String::new(), |port| format!(" (source ports such as {port})"));
        let mut ends = vec![group(&change.from) + &source_port, group(&change.to), rule];
        ends.extend(are_about_requests.then(|| requests(change).unwrap_or_else(|| "all".into())));
        let ports = (change.protocol.as_str(), change.ports.as_slice());
        match rows.iter_mut().find(|(known, all)| *known == ends && !all.contains_key(ports.0)) {
            Some((_, all)) => all.extend([ports]),
            None => rows.push((ends, BTreeMap::from([ports]))),
        }
    }
    let row = |(mut cells, by_protocol): (Vec<String>, ByProtocol<'_>)| {
        cells.insert(2, ports(&by_protocol));
        cells
    };
    let header = ["FROM", "TO", "PORTS", "BY", "REQUESTS"];
    let (header, _) = header.split_at(if are_about_requests { 5 } else { 4 });
    lines(header, rows.into_iter().map(row))
}

/// Returns the HTTP requests that a change affects, or `None` if it affects whole connections.
fn requests(change: &VerdictChange) -> Option<String> {
    let list = |calls: &[String]| if calls.is_empty() { "all".into() } else { calls.join(", ") };
    let [before, after] = [&change.calls_before, &change.calls_after];
    match (change.before, change.after) {
        _ if before.is_empty() && after.is_empty() => None,
        (Verdict::Allow, Verdict::Allow) => Some(format!("{} instead of {}", list(after), list(before))),
        (Verdict::Allow, Verdict::Deny) => Some(list(before)),
        (Verdict::Deny, _) => Some(list(after)),
    }
}

/// Formats the ports of several protocols: `tcp 80,443; udp 53`.
pub(crate) fn ports(by_protocol: &ByProtocol<'_>) -> String {
    let is_whole = |protocol: &&str| by_protocol.get(*protocol).is_some_and(|ports| *ports == [ALL]);
    if ["tcp", "udp", "sctp"].iter().all(is_whole) {
        return "all".into();
    }
    let of_protocol = |(protocol, ports): (&&str, &&[String])| match *ports {
        [] => (*protocol).to_owned(),
        [all] if all == ALL => format!("{protocol} all"),
        some => format!("{protocol} {}", some.join(",")),
    };
    by_protocol.iter().map(of_protocol).collect::<Vec<_>>().join("; ")
}

/// Formats the first names of a group, and the number of remaining members.
pub(crate) fn group(group: &PartyGroup) -> String {
    Names::first(SHOWN, group.names.iter()).among(group.count).to_string()
}

/// Renders the established connections that a change would cut.
pub(crate) fn ending(connections: &[EndingConnection]) -> String {
    if connections.is_empty() {
        return "no connection would be cut\n".into();
    }
    let row = |it: &EndingConnection| {
        let port = it.port.map_or(String::new(), |port| format!(" {port}"));
        let client = it.client_port.map_or(String::new(), |port| format!(" port {port}"));
        vec![
            end(&it.from) + &client,
            end(&it.to),
            format!("{}{port}", it.protocol),
            it.direction.to_string(),
            it.rule.as_ref().map_or_else(|| "-".into(), |rule| name(rule, true)),
        ]
    };
    lines(&["FROM", "TO", "PORT", "DIRECTION", "BY"], connections.iter().map(row))
}

impl Rows for LintRow {
    const HEADER: &[&str] = &["POLICY", "CODE", "MESSAGE", "WRITTEN"];
    const NOTES: &[&str] = &["MESSAGE"];
    const PLURAL: &str = "findings";
    fn cells(&self) -> Vec<String> {
        let written = self.rule.source.as_ref().map(|place| format!("{}:{}", place.file, place.line));
        vec![
            name(&self.rule, false),
            self.code.clone(),
            self.message.clone(),
            written.unwrap_or_else(|| "-".into()),
        ]
    }
}

impl Rows for Difference {
    const HEADER: &[&str] = &["FROM", "TO", "PROTOCOL", "EXPECTED", "FOUND", "BY", "WRITTEN"];
    const PLURAL: &str = "differences";
    fn cells(&self) -> Vec<String> {
        let request = self.http.as_ref().map_or(String::new(), |http| format!(" {http}"));
        vec![
            self.from.clone(),
            self.to.clone(),
            format!("{}{request}", self.protocol),
            self.expected.to_string(),
            self.found.to_string(),
            self.rule.as_ref().map_or_else(|| "-".into(), |rule| name(rule, true)),
            self.place.clone(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocols_between_the_same_endpoints_share_a_row() {
        let (all, web) = ([ALL.to_owned()], ["80".to_owned(), "8000-8080".to_owned()]);
        let shown = |tcp: &[String]| {
            let mut rows = ByProtocol::from([("udp", all.as_slice()), ("sctp", all.as_slice())]);
            rows.insert("tcp", tcp);
            rows.insert("icmp", &[]);
            ports(&rows)
        };
        assert_eq!(shown(&all), "all");
        assert_eq!(shown(&web), "icmp; sctp all; tcp 80,8000-8080; udp all");
    }

    #[test]
    fn requests_column_appears_only_if_requests_change() {
        let group = |name: &str| PartyGroup { names: vec![name.into()], count: 1, namespace: None };
        let change = |before, after, calls: [&[&str]; 2]| {
            let [calls_before, calls_after] =
                calls.map(|calls| calls.iter().map(|call| (*call).to_owned()).collect());
            let (from, to, ports) = (group("shop/web"), group("shop/db"), vec!["80".to_owned()]);
            let protocol = "tcp".to_owned();
            VerdictChange {
                from,
                to,
                protocol,
                ports,
                before,
                after,
                calls_before,
                calls_after,
                rule: None,
                source_port: None,
            }
        };
        let shown = |verdicts| connections(&Plan { verdicts, ..Plan::default() });
        let whole = change(Verdict::Allow, Verdict::Deny, [&[], &[]]);
        assert!(!shown(vec![whole]).contains("REQUESTS"));
        let text = shown(vec![
            change(Verdict::Deny, Verdict::Allow, [&[], &["GET /a"]]),
            change(Verdict::Allow, Verdict::Allow, [&["GET /a"], &["GET /a", "POST /a"]]),
        ]);
        let rows: Vec<&str> = text.lines().filter(|line| line.starts_with("shop/web")).collect();
        assert!(rows[0].ends_with("   GET /a"), "{text}");
        assert!(rows[1].ends_with("   GET /a, POST /a instead of GET /a"), "{text}");
    }

    #[test]
    fn a_large_group_shows_only_its_first_names() {
        let names: Vec<String> = (1..=20).map(|number| format!("web-{number}")).collect();
        let text = group(&PartyGroup { names, count: 50, namespace: None });
        assert_eq!(text, "web-1, web-2, web-3, web-4 and 46 more");
    }
}
