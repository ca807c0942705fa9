//! Combines the sums of several nodes into the edges of a graph of workloads.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use tartan_api::explain::{Side, Verdict};
use tartan_api::flows::{
    ConnectionKey, Crossing, Decision, DirectedRule, Entrance, FlowReport, Outcome, Party, PartyKind, Sum,
    Totals,
};
use tartan_model::{DomainName, ProtocolNumber};

use crate::Flow;
use crate::filter::DNS_PORT;
use crate::requests;
use crate::sums::{MAX_ADDRESSES, added};

/// An edge has recovered once connections have succeeded for this long after its last failure.
const RECOVERY_TIME_MS: u64 = 10_000;

/// All connections from one workload to one port of another that had the same verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edge {
    /// The client, with the labels that all its pods had.
    pub source: Party,
    /// The server.
    pub destination: Party,
    /// The addresses of the latest connection. All connections have its protocol and port.
    pub latest: ConnectionKey,
    pub verdict: Verdict,
    /// The rule that decided the latest connection.
    pub rule: Option<DirectedRule>,
    /// All rules that matched a connection.
    pub matched: BTreeSet<DirectedRule>,
    /// Addresses of the end that is not a pod.
    pub addresses: BTreeSet<IpAddr>,
    /// True if `addresses` may be incomplete because it reached its size limit.
    pub has_more_addresses: bool,
    /// True if a server has replied.
    pub is_answered: bool,
    /// True if a connection went from one node to another.
    pub crosses_nodes: bool,
    /// True if a client connected through a Service or a published port.
    pub is_translated: bool,
    /// Where the destination was translated. `None` stands for the connections without a known translation.
    pub entrances: BTreeSet<Option<Entrance>>,
    /// True if the client is a node that only passed on other clients' connections to a Service.
    pub is_second_leg: bool,
    /// The last time at which a connection began or a packet was denied.
    pub last_attempt: u64,
    /// True if all connections are probes of `tartan explain`, or if conntrack has probably swapped their ends.
    pub is_incidental: bool,
    pub totals: Totals,
    pub failures: Failures,
}

/// The connections of an edge that were allowed, but did not work.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Failures {
    pub refused: u64,
    pub unanswered: u64,
    /// The start time and outcome of the latest failed connection.
    pub latest: Option<(u64, Outcome)>,
    /// The start time of the latest successful connection.
    pub last_success: Option<u64>,
    /// A known fault that explains the latest failure.
    pub cause: Option<String>,
}

impl Edge {
    fn new([source, destination]: [&Party; 2], latest: ConnectionKey, verdict: Verdict) -> Edge {
        Edge {
            source: source.clone(),
            destination: destination.clone(),
            latest,
            verdict,
            rule: None,
            matched: BTreeSet::new(),
            addresses: BTreeSet::new(),
            has_more_addresses: false,
            is_answered: false,
            crosses_nodes: false,
            is_translated: false,
            entrances: BTreeSet::new(),
            is_second_leg: false,
            last_attempt: 0,
            is_incidental: false,
            totals: Totals::default(),
            failures: Failures::default(),
        }
    }

    /// Returns true if an application depends on these connections, so that a policy must allow them.
    pub fn is_needed(&self) -> bool {
        let is_tcp = ProtocolNumber(self.latest.protocol) == ProtocolNumber::TCP;
        self.verdict == Verdict::Allow && !self.is_incidental && (self.is_answered || !is_tcp)
    }

    /// For DNS lookups over UDP, returns the TCP connections that a large answer would cause (RFC 7766).
    pub fn dns_retry(&self) -> Option<Edge> {
        let is_udp = ProtocolNumber(self.latest.protocol) == ProtocolNumber::UDP;
        let latest = ConnectionKey { protocol: ProtocolNumber::TCP.0, ..self.latest };
        (is_udp && self.latest.server.port() == DNS_PORT && self.is_needed())
            .then(|| Edge { latest, ..self.clone() })
    }

    /// Returns false for UDP to a server that has never replied. That is normal for protocols such as syslog.
    pub fn expects_replies(&self) -> bool {
        ProtocolNumber(self.latest.protocol) == ProtocolNumber::TCP
            || self.latest.server.port() == DNS_PORT
            || self.is_answered
    }

    /// Returns true if connections have failed, and the edge has not recovered since.
    pub fn is_failing(&self) -> bool {
        let Failures { latest, last_success, .. } = self.failures;
        let is_recent =
            |(time, _): (u64, Outcome)| last_success < Some(time.saturating_add(RECOVERY_TIME_MS));
        self.expects_replies() && latest.is_some_and(is_recent)
    }
}

