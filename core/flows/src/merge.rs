//! Combines the records of several nodes, so that each connection appears once.

use std::collections::HashMap;
use std::net::SocketAddr;

use tartan_api::explain::Verdict;
use tartan_api::flows::{Decision, FlowReport, Outcome, Party, PartyKind, ProxiedRequest, Record, Tuple};
use tartan_model::Path;

/// Records with the same addresses belong to the same connection if their periods are at most this far apart. This allows for
/// clock skew between nodes.
pub const MAX_CLOCK_DIFFERENCE_MS: u64 = 10_000;

/// Identifies one node's record of a connection across successive reports.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Sighting {
    node: String,
    is_denial: bool,
    tuple: Tuple,
    start: Option<u64>,
    request: Option<ProxiedRequest>,
}

impl Sighting {
    fn digest(&self) -> u64 {
        let Sighting { node, is_denial, tuple: Tuple { protocol, client, server }, start, request } = self;
        let request = request.as_ref().map(ToString::to_string).unwrap_or_default();
        digest(&format!("{node} {is_denial} {protocol} {client} {server} {}{request}", start.unwrap_or(0)))
    }
}

/// Returns a 64-bit FNV-1a hash, which is the same in every release.
pub(crate) fn digest(text: &str) -> u64 {
    text.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

/// One end of a [`Flow`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowEnd<'a> {
    /// The real address and port of this end, regardless of NAT.
    pub address: SocketAddr,
    /// The pod, node or external host at this end.
    pub party: &'a Party,
}

/// A connection, merged from the records of all nodes that saw it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flow<'a> {
    /// The IP protocol number.
    pub protocol: u8,
    /// The client.
    pub source: FlowEnd<'a>,
    /// The server.
    pub destination: FlowEnd<'a>,
    /// The address that the client connected to. It differs from the server's for a Service or a published port.
    pub target: SocketAddr,
    /// The policy decision.
    pub decision: &'a Decision,
    /// The path between the nodes.
    pub path: Option<Path>,
    /// The start time in milliseconds since 1970.
    pub start: Option<u64>,
    /// The end time, or `None` while the connection is open.
    pub end: Option<u64>,
    /// The IP bytes from the client and from the server.
    pub bytes: Option<[u64; 2]>,
    /// True if a policy blocked the connection temporarily. The blocked packets form a separate flow.
    pub was_interrupted: bool,
    /// Whether the connection worked. `None` if that is not yet known, or if the connection was denied.
    pub outcome: Option<Outcome>,
    /// True for a probe of `tartan explain`, and if conntrack has probably swapped the ends.
    pub is_incidental: bool,
    /// The records that were merged into this flow, starting with the first node on the connection's path.
    pub sightings: Vec<Sighting>,
}

impl Flow<'_> {
    /// Returns an ID that is stable across queries, as long as they include the first node on the connection's path.
    pub fn id(&self) -> String {
        format!("{:016x}", self.sightings.first().map_or(0, Sighting::digest))
    }
}

/// A record with the values that it refers to.
struct Seen<'a> {
    node: &'a str,
    record: &'a Record,
    parties: [&'a Party; 2],
    decision: &'a Decision,
    /// True for a denial after which the node let the connection pass again.
    is_lifted: bool,
    outcome: Option<Outcome>,
    is_incidental: bool,
}

