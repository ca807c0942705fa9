//! Connections and descriptions for tests.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tartan_api::explain::Verdict;
use tartan_api::flows::{Decision, Description, FlowQuery, FlowReport, MAX_RECORDS, Party, PartyKind};
use tartan_dataplane::{ConnectionOrigin, TrackedConnection};

use crate::FlowStore;

pub(crate) const SECOND: u64 = 1_000_000;

/// Parses `key=value` pairs that are separated by spaces.
pub(crate) fn labels(text: &str) -> BTreeMap<String, String> {
    let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

/// Returns an answered TCP connection that lasts one second.
pub(crate) fn connection(client_port: u16, port: u16, start_us: u64) -> TrackedConnection {
    let ends = [SocketAddr::from(([10, 0, 1, 2], client_port)), SocketAddr::from(([10, 0, 2, 2], port))];
    TrackedConnection {
        id: start_us ^ u64::from(client_port) << 48,
        protocol: 6,
        original: ends,
        translated: ends,
        start_us: Some(start_us),
        end_us: Some(start_us + SECOND),
        is_answered: true,
        is_assured: true,
        origin: ConnectionOrigin::Application,
        allowed_in: None,
        bytes: Some([100, 200]),
    }
}

/// Describes an allowed connection from a pod on `n1` to a pod on `n2`.
pub(crate) fn description(client: &str, server: &str) -> Description {
    let pod = |name: &str, node: &str| Party {
        kind: PartyKind::Pod,
        namespace: Some("shop".into()),
        pod: Some(format!("{name}-1")),
        workload: None,
        node: Some(node.into()),
        labels: labels(&format!("app={name}")),
        ..Party::default()
    };
    let decision = Decision { verdict: Verdict::Allow, rule: None, matched: Vec::new(), is_explained: true };
    Description { parties: [pod(client, "n1"), pod(server, "n2")], since: [0; 2], decision, path: None }
}

pub(crate) fn denial(client: &str, server: &str) -> Description {
    let mut description = description(client, server);
    description.decision.verdict = Verdict::Deny;
    description
}

pub(crate) fn everything() -> FlowQuery {
    FlowQuery { limit: MAX_RECORDS, with_sums: true, ..FlowQuery::default() }
}

/// Returns the report of a node on which these connections have ended.
pub(crate) fn report(node: &str, connections: &[(TrackedConnection, Description)]) -> FlowReport {
    let mut store = FlowStore::new(node.into(), 0);
    for (connection, description) in connections {
        store.finish(*connection, |_| Some(description.clone()));
    }
    store.snapshot(everything(), Vec::new(), 1000 * SECOND).report()
}