/// Returns an edge without totals for each distinct kind of connection, and the index of each flow's edge.
pub fn edges_of(flows: &[Flow<'_>]) -> (Vec<Edge>, Vec<usize>) {
    let (mut edges, mut known) = (Vec::new(), HashMap::new());
    let index = |flow: &Flow<'_>| {
        let parties = [flow.source.party, flow.destination.party];
        let (client, server) = (flow.source.address.ip(), flow.destination.address);
        let key = ConnectionKey { protocol: flow.protocol, client, server };
        *known.entry((parties.map(std::ptr::from_ref), key)).or_insert_with(|| {
            let crosses_nodes = flow.source.party.node != flow.destination.party.node;
            edges.push(Edge { crosses_nodes, ..Edge::new(parties, key, flow.decision.verdict) });
            edges.len() - 1
        })
    };
    let indexes = flows.iter().map(index).collect();
    (edges, indexes)
}

/// A party without its labels.
type Identity<'a> = (PartyKind, Option<&'a str>, Option<&'a str>, Option<&'a str>, DnsName<'a>);

/// A server's latest name, and whether its lookup had expired.
type DnsName<'a> = (Option<&'a DomainName>, bool);

/// The ends, the protocol and port, whether the traffic was denied, and whether it consists of requests.
type EdgeKey<'a> = (Identity<'a>, Identity<'a>, (u8, u16), [bool; 2]);

fn identity(party: &Party) -> Identity<'_> {
    (
        party.kind,
        party.namespace.as_deref(),
        party.workload.as_deref(),
        party.node.as_deref(),
        (party.name.as_ref(), party.is_lookup_expired),
    )
}

/// The counters of an edge's connections for one kind of [`Crossing`].
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    totals: Totals,
    refused: u64,
    unanswered: u64,
    incidental: u64,
}

/// An edge whose sums are being added up.
struct Accumulator {
    edge: Edge,
    by_crossing: BTreeMap<Crossing, Counts>,
    /// The last and first timestamps of the sum from which the edge's `rule` was taken.
    newest: (u64, u64),
}

impl Accumulator {
    fn add(&mut self, sum: &Sum, decision: &Decision, report: &FlowReport) {
        let now_ms = report.coverage.now;
        let Accumulator { edge, by_crossing, newest } = self;
        // An open connection's last time is just the time of its node's report. Treat these times as equal, so that the later
        // start decides.
        let times = (if sum.totals.last >= now_ms { u64::MAX } else { sum.totals.last }, sum.totals.first);
        if times >= *newest {
            *newest = times;
            (edge.latest, edge.rule) = (sum.latest, decision.rule.clone());
        }
        requests::sample(&mut edge.destination.requests, &sum.requests);
        edge.matched.extend(decision.matched.iter().cloned());
        edge.addresses.extend(&sum.addresses);
        edge.has_more_addresses |= sum.addresses.len() >= MAX_ADDRESSES;
        edge.is_answered |= sum.is_answered;
        edge.is_translated |= sum.is_translated;
        let entrance = |frontend: &_| {
            Some(Entrance {
                node: report.node.clone(),
                frontend: *frontend,
                is_passed_on: sum.crossing == Crossing::Outgoing,
            })
        };
        edge.entrances.extend(sum.frontends.iter().map(entrance));
        if sum.frontends.is_empty() {
            edge.entrances.insert(None);
        }
        // Conntrack keeps an attempt that another node has denied for minutes after its last packet.
        let is_ingress = decision.rule.as_ref().is_some_and(|rule| rule.direction == Side::Ingress);
        let is_denied_here =
            edge.verdict == Verdict::Deny && !(is_ingress && sum.crossing == Crossing::Outgoing);
        edge.last_attempt =
            edge.last_attempt.max(if is_denied_here { sum.totals.last } else { sum.last_start });
        edge.crosses_nodes |= sum.crossing != Crossing::Local;
        edge.totals = added(edge.totals, sum.totals);
        let (counts, failures) = (by_crossing.entry(sum.crossing).or_default(), &mut edge.failures);
        counts.totals = added(counts.totals, sum.totals);
        let count = |total: &mut u64, applies: bool| {
            *total = total.saturating_add(if applies { sum.totals.connections } else { 0 });
        };
        count(&mut counts.incidental, sum.is_incidental);
        count(&mut counts.refused, sum.outcome == Some(Outcome::Refused));
        count(&mut counts.unanswered, sum.outcome == Some(Outcome::Unanswered));
        match sum.outcome {
            Some(Outcome::Established) => {
                failures.last_success = failures.last_success.max(Some(sum.last_start))
            }
            Some(outcome) if failures.latest < Some((sum.last_start, outcome)) => {
                failures.latest = Some((sum.last_start, outcome));
                failures.cause.clone_from(&sum.cause);
            }
            Some(_) | None => {}
        }
    }

