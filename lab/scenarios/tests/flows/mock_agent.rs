//! A mock agent socket that serves a synthetic flow log. It simulates clusters that are too large for a lab, and names that no
//! real agent accepts.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use tartan_api::explain::{RuleName, Side, Verdict};
use tartan_api::flows::{
    ConnectionKey, Coverage, Crossing, Decision, DirectedRule, FlowReport, Outcome, Party, PartyKind, Record,
    Sum, Totals, Tuple,
};
use tartan_api::rpc::{Answer, Failure, FailureCode, Request};
use tempfile::TempDir;

const TEAMS: [&str; 50] = [
    "accounts",
    "ads",
    "alerts",
    "analytics",
    "archive",
    "audit",
    "auth",
    "backup",
    "billing",
    "booking",
    "cart",
    "catalog",
    "chat",
    "checkout",
    "ci",
    "compliance",
    "content",
    "customer-support",
    "data-warehouse",
    "delivery",
    "documents",
    "email",
    "events",
    "experiments",
    "fraud-detection",
    "gateway",
    "geo",
    "images",
    "inventory",
    "invoices",
    "logging",
    "loyalty",
    "ml-training",
    "monitoring",
    "notifications",
    "orders",
    "partners",
    "payments",
    "pricing",
    "profiles",
    "recommendations",
    "reports",
    "returns",
    "reviews",
    "search",
    "shipping",
    "storefront",
    "tax",
    "video",
    "warehouse",
];
/// The workloads of each namespace, with their ports.
const WORKLOADS: [(&str, u16); 10] = [
    ("api", 8080),
    ("backend", 9090),
    ("worker", 9100),
    ("scheduler", 9100),
    ("postgres", 5432),
    ("redis", 6379),
    ("queue", 5672),
    ("metrics-exporter", 9187),
    ("admin", 8443),
    ("object-storage-proxy", 9000),
];
/// The connections within each namespace, as indexes of the client and the server in [`WORKLOADS`].
const CALLS: [(usize, usize); 11] =
    [(0, 1), (0, 5), (8, 1), (1, 4), (1, 5), (1, 6), (3, 6), (2, 6), (2, 4), (7, 4), (2, 9)];

pub(crate) struct MockAgent {
    directory: TempDir,
    pub(crate) report: Arc<Mutex<FlowReport>>,
}

impl MockAgent {
    /// Starts a mock agent that answers flow log queries with `report`. Of a query's filters, it applies only the limit and the
    /// namespace.
    pub(crate) fn start(report: FlowReport) -> MockAgent {
        let agent =
            MockAgent { directory: tempfile::tempdir().unwrap(), report: Arc::new(Mutex::new(report)) };
        let (listener, report) = (UnixListener::bind(agent.socket()).unwrap(), agent.report.clone());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let line = BufReader::new(&stream).lines().next().unwrap().unwrap();
                let answer = match serde_json::from_str(&line).unwrap() {
                    Request::Flows(query) => {
                        let mut report = report.lock().unwrap().clone();
                        let is_in = |party: &usize| {
                            query.namespace.is_none() || report.parties[*party].namespace == query.namespace
                        };
                        report.records.retain(|record| record.parties.iter().any(is_in));
                        report.coverage.omitted = report.records.len().saturating_sub(query.limit) as u64;
                        report.records.truncate(query.limit);
                        Answer::Ok(serde_json::to_value(report).unwrap())
                    }
                    _ => Answer::Error(Failure {
                        code: FailureCode::Invalid,
                        message: "<b>not</b> supported".into(),
                    }),
                };
                stream.write_all((serde_json::to_string(&answer).unwrap() + "\n").as_bytes()).ok();
            }
        });
        agent
    }

    pub(crate) fn socket(&self) -> String {
        self.directory.path().join("agent.sock").display().to_string()
    }
}

/// Returns a report without connections.
#[expect(clippy::disallowed_methods, reason = "this is a timestamp, not a timeout")]
pub(crate) fn empty_report() -> FlowReport {
    let now = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap();
    let rule = RuleName {
        kind: "GlobalNetworkPolicy".into(),
        api_version: None,
        namespace: None,
        name: "default-deny".parse().unwrap(),
        index: None,
        source: None,
    };
    let denied = Decision {
        verdict: Verdict::Deny,
        rule: Some(DirectedRule { direction: Side::Ingress, rule }),
        matched: Vec::new(),
        is_explained: true,
    };
    let decisions = vec![
        Decision { verdict: Verdict::Allow, rule: None, matched: Vec::new(), is_explained: true },
        denied,
    ];
    FlowReport {
        node: "n1".into(),
        coverage: Coverage { now, ..Coverage::default() },
        decisions,
        ..FlowReport::default()
    }
}

