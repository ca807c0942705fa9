//! Prometheus counters by workload pair. They grow by the differences between successive sums of the flow log.

use std::collections::{BTreeMap, BTreeSet};

use tartan_api::explain::Verdict;
use tartan_api::flows::{Crossing, FlowReport, Party, PartyKind};
use tartan_flows::{Edge, merge_sums};
use tartan_model::DomainName;

use crate::monitor::Samples;

/// Maximum number of pairs. Further traffic is counted for the pair whose workloads are both [`OTHER`].
const MAX_PAIRS: usize = 500;
const OTHER: &str = "(other)";
/// A pair without traffic for this long is removed, to make room for others.
const MAX_IDLE_MS: u64 = 3_600_000;

const COUNTERS: [(&str, &str); 6] = [
    ("flow_connections", "Allowed connections between two workloads"),
    ("flow_failed_connections", "Allowed connections that were refused or not answered"),
    ("flow_denied_connections", "Connections that policies denied"),
    ("flow_staged_denied_connections", "Allowed connections that staged policies would deny"),
    ("flow_sent_bytes", "IP bytes from the clients"),
    ("flow_received_bytes", "IP bytes from the servers"),
];

/// The namespace and the workload of the client and of the server.
type Pair = [String; 4];
/// A pair, the server's DNS name, the protocol and port, and whether the connections were denied.
type EdgeKey = (Pair, Option<DomainName>, u8, u16, bool);
/// A value for each of [`COUNTERS`].
type Values = [u64; 6];

#[derive(Debug, Default)]
pub(super) struct Counters {
    /// The totals of each edge at the last update.
    previous: BTreeMap<EdgeKey, Values>,
    /// The counters of each pair, and the last time at which one of them grew.
    pairs: BTreeMap<Pair, (Values, u64)>,
}

/// Returns the edges that this node counts. A pod's allowed connections are counted on its own node.
pub(crate) fn own_edges(report: &FlowReport) -> Vec<Edge> {
    let is_of_remote_pod = |sum: &&tartan_api::flows::Sum| {
        let is_pod = |party: &Party| matches!(party.kind, PartyKind::Pod | PartyKind::UnknownPod);
        sum.crossing == Crossing::Incoming
            && report.parties.get(sum.parties[0]).is_some_and(is_pod)
            && report.decisions.get(sum.decision).is_some_and(|decision| decision.verdict == Verdict::Allow)
    };
    let sums = report.sums.iter().filter(|sum| !is_of_remote_pod(sum)).cloned().collect();
    let (parties, decisions) = (report.parties.clone(), report.decisions.clone());
    merge_sums([&FlowReport {
        sums,
        parties,
        decisions,
        coverage: report.coverage.clone(),
        ..FlowReport::default()
    }])
}

impl Counters {
    /// Ignores the traffic that a previous agent has counted.
    pub(super) fn start_from(&mut self, edges: &[Edge]) {
        self.previous = edges.iter().map(|edge| (key_of(edge), totals(edge))).collect();
    }

    /// `staged_denied` has the positions of the edges that staged policies would deny.
    pub(super) fn update(&mut self, edges: &[Edge], staged_denied: &BTreeSet<usize>, now_ms: u64) {
        self.pairs.retain(|_, (_, active_ms)| now_ms.saturating_sub(*active_ms) < MAX_IDLE_MS);
        for (position, edge) in edges.iter().enumerate() {
            let (key, mut growth) = (key_of(edge), totals(edge));
            let previous = self.previous.get(&key).copied().unwrap_or_default();
            growth
                .iter_mut()
                .zip(previous)
                .for_each(|(total, previous)| *total = total.saturating_sub(previous));
            growth[3] = if staged_denied.contains(&position) { growth[0] } else { 0 };
            if growth != Values::default() {
                let has_room = self.pairs.len() < MAX_PAIRS || self.pairs.contains_key(&key.0);
                let pair = if has_room { key.0 } else { ["", OTHER, "", OTHER].map(Into::into) };
                let (values, active_ms) = self.pairs.entry(pair).or_default();
                values.iter_mut().zip(growth).for_each(|(value, more)| *value = value.saturating_add(more));
                *active_ms = now_ms;
            }
        }
        self.start_from(edges);
    }

