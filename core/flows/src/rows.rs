//! The JSON of `tartan flows` and of exported records. Field names are stable, and a field that is not known is null.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tartan_api::explain::{Side, Verdict};
use tartan_api::flows::{DirectedRule, Outcome, Party, PartyKind, ProxiedRequest};
use tartan_model::{DomainName, Path, ProtocolNumber};

use crate::{Edge, Flow, FlowEnd};

/// The end of the year 9999, which is the latest time that RFC 3339 can express.
const LATEST_MS: u64 = 253_402_300_799_000;

/// Formats milliseconds since 1970 as RFC 3339.
pub fn time(millis: u64) -> String {
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(millis.min(LATEST_MS)))
        .to_string()
}

/// A [`Verdict`] in its JSON form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RowVerdict {
    Allowed,
    Denied,
}

impl RowVerdict {
    pub fn of(verdict: Verdict) -> RowVerdict {
        if verdict == Verdict::Deny { RowVerdict::Denied } else { RowVerdict::Allowed }
    }

    pub fn word(self) -> &'static str {
        if self == RowVerdict::Denied { "denied" } else { "allowed" }
    }
}

/// One connection in the JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowRow {
    /// The connection's ID, which is the same in all its rows.
    #[serde(default)]
    pub id: String,
    pub start: Option<String>,
    pub end: Option<String>,
    pub protocol: String,
    pub source: EndRow,
    pub destination: DestinationRow,
    #[serde(flatten)]
    pub decision: DecisionRow,
    /// False if the deciding policy is unknown, so that a null `policy` does not mean that no policy applied.
    pub policy_known: bool,
    pub bytes_sent: Option<u64>,
    pub bytes_received: Option<u64>,
    pub path: Option<Path>,
    pub outcome: Option<Outcome>,
    /// True for a probe of `tartan explain`, and if conntrack has probably swapped the ends.
    #[serde(default)]
    pub incidental: bool,
    /// Set if the row stands for equal requests that a proxy has asked about, and not for a connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<ProxiedRequest>,
}

/// One end of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndRow {
    pub address: IpAddr,
    pub port: Option<u16>,
    pub namespace: Option<String>,
    pub pod: Option<String>,
    pub workload: Option<String>,
    pub node: Option<String>,
    pub kind: PartyKind,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The DNS name by which the client has looked up a server outside the cluster.
    #[serde(default)]
    pub name: Option<DomainName>,
    /// The targets of that name's CNAME records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<DomainName>,
    /// The names of the client's other lookups of the address. The connection may be for any of them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub other_names: BTreeSet<DomainName>,
    /// True if all those lookups had expired when the connection began, so that no rule by name would allow it.
    #[serde(default, rename = "lookup_expired", skip_serializing_if = "std::ops::Not::not")]
    pub is_lookup_expired: bool,
    /// The source address that this server sees, if an egress gateway translates the client's connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_address: Option<IpAddr>,
    /// Set for an Istio tunnel whose ports nothing checks: the server's ports that have a name or a Service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_ports: Option<BTreeSet<u16>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DestinationRow {
    #[serde(flatten)]
    pub end: EndRow,
    /// The Service that the client connected to, as `NAMESPACE/NAME`, or as an address and port if no known Service matches.
    pub service: Option<String>,
}

/// The verdict, and the rule that decided it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionRow {
    pub verdict: RowVerdict,
    /// The deciding policy, as `[NAMESPACE/]NAME`.
    pub policy: Option<String>,
    pub policy_kind: Option<String>,
    pub direction: Option<Side>,
    /// The index among the policy's rules of that direction. Null if the connection is denied because no rule allows it.
    pub rule: Option<usize>,
    /// The verdict if the staged policies were enforced. Null if there are none, or if a pod is unknown.
    pub staged_verdict: Option<RowVerdict>,
}

impl DecisionRow {
    pub fn new(verdict: Verdict, rule: Option<&DirectedRule>, staged: Option<Verdict>) -> DecisionRow {
        let name = |DirectedRule { rule, .. }: &DirectedRule| match &rule.namespace {
            Some(namespace) => format!("{namespace}/{}", rule.name),
            None => rule.name.to_string(),
        };
        DecisionRow {
            verdict: RowVerdict::of(verdict),
            staged_verdict: staged.map(RowVerdict::of),
            policy: rule.map(name),
            policy_kind: rule.map(|it| it.rule.kind.clone()),
            direction: rule.map(|it| it.direction),
            rule: rule.and_then(|it| it.rule.index),
        }
    }
}

