//! Aggregates collected flow records into sums, so that commands can combine them with the sums that nodes report.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::time::SystemTime;

use tartan_api::explain::{RuleName, Verdict};
use tartan_api::flows::{
    ConnectionKey, Coverage, Crossing, Decision, DirectedRule, FlowReport, Outcome, Party, PartyKind, Sum,
    Totals,
};
use tartan_model::ProtocolNumber;

use crate::requests;
use crate::rows::{DecisionRow, EndRow, FlowRow, RowVerdict};
use crate::sums::{MAX_ADDRESSES, added};

/// The ends, the decision, the protocol and port, and the flags of a [`Sum`].
type Key = ([usize; 2], usize, (u8, u16), Crossing, Option<Outcome>, [bool; 5]);

/// The sums of collected records.
#[derive(Debug)]
pub struct Collected {
    /// Records that ended before this time are ignored.
    since_ms: u64,
    /// Connections that started at or after this time are not counted, because the nodes' own sums include them.
    counted_since_ms: u64,
    /// The IDs of the connections that were written while they were open. Each is written again when it ends.
    open: HashSet<String>,
    /// The time of each node's latest record.
    nodes: BTreeMap<String, u64>,
    parties: BTreeMap<Party, usize>,
    decisions: BTreeMap<(bool, Option<DirectedRule>), usize>,
    sums: BTreeMap<Key, Sum>,
}

impl Collected {
    pub fn new(since_ms: u64, counted_since_ms: u64) -> Collected {
        let (open, nodes, parties, decisions, sums) = Default::default();
        Collected { since_ms, counted_since_ms, open, nodes, parties, decisions, sums }
    }

    /// Adds a record.
    ///
    /// # Errors
    /// Fails with the name of a field that is not valid.
    pub fn add(&mut self, row: &FlowRow) -> Result<(), &'static str> {
        let start = row.start.as_deref().map(|text| millis(text).ok_or("start")).transpose()?;
        let end = row.end.as_deref().map(|text| millis(text).ok_or("end")).transpose()?;
        let protocol: ProtocolNumber = row.protocol.parse().map_err(|_| "protocol")?;
        let is_repeated =
            if end.is_some() { self.open.remove(&row.id) } else { !self.open.insert(row.id.clone()) };
        let last = end.or(start).unwrap_or(self.since_ms);
        if end.is_some_and(|end| end < self.since_ms) {
            return Ok(());
        }
        let (client, server) = (&row.source, &row.destination.end);
        if let Some(node) = client.node.clone().filter(|_| client.kind == PartyKind::Pod) {
            let latest = self.nodes.entry(node).or_default();
            *latest = last.max(*latest);
        }
        // Records have no ICMP type, so an echo request is assumed.
        let echo = if server.address.is_ipv4() { 8 << 8 } else { 128 << 8 };
        let protocol = if protocol.0 == 1 && server.address.is_ipv6() { 58 } else { protocol.0 };
        let port = server.port.unwrap_or(if matches!(protocol, 1 | 58) { echo } else { 0 });
        let latest =
            ConnectionKey { protocol, client: client.address, server: SocketAddr::new(server.address, port) };
        let parties = [client, server].map(|end| index(&mut self.parties, party(end)));
        let is_denied = row.decision.verdict == RowVerdict::Denied;
        let decision = index(&mut self.decisions, (is_denied, rule(&row.decision)));
        let crosses = client.node.is_some() && server.node.is_some() && client.node != server.node;
        let crossing = if crosses { Crossing::Outgoing } else { Crossing::Local };
        // Records from earlier releases have no outcome. Their byte counts are unknown if the connection outlived an agent, and
        // it then counts as answered.
        let is_answered = row.outcome.map_or(row.bytes_received != Some(0), |it| !it.is_failure());
        let (is_translated, is_incidental) = (row.destination.service.is_some(), row.incidental);
        let flags =
            [is_answered, is_translated, is_incidental, client.address.is_ipv4(), row.request.is_some()];
        let sum = self
            .sums
            .entry((parties, decision, (protocol, port), crossing, row.outcome, flags))
            .or_insert(Sum {
                other_names: [].into(),
                requests: [].into(),
                frontends: [].into(),
                parties,
                decision,
                crossing,
                is_answered,
                latest,
                addresses: [].into(),
                totals: Totals::default(),
                outcome: row.outcome,
                last_start: 0,
                is_incidental,
                is_translated,
                cause: None,
            });
        requests::sample(&mut sum.requests, &row.request.iter().cloned().collect());
        let first = start.unwrap_or(last);
        let is_counted = first >= self.counted_since_ms;
        let bytes = |count: Option<u64>| count.filter(|_| !is_counted && end.is_some()).unwrap_or(0);
        let (bytes_sent, bytes_received) = (bytes(row.bytes_sent), bytes(row.bytes_received));
        let connections = u64::from(!is_counted && (!is_repeated || row.id.is_empty()));
        sum.latest = if last >= sum.totals.last { latest } else { sum.latest };
        sum.totals = added(sum.totals, Totals { connections, bytes_sent, bytes_received, first, last });
        sum.last_start = sum.last_start.max(first);
        if sum.addresses.len() < MAX_ADDRESSES {
            sum.addresses.extend(
                [client, server].iter().find(|end| end.kind != PartyKind::Pod).map(|end| end.address),
            );
        }
        Ok(())
    }

    /// Returns the sums as a report that belongs to no node. Its coverage starts at the oldest record, and it lists the nodes
    /// that have a record since `recent_ms`.
    pub fn report(self, recent_ms: u64) -> FlowReport {
        let sums: Vec<Sum> = self.sums.into_values().collect();
        let sums_since = sums.iter().map(|sum| sum.totals.first).min().unwrap_or(u64::MAX);
        let decision = |(is_denied, rule): (bool, Option<DirectedRule>)| Decision {
            verdict: if is_denied { Verdict::Deny } else { Verdict::Allow },
            matched: rule.iter().cloned().collect(),
            rule,
            is_explained: true,
        };
        FlowReport {
            coverage: Coverage { now: u64::MAX, sums_since, ..Coverage::default() },
            nodes: self
                .nodes
                .into_iter()
                .filter(|(_, last)| *last >= recent_ms)
                .map(|(node, _)| node)
                .collect(),
            parties: in_order(self.parties).collect(),
            decisions: in_order(self.decisions).map(decision).collect(),
            sums,
            ..FlowReport::default()
        }
    }
}