    pub(super) fn write(&self, out: &mut Samples) {
        for ([source_namespace, source, destination_namespace, destination], (values, _)) in &self.pairs {
            for ((name, help), value) in COUNTERS.into_iter().zip(values) {
                let labels: [(&str, &dyn std::fmt::Display); 4] = [
                    ("source_namespace", source_namespace),
                    ("source_workload", source),
                    ("destination_namespace", destination_namespace),
                    ("destination_workload", destination),
                ];
                out.counter(name, help, &labels, *value);
            }
        }
    }
}

fn totals(edge: &Edge) -> Values {
    let (totals, failed) = (edge.totals, edge.failures.refused + edge.failures.unanswered);
    match edge.verdict {
        Verdict::Deny => [0, 0, totals.connections, 0, 0, 0],
        Verdict::Allow => {
            let failed = if edge.expects_replies() { failed } else { 0 };
            [totals.connections, failed, 0, 0, totals.bytes_sent, totals.bytes_received]
        }
    }
}

fn key_of(edge: &Edge) -> EdgeKey {
    let names = |party: &Party| {
        let node = party.node.as_deref().unwrap_or_default();
        let workload = match party.kind {
            PartyKind::Pod => party.workload.clone().unwrap_or_default(),
            PartyKind::Node => format!("(node {node})"),
            PartyKind::UnknownPod => format!("(unknown pod {node})").replace(" )", ")"),
            PartyKind::Outside => "(outside)".into(),
        };
        (party.namespace.clone().unwrap_or_default(), workload)
    };
    let ((source_namespace, source), (namespace, destination)) =
        (names(&edge.source), names(&edge.destination));
    let pair = [source_namespace, source, namespace, destination];
    (
        pair,
        edge.destination.name.clone(),
        edge.latest.protocol,
        edge.latest.server.port(),
        edge.verdict == Verdict::Deny,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tartan_api::flows::Decision;

    use super::*;

    /// Returns the edges of this many clients, each with this many connections.
    fn edges(clients: usize, connections: u64) -> Vec<Edge> {
        let party =
            |number| Party { kind: PartyKind::Pod, workload: Some(format!("w{number}")), ..Party::default() };
        let sum = |client| {
            let totals = json!({"connections": connections, "bytes_sent": 0, "bytes_received": 0, "first": 1, "last": 1});
            let latest = json!({"protocol": 6, "client": "10.0.0.1", "server": "10.0.0.2:80"});
            let sum = json!({
                "parties": [client, 0], "decision": 0, "crossing": "local", "is_answered": true, "latest": latest,
                "addresses": [], "totals": totals,
            });
            serde_json::from_value(sum).unwrap()
        };
        own_edges(&FlowReport {
            parties: (0..clients).map(party).collect(),
            decisions: vec![Decision::unexplained(Verdict::Allow)],
            sums: (0..clients).map(sum).collect(),
            ..FlowReport::default()
        })
    }

    #[test]
    fn servers_with_different_names_add_up() {
        let named = |name: &str, connections| {
            let mut edge = edges(1, connections).remove(0);
            edge.destination =
                Party { kind: PartyKind::Outside, name: name.parse().ok(), ..Party::default() };
            edge
        };
        let (mut counters, all) = (Counters::default(), [named("a.test", 1000), named("b.test", 5)]);
        (0..3).for_each(|_| counters.update(&all, &BTreeSet::new(), 0));
        assert_eq!(Vec::from_iter(counters.pairs.values().map(|(values, _)| values[0])), [1005]);
    }

    #[test]
    fn pairs_are_bounded_and_no_connection_is_lost_or_counted_again() {
        let mut counters = Counters::default();
        counters.start_from(&edges(2000, 5));
        [7, 7, 8].into_iter().for_each(|count| counters.update(&edges(2000, count), &BTreeSet::new(), 0));
        assert_eq!(counters.pairs.len(), MAX_PAIRS + 1);
        assert_eq!(counters.pairs.values().map(|(values, _)| values[0]).sum::<u64>(), 2000 * 3);
        counters.update(&edges(2000, 8), &BTreeSet::new(), MAX_IDLE_MS);
        assert!(counters.pairs.is_empty());
    }
}
