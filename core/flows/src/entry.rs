//! A connection together with its description.

use std::collections::BTreeSet;
use std::sync::Arc;

use tartan_api::explain::Verdict;
use tartan_api::flows::{ConnectionKey, Crossing, Decision, FlowQuery, Outcome, Party, ProxiedRequest};
use tartan_dataplane::policy::Epoch;
use tartan_dataplane::{ConnectionOrigin, TrackedConnection};
use tartan_model::ProtocolNumber;

use crate::descriptions::{Described, End, Since};
use crate::filter::Traffic;
use crate::interner::Shared;

/// A connection without a reply counts as unanswered after this time. TCP has repeated its SYN by then (RFC 6298).
pub(crate) const ANSWER_TIMEOUT_MS: u64 = 3000;
/// The start of Linux's default `ip_local_port_range`.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// How long conntrack keeps an idle entry that is not TCP (`nf_conntrack_udp_timeout_stream`, 120 s by default), with a margin.
const MAX_IDLE_MS: u64 = 180_000;

/// Returns the fields of a connection that policies evaluate.
pub fn key_of(connection: &TrackedConnection) -> ConnectionKey {
    let TrackedConnection { protocol, original: [client, _], translated: [_, server], .. } = *connection;
    ConnectionKey { protocol, client: client.ip(), server }
}

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) connection: TrackedConnection,
    pub(crate) described: Arc<Described>,
    /// The policy epoch of the last denied packet, if the entry comes from the log of denied packets.
    pub(crate) denied_in: Option<Epoch>,
    /// The time at which an open connection was read from conntrack.
    pub(crate) read_ms: u64,
}

impl Entry {
    pub(crate) fn ended(
        connection: TrackedConnection,
        described: Arc<Described>,
        denied_in: Option<Epoch>,
    ) -> Entry {
        Entry { connection, described, denied_in, read_ms: 0 }
    }

    /// Returns the request that the entry stands for. The set is empty for a connection.
    pub(crate) fn requests(&self) -> &BTreeSet<ProxiedRequest> {
        &self.described.ends[1].pod.requests
    }

    pub(crate) fn is_denial(&self) -> bool {
        self.denied_in.is_some()
    }

    /// Returns the last time at which the connection is known to have been open.
    pub(crate) fn last_ms(&self) -> u64 {
        self.end_ms().unwrap_or(self.read_ms)
    }

    pub(crate) fn start_ms(&self) -> Option<u64> {
        self.connection.start_us.map(|start| start / 1000)
    }

    pub(crate) fn end_ms(&self) -> Option<u64> {
        self.connection.end_us.map(|end| end / 1000)
    }

    /// Returns true if the pod at this end got its address after the connection started, or may have done so.
    fn is_successor(&self, end: &End) -> bool {
        let began_before = |time| !self.is_denial() && self.start_ms().is_some_and(|start| start < time);
        let idle_ms =
            if ProtocolNumber(self.connection.protocol) == ProtocolNumber::TCP { 0 } else { MAX_IDLE_MS };
        match end.since {
            Since::Exactly(time) => began_before(time),
            // The pod already existed when the log started. A connection that was still in use after that time belongs to the
            // pod.
            Since::Before(time) => began_before(time) && self.last_ms() <= time + idle_ms,
        }
    }

    pub(crate) fn pods(&self) -> [&Shared<Party>; 2] {
        self.described
            .ends
            .each_ref()
            .map(|end| if self.is_successor(end) { &end.previous } else { &end.pod })
    }

    pub(crate) fn workloads(&self) -> [&Shared<Party>; 2] {
        let ends = self.described.ends.each_ref();
        ends.map(|end| if self.is_successor(end) { &end.previous } else { &end.workload })
    }

    /// Returns the policy decision to report. Conntrack holds only connections that this node allowed, so a denial is plausible
    /// only for an unanswered outgoing connection, which the server's node may have denied.
    pub(crate) fn decision(&self, node: &str) -> &Shared<Decision> {
        let Described { ends, decision, unexplained, .. } = &*self.described;
        let may_be_denied =
            self.is_denial() || !self.connection.is_answered && self.crossing(node) == Crossing::Outgoing;
        let is_wrong = decision.verdict == Verdict::Deny && !may_be_denied;
        if is_wrong || ends.iter().any(|end| self.is_successor(end)) { unexplained } else { decision }
    }

    pub(crate) fn crossing(&self, node: &str) -> Crossing {
        match self.pods().map(|party| party.node.as_deref().is_some_and(|other| other != node)) {
            [true, _] => Crossing::Incoming,
            [false, true] => Crossing::Outgoing,
            [false, false] => Crossing::Local,
        }
    }

    /// Returns the connection's outcome, or `None` if it is not yet known or the connection was denied.
    pub(crate) fn outcome(&self, node: &str) -> Option<Outcome> {
        let TrackedConnection { protocol, is_answered, is_assured, bytes, end_us, .. } = self.connection;
        let is_tcp = ProtocolNumber(protocol) == ProtocolNumber::TCP;
        if self.is_denial() || self.decision(node).verdict == Verdict::Deny {
            None
        } else if is_answered {
            (is_assured || !is_tcp).then_some(Outcome::Established)
        } else if end_us.is_some() && is_tcp && bytes.is_some_and(|[_, received]| received > 0) {
            // Conntrack counts a reset that answers a SYN, and deletes the entry before it is marked as replied.
            Some(Outcome::Refused)
        } else {
            let has_waited = self.start_ms().is_none_or(|start| start + ANSWER_TIMEOUT_MS <= self.last_ms());
            has_waited.then_some(Outcome::Unanswered)
        }
    }

    /// Returns true for a probe, and for a connection whose ends conntrack has probably swapped.
    pub(crate) fn is_incidental(&self) -> bool {
        match self.connection.origin {
            ConnectionOrigin::Application => false,
            ConnectionOrigin::PickedUp => self.connection.translated[1].port() >= FIRST_EPHEMERAL_PORT,
            ConnectionOrigin::Probe => true,
        }
    }

    /// Returns true if the query's conditions select the connection. Ignores its period.
    pub(crate) fn matches(&self, query: &FlowQuery, node: &str) -> bool {
        let TrackedConnection { protocol, original: [client, target], translated: [_, server], .. } =
            self.connection;
        let traffic = Traffic {
            parties: self.pods().map(|party| &**party),
            labels: self.workloads().map(|party| &party.labels),
            addresses: &[client.ip(), target.ip(), server.ip()],
            protocol,
            ports: [target.port(), server.port()],
            is_denied: self.decision(node).verdict == Verdict::Deny,
            has_failed: self.outcome(node).is_some_and(Outcome::is_failure),
            is_local: self.crossing(node) == Crossing::Local,
        };
        traffic.matches(query)
    }
}