    /// Returns the finished edge. A connection between two nodes is normally counted by both, but one may be missing or have a
    /// shorter history, so the larger count is used.
    fn finish(self) -> Edge {
        let Accumulator { mut edge, by_crossing, .. } = self;
        let [local, outgoing, incoming] = [Crossing::Local, Crossing::Outgoing, Crossing::Incoming]
            .map(|crossing| by_crossing.get(&crossing).copied().unwrap_or_default());
        let total = |of: fn(&Counts) -> u64| of(&local).saturating_add(of(&outgoing).max(of(&incoming)));
        let crossing =
            if incoming.totals.connections > outgoing.totals.connections { incoming } else { outgoing };
        let connections = total(|it| it.totals.connections).max(1);
        let Totals { first, last, .. } = edge.totals;
        edge.totals = Totals { connections, first, last, ..added(local.totals, crossing.totals) };
        edge.is_incidental = total(|it| it.incidental) >= connections;
        edge.failures.refused = total(|it| it.refused);
        edge.failures.unanswered = total(|it| it.unanswered);
        edge
    }
}

/// Merges the sums in the nodes' reports into edges, ordered by their ends and ports.
pub fn merge_sums<'a>(reports: impl IntoIterator<Item = &'a FlowReport>) -> Vec<Edge> {
    let mut labels: BTreeMap<Identity<'a>, BTreeMap<String, String>> = BTreeMap::new();
    let mut edges: BTreeMap<EdgeKey<'a>, Accumulator> = BTreeMap::new();
    let reports: Vec<&FlowReport> = reports.into_iter().collect();
    let nodes: BTreeSet<&String> = reports.iter().map(|report| &report.node).collect();
    // The node, the server and the port of the connections that an entry node has sent to another node.
    let mut passed_on = BTreeSet::new();
    for (report, sum) in reports.iter().flat_map(|report| report.sums.iter().map(move |sum| (*report, sum))) {
        let ([Some(source), Some(destination)], Some(decision)) =
            (sum.parties.map(|index| report.parties.get(index)), report.decisions.get(sum.decision))
        else {
            continue;
        };
        // A node may not know another node's pod, if the pod is new or the agent has restarted. The pod's own node counts these
        // connections under its name.
        let remote = match sum.crossing {
            Crossing::Incoming => Some(source),
            Crossing::Outgoing => sum.is_answered.then_some(destination),
            Crossing::Local => None,
        };
        let is_counted_by_name = remote.is_some_and(|party| {
            party.kind == PartyKind::UnknownPod
                && party.node.as_ref().is_some_and(|node| nodes.contains(node))
        });
        if is_counted_by_name && decision.verdict == Verdict::Allow {
            continue;
        }
        // Records that an earlier release has exported have no labels.
        for party in [source, destination].into_iter().filter(|party| !party.labels.is_empty()) {
            let common = labels.entry(identity(party)).or_insert_with(|| party.labels.clone());
            common.retain(|key, value| party.labels.get(key) == Some(value));
        }
        let port = (sum.latest.protocol, sum.latest.server.port());
        let key = (
            identity(source),
            identity(destination),
            port,
            [decision.verdict == Verdict::Deny, !sum.requests.is_empty()],
        );
        if sum.is_translated && sum.crossing != Crossing::Local {
            passed_on.insert((Some(report.node.as_str()), identity(destination), port));
        }
        let empty = || Accumulator {
            edge: Edge::new([source, destination], sum.latest, decision.verdict),
            by_crossing: BTreeMap::new(),
            newest: (0, 0),
        };
        let accumulator = edges.entry(key).or_insert_with(empty);
        accumulator.add(sum, decision, report);
        accumulator
            .edge
            .destination
            .other_names
            .extend(sum.other_names.union(&destination.other_names).cloned());
    }
    let finish = |((source, destination, port, _), accumulator): (EdgeKey<'a>, Accumulator)| {
        let (kind, _, _, node, _) = source;
        // A node logs its own connections, so those are not only incoming.
        let is_only_incoming = accumulator.by_crossing.keys().eq([&Crossing::Incoming]);
        let mut edge = accumulator.finish();
        edge.is_second_leg = kind == PartyKind::Node
            && is_only_incoming
            && !edge.is_translated
            && passed_on.contains(&(node, destination, port));
        edge.source.labels = labels.get(&source).cloned().unwrap_or_default();
        edge.destination.labels = labels.get(&destination).cloned().unwrap_or_default();
        edge
    };
    edges.into_iter().map(finish).collect()
}