impl FlowRow {
    /// Converts a flow to a row. `service_name` is called with the address that the client connected to, if that differs from
    /// the server's.
    pub fn new(
        flow: &Flow<'_>,
        staged: Option<Verdict>,
        service_name: impl FnOnce(SocketAddr) -> String,
    ) -> FlowRow {
        let protocol = ProtocolNumber(flow.protocol);
        let end = |FlowEnd { address, party }: FlowEnd<'_>| EndRow {
            address: address.ip(),
            port: protocol.has_ports().then_some(address.port()),
            namespace: party.namespace.clone(),
            pod: party.pod.clone(),
            workload: party.workload.clone(),
            node: party.node.clone(),
            kind: party.kind,
            labels: party.labels.clone(),
            name: party.name.clone(),
            aliases: party.aliases.clone(),
            other_names: party.other_names.clone(),
            is_lookup_expired: party.is_lookup_expired,
            egress_address: party.egress_address,
            tunnel_ports: party.tunnel_ports.clone(),
        };
        let service = (flow.target != flow.destination.address).then(|| service_name(flow.target));
        FlowRow {
            id: flow.id(),
            start: flow.start.map(time),
            end: flow.end.map(time),
            protocol: protocol.word(),
            source: end(flow.source),
            destination: DestinationRow { end: end(flow.destination), service },
            decision: DecisionRow::new(flow.decision.verdict, flow.decision.rule.as_ref(), staged),
            policy_known: flow.decision.is_explained,
            bytes_sent: flow.bytes.map(|[sent, _]| sent),
            bytes_received: flow.bytes.map(|[_, received]| received),
            path: flow.path,
            outcome: flow.outcome,
            incidental: flow.is_incidental,
            request: flow.destination.party.requests.first().cloned(),
        }
    }
}

/// The connections from one workload to one port of another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct EdgeRow {
    pub first: String,
    pub last: String,
    pub protocol: String,
    pub source: Party,
    pub destination: Party,
    pub port: Option<u16>,
    /// Some addresses of the end that is not a pod.
    pub addresses: Vec<IpAddr>,
    #[serde(flatten)]
    pub decision: DecisionRow,
    pub connections: u64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub refused: u64,
    pub unanswered: u64,
    /// The start time of the latest connection that was refused or not answered.
    pub last_failure: Option<String>,
    /// Why connections fail. Null unless they are failing now.
    pub failure: Option<String>,
}

impl EdgeRow {
    pub fn new(edge: &Edge, staged: Option<Verdict>) -> EdgeRow {
        let protocol = ProtocolNumber(edge.latest.protocol);
        EdgeRow {
            first: time(edge.totals.first),
            last: time(edge.totals.last),
            protocol: protocol.word(),
            source: edge.source.clone(),
            destination: edge.destination.clone(),
            port: protocol.has_ports().then_some(edge.latest.server.port()),
            addresses: edge.addresses.iter().copied().collect(),
            decision: DecisionRow::new(edge.verdict, edge.rule.as_ref(), staged),
            connections: edge.totals.connections,
            bytes_sent: edge.totals.bytes_sent,
            bytes_received: edge.totals.bytes_received,
            refused: edge.failures.refused,
            unanswered: edge.failures.unanswered,
            last_failure: edge.failures.latest.map(|(start, _)| time(start)),
            failure: edge.is_failing().then(|| cause(edge)),
        }
    }
}

fn cause(edge: &Edge) -> String {
    let is_refused = matches!(edge.failures.latest, Some((_, Outcome::Refused)));
    match (&edge.failures.cause, edge.destination.kind) {
        _ if is_refused => {
            "refused: nothing listens on the port, or the server's own firewall rejects it".into()
        }
        (Some(cause), _) => format!("no answer: {cause}"),
        (None, PartyKind::UnknownPod) => {
            format!("no answer: no pod has the address {}", edge.latest.server.ip())
        }
        (None, _) => "no answer from the server".into(),
    }
}