/// Merges the records in the nodes' reports into connections, oldest first.
pub fn merge_records<'a>(reports: impl IntoIterator<Item = &'a FlowReport>) -> Vec<Flow<'a>> {
    let of_report =
        |report: &'a FlowReport| (0..report.records.len()).filter_map(|index| Seen::new(report, index));
    let mut all: Vec<Seen<'a>> = reports.into_iter().flat_map(of_report).collect();
    // Sort the first node on a connection's path first, because it knows the client's real address and the Service.
    all.sort_by_key(|seen| (seen.record.is_denial, !seen.is_local(0), seen.is_local(1), seen.record.start));
    let mut by_tuple: HashMap<Tuple, Vec<(usize, &Seen<'a>)>> = HashMap::new();
    // Only the node of the proxy logs a request.
    for (index, seen) in all.iter().enumerate().filter(|(_, seen)| seen.request().is_none()) {
        by_tuple.entry(seen.record.original).or_default().push((index, seen));
    }
    let mut is_used = vec![false; all.len()];
    let mut flows = Vec::new();
    for (index, first) in all.iter().enumerate() {
        if is_used.get(index) == Some(&true) {
            continue;
        }
        let mut flow = first.flow();
        // A node that forwards a NodePort changes the addresses again.
        let mut hops = Vec::from_iter(first.request().is_none().then_some(first));
        while let Some(hop) = hops.pop() {
            let Record { original, translated, .. } = *hop.record;
            // Policies see a packet after destination NAT, and before masquerading.
            let tuples = [translated, Tuple { client: original.client, ..translated }];
            let mut later: Vec<(usize, &Seen<'a>)> =
                tuples.iter().filter_map(|tuple| by_tuple.get(tuple)).flatten().copied().collect();
            later.retain(|(other, seen)| {
                *other > index && is_used.get(*other) == Some(&false) && first.overlaps(seen)
            });
            // Conntrack's records come first, because they show which denials were earlier attempts.
            later.sort_by_key(|(_, seen)| {
                (
                    seen.record.is_denial,
                    first.record.start.unwrap_or(0).abs_diff(seen.record.start.unwrap_or(0)),
                )
            });
            for (other, seen) in later {
                if seen.is_lifted && !first.record.is_denial {
                    flow.was_interrupted = true;
                } else if seen.is_new_to(&flow) && !seen.has_other_pods(first) {
                    seen.add_to(&mut flow);
                    is_used.get_mut(other).into_iter().for_each(|is_used| *is_used = true);
                    hops.extend((seen.record.translated != seen.record.original).then_some(seen));
                }
            }
        }
        flows.push(flow);
    }
    flows.sort_by_key(|flow| (flow.start, flow.source.address));
    flows
}

impl<'a> Seen<'a> {
    fn new(report: &'a FlowReport, index: usize) -> Option<Seen<'a>> {
        let (record, is_lifted) =
            (report.records.get(index)?, report.lifted_denials.binary_search(&index).is_ok());
        let [client, server] = record.parties.map(|index| report.parties.get(index));
        let decision = report.decisions.get(record.decision)?;
        let outcome = report.outcomes.get(index).copied().flatten();
        let is_incidental = report.incidental.binary_search(&index).is_ok();
        let (node, parties) = (&report.node, [client?, server?]);
        Some(Seen { node, record, parties, decision, is_lifted, outcome, is_incidental })
    }

    /// Returns true if the client (0) or the server (1) is on the node that saw the connection.
    fn is_local(&self, end: usize) -> bool {
        self.parties.get(end).is_some_and(|party| party.node.as_deref() == Some(self.node))
    }

    fn request(&self) -> Option<&'a ProxiedRequest> {
        self.parties[1].requests.first()
    }

    fn overlaps(&self, other: &Seen<'_>) -> bool {
        let begins_in_time = |one: &Record, other: &Record| {
            one.start
                .zip(other.end)
                .is_none_or(|(start, end)| start <= end.saturating_add(MAX_CLOCK_DIFFERENCE_MS))
        };
        begins_in_time(self.record, other.record) && begins_in_time(other.record, self.record)
    }

    /// Returns true if the record is of another pod's connection with the same addresses. A node's knowledge of remote pods can
    /// be outdated, so different names prove that only on one node, or if one record ended before the other began.
    fn has_other_pods(&self, other: &Seen<'_>) -> bool {
        let differs = |(one, other): (&&Party, &&Party)| {
            one.pod.is_some()
                && other.pod.is_some()
                && (&one.namespace, &one.pod) != (&other.namespace, &other.pod)
        };
        let precedes =
            |one: &Record, other: &Record| one.end.zip(other.start).is_some_and(|(end, start)| end < start);
        let is_apart = precedes(other.record, self.record) || precedes(self.record, other.record);
        (self.node == other.node || is_apart) && self.parties.iter().zip(&other.parties).any(differs)
    }

    /// Returns false if the flow already has this kind of record from this node, or if this is a denial after which the node
    /// allowed the connection.
    fn is_new_to(&self, flow: &Flow<'_>) -> bool {
        let Record { is_denial, end, .. } = *self.record;
        let mut of_node = flow.sightings.iter().filter(|known| known.node == self.node);
        !of_node.any(|known| known.is_denial == is_denial || is_denial && end < known.start)
    }

    fn sighting(&self) -> Sighting {
        let Record { is_denial, original, start, .. } = *self.record;
        Sighting {
            node: self.node.into(),
            is_denial,
            tuple: original,
            start,
            request: self.request().cloned(),
        }
    }

    fn flow(&self) -> Flow<'a> {
        let (Record { original, translated, path, start, end, bytes, .. }, [client, server]) =
            (self.record, self.parties);
        Flow {
            protocol: original.protocol,
            source: FlowEnd { address: original.client, party: client },
            destination: FlowEnd { address: translated.server, party: server },
            target: original.server,
            decision: self.decision,
            path: *path,
            start: *start,
            end: *end,
            bytes: *bytes,
            was_interrupted: false,
            outcome: self.outcome,
            is_incidental: self.is_incidental,
            sightings: vec![self.sighting()],
        }
    }

    /// Merges this record, from a later node on the path, into the flow. A pod's own node is trusted most about which pod had
    /// an address.
    fn add_to(&self, flow: &mut Flow<'a>) {
        let own = self.flow();
        if self.is_local(1) && !self.record.is_denial {
            // The server's node has let the connection pass, whatever the client's node predicted.
            let is_corrected = flow.decision.verdict == Verdict::Deny
                || own.destination != flow.destination
                    && (own.decision.rule.is_some() || own.destination.party.kind == PartyKind::UnknownPod);
            flow.destination = own.destination;
            // A node between the ends may see only one direction.
            let first_node = flow.sightings.first().map(|first| first.node.as_str());
            if flow.source.party.node.as_deref() != first_node
                && !flow.sightings.iter().any(|known| known.is_denial)
            {
                (flow.end, flow.bytes) = (own.end, own.bytes.or(flow.bytes));
                flow.outcome = own.outcome.or(flow.outcome);
            }
            if is_corrected && !flow.sightings.iter().any(|known| known.is_denial) {
                flow.decision = own.decision;
            }
        }
        if self.record.is_denial {
            (flow.decision, flow.end) = (own.decision, flow.end.max(own.end));
        }
        flow.outcome = flow.outcome.or(own.outcome).filter(|_| flow.decision.verdict == Verdict::Allow);
        flow.start = flow.start.or(own.start.filter(|_| !self.record.is_denial));
        flow.bytes = flow.bytes.or(own.bytes.filter(|_| !self.record.is_denial));
        flow.path = flow.path.or(own.path);
        flow.sightings.extend(own.sightings);
    }
}

#[cfg(test)]
mod tests;
