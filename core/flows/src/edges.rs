//! Combines the sums of several nodes into the edges of a graph of workloads.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_api::explain::Verdict;
use tartan_api::flows::{ConnectionKey, Crossing, DirectedRule, FlowReport, Party, PartyKind, Totals};

use crate::sums::{MAX_ADDRESSES, added};

/// All connections from one workload to one port of another that had the same verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edge {
    /// The client, with the labels that all its pods had.
    pub source: Party,
    /// The server.
    pub destination: Party,
    /// The addresses of the latest connection. All connections have its protocol and port.
    pub latest: ConnectionKey,
    /// The verdict.
    pub verdict: Verdict,
    /// The rule that decided the latest connection.
    pub rule: Option<DirectedRule>,
    /// All rules that matched a connection.
    pub matched: BTreeSet<DirectedRule>,
    /// Addresses of the end that is not a pod.
    pub addresses: BTreeSet<IpAddr>,
    /// True if that end may have had further addresses.
    pub has_more_addresses: bool,
    /// True if a server has replied.
    pub is_answered: bool,
    /// True if a connection went from one node to another.
    pub crosses_nodes: bool,
    /// The totals.
    pub totals: Totals,
}

impl Edge {
    /// Returns a copy for each known address of the end that is not a pod, with that address in `latest`.
    pub fn by_address(&self) -> Vec<Edge> {
        let with = |address: &IpAddr| {
            let mut edge = self.clone();
            // The caller replaces the pod's address by a current one, so it only needs the right family.
            if address.is_ipv4() != self.latest.client.is_ipv4() {
                edge.latest.client = *address;
                edge.latest.server.set_ip(*address);
            }
            match self.source.kind {
                PartyKind::Pod => edge.latest.server.set_ip(*address),
                _ => edge.latest.client = *address,
            }
            edge
        };
        self.addresses.iter().map(with).chain([self.clone()]).collect()
    }
}

/// A party without its labels.
type Identity<'a> = (PartyKind, Option<&'a str>, Option<&'a str>, Option<&'a str>);

/// The ends, the protocol and port, and whether the connections were denied.
type EdgeKey<'a> = (Identity<'a>, Identity<'a>, (u8, u16), bool);

/// An edge, its totals as each kind of node counted them, and the last and first time of the sum that gave it its rule.
type Counted = (Edge, BTreeMap<Crossing, Totals>, (u64, u64));

fn identity(party: &Party) -> Identity<'_> {
    (party.kind, party.namespace.as_deref(), party.workload.as_deref(), party.node.as_deref())
}

/// Returns the edges in the nodes' answers, ordered by their ends and ports.
pub fn merge_sums<'a>(reports: impl IntoIterator<Item = &'a FlowReport>) -> Vec<Edge> {
    let mut labels: BTreeMap<Identity<'a>, BTreeMap<String, String>> = BTreeMap::new();
    let mut edges = BTreeMap::new();
    let reports: Vec<&FlowReport> = reports.into_iter().collect();
    let nodes: BTreeSet<&String> = reports.iter().map(|report| &report.node).collect();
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
        for party in [source, destination] {
            let common = labels.entry(identity(party)).or_insert_with(|| party.labels.clone());
            common.retain(|key, value| party.labels.get(key) == Some(value));
        }
        let port = (sum.latest.protocol, sum.latest.server.port());
        let key = (identity(source), identity(destination), port, decision.verdict == Verdict::Deny);
        let (edge, by_crossing, newest): &mut Counted = edges.entry(key).or_insert_with(|| {
            let edge = Edge {
                source: source.clone(),
                destination: destination.clone(),
                latest: sum.latest,
                verdict: decision.verdict,
                rule: None,
                matched: BTreeSet::new(),
                addresses: BTreeSet::new(),
                has_more_addresses: false,
                is_answered: false,
                crosses_nodes: false,
                totals: Totals::default(),
            };
            (edge, BTreeMap::new(), (0, 0))
        });
        // Open connections last until each node's own time of answer, so the later start decides between them.
        let times = (
            if sum.totals.last >= report.coverage.now { u64::MAX } else { sum.totals.last },
            sum.totals.first,
        );
        if times >= *newest {
            *newest = times;
            (edge.latest, edge.rule) = (sum.latest, decision.rule.clone());
        }
        edge.matched.extend(decision.matched.iter().cloned());
        edge.addresses.extend(&sum.addresses);
        edge.has_more_addresses |= sum.addresses.len() >= MAX_ADDRESSES;
        edge.is_answered |= sum.is_answered;
        edge.crosses_nodes |= sum.crossing != Crossing::Local;
        edge.totals = added(edge.totals, sum.totals);
        let totals = by_crossing.entry(sum.crossing).or_default();
        *totals = added(*totals, sum.totals);
    }
    let finish = |((source, destination, ..), (mut edge, by_crossing, _)): (EdgeKey<'a>, Counted)| {
        let of = |crossing| by_crossing.get(&crossing).copied().unwrap_or_default();
        // Both nodes count a connection between them, unless one has not answered or has a shorter history.
        let (outgoing, incoming) = (of(Crossing::Outgoing), of(Crossing::Incoming));
        let crossing = if incoming.connections > outgoing.connections { incoming } else { outgoing };
        edge.totals = Totals {
            first: edge.totals.first,
            last: edge.totals.last,
            ..added(of(Crossing::Local), crossing)
        };
        edge.source.labels = labels.get(&source).cloned().unwrap_or_default();
        edge.destination.labels = labels.get(&destination).cloned().unwrap_or_default();
        edge
    };
    edges.into_iter().map(finish).collect()
}