/// Adds a workload with one pod, and returns its index.
pub(crate) fn add_workload(report: &mut FlowReport, namespace: &str, name: &str) -> usize {
    let (namespace, pod, workload) = (Some(namespace.into()), Some(format!("{name}-0")), Some(name.into()));
    let labels = [("app".into(), name.into())].into();
    let (node, name, aliases) = Default::default();
    report.parties.push(Party {
        kind: PartyKind::Pod,
        namespace,
        pod,
        workload,
        node,
        labels,
        name,
        aliases,
        ..Party::default()
    });
    report.parties.len() - 1
}

pub(crate) fn add_connection(report: &mut FlowReport, parties: [usize; 2], port: u16, verdict: Verdict) {
    let [client, server] =
        parties.map(|party| [10, 244, (party / 200) as u8, (party % 200 + 2) as u8].into());
    let (now, server, decision) =
        (report.coverage.now, SocketAddr::new(server, port), usize::from(verdict == Verdict::Deny));
    let size = report.sums.len() as u64 * 7919 % 9000;
    let bytes = if verdict == Verdict::Deny { [60, 0] } else { [300 + size / 9, 200 + size] };
    let totals = Totals {
        connections: 3 + size / 20,
        bytes_sent: bytes[0] * 100,
        bytes_received: bytes[1] * 100,
        first: now,
        last: now,
    };
    let latest = ConnectionKey { protocol: 6, client, server };
    report.sums.push(Sum {
        requests: [].into(),
        other_names: [].into(),
        frontends: [].into(),
        parties,
        decision,
        crossing: Crossing::Local,
        is_answered: verdict == Verdict::Allow,
        latest,
        addresses: [].into(),
        totals,
        outcome: (verdict == Verdict::Allow).then_some(Outcome::Established),
        last_start: now,
        is_incidental: false,
        is_translated: false,
        cause: None,
    });
    let (tuple, time) =
        (Tuple { protocol: 6, client: SocketAddr::new(client, 40_000), server }, Some(now - size));
    let (original, translated, bytes) = (tuple, tuple, Some(bytes));
    report.records.push(Record {
        original,
        translated,
        parties,
        decision,
        path: None,
        is_denial: false,
        start: time,
        end: time,
        bytes,
    });
}

/// Returns a cluster of 50 namespaces with 500 workloads. Each namespace connects to two others, and a few connections are
/// denied.
pub(crate) fn large_cluster() -> FlowReport {
    let mut report = empty_report();
    for (team, (name, _)) in TEAMS.iter().flat_map(|team| WORKLOADS.map(|workload| (team, workload))) {
        add_workload(&mut report, team, name);
    }
    for team in 0..TEAMS.len() {
        let at = |team: usize, workload: usize| team % TEAMS.len() * WORKLOADS.len() + workload;
        let mut call = |from, to: usize, verdict| {
            add_connection(&mut report, [from, to], WORKLOADS[to % WORKLOADS.len()].1, verdict)
        };
        CALLS.into_iter().for_each(|(from, to)| call(at(team, from), at(team, to), Verdict::Allow));
        [team * 7 + 3, team * 11 + 24]
            .into_iter()
            .for_each(|other| call(at(team, 1), at(other, 0), Verdict::Allow));
        if team % 11 == 2 {
            call(at(team, 2), at(team * 7 + 3, 4), Verdict::Deny);
        }
    }
    report
}

/// Returns one namespace with 45 workloads, and a Prometheus that scrapes all of them. One connection is denied, and one is
/// refused.
pub(crate) fn large_namespace() -> FlowReport {
    let mut report = empty_report();
    let (services, stores) =
        (&TEAMS[..36], ["postgres", "redis", "kafka", "elasticsearch", "object-storage-proxy", "rabbitmq"]);
    let names = ["storefront", "mobile-api", "admin"].iter().chain(services).chain(&stores);
    let prometheus = names.map(|name| add_workload(&mut report, "shop", name)).count();
    add_workload(&mut report, "monitoring", "prometheus");
    for service in 3..39 {
        let caller = if service < 15 { service % 3 } else { service - 12 };
        add_connection(&mut report, [caller, service], 8080, Verdict::Allow);
        add_connection(&mut report, [service, 39 + service % 6], 5432, Verdict::Allow);
        if service < 31 {
            add_connection(&mut report, [service, service + 3 + service % 5], 8080, Verdict::Allow);
        }
    }
    (0..prometheus)
        .for_each(|server| add_connection(&mut report, [prometheus, server], 9100, Verdict::Allow));
    add_connection(&mut report, [7, 39], 5432, Verdict::Deny);
    add_connection(&mut report, [20, 26], 8443, Verdict::Allow);
    report.sums.last_mut().unwrap().outcome = Some(Outcome::Refused);
    report
}