fn index<T: Ord>(table: &mut BTreeMap<T, usize>, value: T) -> usize {
    let next = table.len();
    *table.entry(value).or_insert(next)
}

fn in_order<T>(table: BTreeMap<T, usize>) -> impl Iterator<Item = T> {
    table.into_iter().map(|(value, index)| (index, value)).collect::<BTreeMap<_, _>>().into_values()
}

fn millis(time: &str) -> Option<u64> {
    let since_1970 = crate::parse_time(time)?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    since_1970.as_millis().try_into().ok()
}

fn party(end: &EndRow) -> Party {
    let EndRow { kind, namespace, workload, node, labels, .. } = end.clone();
    Party {
        kind,
        namespace,
        pod: None,
        workload,
        node: node.filter(|_| kind != PartyKind::Pod),
        labels,
        name: end.name.clone(),
        aliases: end.aliases.clone(),
        other_names: end.other_names.clone(),
        is_lookup_expired: end.is_lookup_expired,
        egress_address: end.egress_address,
        requests: [].into(),
        tunnel_ports: end.tunnel_ports.clone(),
    }
}

fn rule(decision: &DecisionRow) -> Option<DirectedRule> {
    let policy = decision.policy.as_deref()?;
    let (namespace, name) =
        policy.split_once('/').map_or((None, policy), |(namespace, name)| (Some(namespace), name));
    let rule = RuleName {
        kind: decision.policy_kind.clone()?,
        api_version: None,
        namespace: namespace.map(str::parse).transpose().ok()?,
        name: name.parse().ok()?,
        index: decision.rule,
        source: None,
    };
    Some(DirectedRule { direction: decision.direction?, rule })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{SECOND, connection, description, report};
    use crate::{merge_records, merge_sums};

    #[test]
    fn exported_records_give_the_edges_of_their_log() {
        let reports =
            [report("n1", &[1, 2].map(|n| (connection(40_000, 80, n * SECOND), description("job", "db"))))];
        let mut collected = Collected::new(0, u64::MAX);
        for flow in merge_records(&reports) {
            let ended = FlowRow::new(&flow, None, |address| address.to_string());
            for row in [FlowRow { end: None, ..ended.clone() }, ended] {
                collected.add(&serde_json::from_str(&serde_json::to_string(&row).unwrap()).unwrap()).unwrap();
            }
        }
        assert_eq!(merge_sums(&[collected.report(0)]), merge_sums(&reports));
    }
}
