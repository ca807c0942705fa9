//! The JSON of `tartan flows`. Field names are stable, and a field that is not known is null.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use tartan_api::explain::{Side, Verdict};
use tartan_api::flows::{DirectedRule, Party, PartyKind};
use tartan_flows::{Edge, Flow, FlowEnd};
use tartan_model::{Path, ProtocolNumber};

use super::ServiceNames;
use crate::client::agent::Agent;

/// The end of the year 9999, which is the latest time that RFC 3339 can express.
const LATEST_MS: u64 = 253_402_300_799_000;

/// Formats milliseconds since 1970 as RFC 3339.
pub(crate) fn time(millis: u64) -> String {
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(millis.min(LATEST_MS)))
        .to_string()
}

/// A connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct FlowRow {
    pub(crate) start: Option<String>,
    pub(crate) end: Option<String>,
    pub(crate) protocol: String,
    pub(crate) source: EndRow,
    pub(crate) destination: DestinationRow,
    #[serde(flatten)]
    pub(crate) decision: DecisionRow,
    /// False if a policy may have decided, although `policy` is null.
    pub(crate) policy_known: bool,
    pub(crate) bytes_sent: Option<u64>,
    pub(crate) bytes_received: Option<u64>,
    pub(crate) path: Option<Path>,
}

/// One end of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct EndRow {
    pub(crate) address: IpAddr,
    pub(crate) port: Option<u16>,
    pub(crate) namespace: Option<String>,
    pub(crate) pod: Option<String>,
    pub(crate) workload: Option<String>,
    pub(crate) node: Option<String>,
    pub(crate) kind: PartyKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct DestinationRow {
    #[serde(flatten)]
    pub(crate) end: EndRow,
    /// `NAMESPACE/NAME`, or the address and port that the client connected to if no known Service has them.
    pub(crate) service: Option<String>,
}

/// The verdict, and the rule that decided it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct DecisionRow {
    pub(crate) verdict: &'static str,
    /// `[NAMESPACE/]NAME`.
    pub(crate) policy: Option<String>,
    pub(crate) policy_kind: Option<String>,
    pub(crate) direction: Option<Side>,
    /// The index among the policy's rules of that direction. Null if the connection is denied because no rule allows it.
    pub(crate) rule: Option<usize>,
}

impl DecisionRow {
    fn new(verdict: Verdict, rule: Option<&DirectedRule>) -> DecisionRow {
        let name = |DirectedRule { rule, .. }: &DirectedRule| match &rule.namespace {
            Some(namespace) => format!("{namespace}/{}", rule.name),
            None => rule.name.to_string(),
        };
        DecisionRow {
            verdict: if verdict == Verdict::Deny { "denied" } else { "allowed" },
            policy: rule.map(name),
            policy_kind: rule.map(|it| it.rule.kind.clone()),
            direction: rule.map(|it| it.direction),
            rule: rule.and_then(|it| it.rule.index),
        }
    }
}

impl FlowRow {
    /// `agent` is asked for the Services if the connection went through one.
    pub(crate) fn new(flow: &Flow<'_>, services: &mut ServiceNames, agent: &Agent) -> FlowRow {
        let protocol = ProtocolNumber(flow.protocol);
        let end = |FlowEnd { address, party }: FlowEnd<'_>| EndRow {
            address: address.ip(),
            port: protocol.has_ports().then_some(address.port()),
            namespace: party.namespace.clone(),
            pod: party.pod.clone(),
            workload: party.workload.clone(),
            node: party.node.clone(),
            kind: party.kind,
        };
        let service = (flow.target != flow.destination.address).then(|| services.name(flow.target, agent));
        FlowRow {
            start: flow.start.map(time),
            end: flow.end.map(time),
            protocol: protocol.word(),
            source: end(flow.source),
            destination: DestinationRow { end: end(flow.destination), service },
            decision: DecisionRow::new(flow.decision.verdict, flow.decision.rule.as_ref()),
            policy_known: flow.decision.is_explained,
            bytes_sent: flow.bytes.map(|[sent, _]| sent),
            bytes_received: flow.bytes.map(|[_, received]| received),
            path: flow.path,
        }
    }
}

/// The connections from one workload to one port of another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct EdgeRow {
    pub(crate) first: String,
    pub(crate) last: String,
    pub(crate) protocol: String,
    pub(crate) source: Party,
    pub(crate) destination: Party,
    pub(crate) port: Option<u16>,
    /// Some addresses of the end that is not a pod.
    pub(crate) addresses: Vec<IpAddr>,
    #[serde(flatten)]
    pub(crate) decision: DecisionRow,
    pub(crate) connections: u64,
    pub(crate) bytes_sent: u64,
    pub(crate) bytes_received: u64,
}

impl EdgeRow {
    pub(crate) fn new(edge: &Edge) -> EdgeRow {
        let protocol = ProtocolNumber(edge.latest.protocol);
        EdgeRow {
            first: time(edge.totals.first),
            last: time(edge.totals.last),
            protocol: protocol.word(),
            source: edge.source.clone(),
            destination: edge.destination.clone(),
            port: protocol.has_ports().then_some(edge.latest.server.port()),
            addresses: edge.addresses.iter().copied().collect(),
            decision: DecisionRow::new(edge.verdict, edge.rule.as_ref()),
            connections: edge.totals.connections,
            bytes_sent: edge.totals.bytes_sent,
            bytes_received: edge.totals.bytes_received,
        }
    }
}
