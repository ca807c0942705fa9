//! A node's store of recent connections. Every part of it has a fixed size limit.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use tartan_api::explain::Verdict;
use tartan_api::flows::{ConnectionKey, Description, FlowQuery, FlowReport};
use tartan_dataplane::policy::Epoch;
use tartan_dataplane::{ConnectionOrigin, TrackedConnection};
use tartan_model::ProtocolNumber;

use crate::descriptions::{Described, Descriptions};
use crate::entry::{Entry, key_of};
use crate::origins::Origins;
use crate::requests::Asked;
use crate::snapshot::{Part, Snapshot};
use crate::sums::Sums;

/// Maximum number of records of finished connections.
const MAX_FINISHED: usize = 32_768;
/// Maximum number of records of denied connections. Allowed traffic cannot displace them.
const MAX_DENIED: usize = 8_192;
/// Denied packets with the same addresses belong to one connection if they are at most this far apart. TCP retransmits at least
/// this often (TCP_RTO_MAX).
const MAX_DENIAL_GAP_US: u64 = 125_000_000;
/// Equal requests share a record for this long.
const MAX_REQUEST_PERIOD_US: u64 = 60_000_000;
/// Maximum number of requests whose record can still be extended.
const MAX_INDEXED_REQUESTS: usize = 4_096;
/// Conntrack keeps a closed connection this long, so a shorter agent downtime leaves no gap in the sums.
const MIN_INTERRUPTION_MS: u64 = 120_000;
/// The number of interruptions that are remembered, and their maximum age.
const MAX_INTERRUPTIONS: usize = 4;
const MAX_INTERRUPTION_AGE_MS: u64 = 7 * 86_400_000;

/// The newest records, and sums of the older ones.
#[derive(Debug)]
struct History {
    entries: VecDeque<Arc<Entry>>,
    capacity: usize,
    sums: Sums,
    /// The number of records that have moved into the sums.
    evicted: usize,
    /// The latest end time of any record that has moved into the sums.
    evicted_until: u64,
}

impl History {
    fn new(capacity: usize) -> History {
        History { entries: VecDeque::new(), capacity, sums: Sums::default(), evicted: 0, evicted_until: 0 }
    }

    /// Adds a record. If the history is full, moves the oldest record into the sums and returns it.
    fn push(&mut self, entry: Entry, node: &str) -> Option<Arc<Entry>> {
        let is_full = self.entries.len() >= self.capacity;
        let oldest = self.entries.pop_front_if(|_| is_full);
        if let Some(oldest) = &oldest {
            self.sums.add(oldest, node);
            self.evicted += 1;
            self.evicted_until = self.evicted_until.max(oldest.last_ms());
        }
        self.entries.push_back(Arc::new(entry));
        oldest
    }

    fn part(&self, since_ms: u64, with_sums: bool) -> Part {
        let recent = self.entries.iter().filter(|entry| entry.end_ms() >= Some(since_ms));
        Part {
            entries: recent.cloned().collect(),
            sums: self.sums.since(if with_sums { since_ms } else { u64::MAX }),
            evicted_until: self.evicted_until,
        }
    }
}

/// The flow log of one node. Times are on the wall clock, as conntrack's are.
#[derive(Debug)]
pub struct FlowStore {
    node: String,
    started_ms: u64,
    /// The time at which the sums begin. It precedes `started_ms` if they were restored.
    sums_since_ms: u64,
    interruptions: Vec<[u64; 2]>,
    descriptions: Descriptions,
    origins: Origins,
    finished: History,
    denied: History,
    /// The position of each denied connection's latest record. Positions include the records that were already evicted.
    denied_index: HashMap<(u8, [SocketAddr; 2]), usize>,
    /// The position of the latest record of each request and server, in the finished or the denied history.
    request_index: HashMap<(Asked, SocketAddr), usize>,
}

impl FlowStore {
    /// Creates the empty log of a node.
    pub fn new(node: String, now_us: u64) -> FlowStore {
        FlowStore {
            node,
            started_ms: now_us / 1000,
            sums_since_ms: now_us / 1000,
            interruptions: Vec::new(),
            descriptions: Descriptions::new(now_us / 1000),
            origins: Origins::default(),
            finished: History::new(MAX_FINISHED),
            denied: History::new(MAX_DENIED),
            denied_index: HashMap::new(),
            request_index: HashMap::new(),
        }
    }

    /// Restores the sums from a previous agent's report of the whole period. The log must still be empty.
    pub fn restore(&mut self, saved: &FlowReport) {
        // The clock may have been set back.
        let saved_ms = saved.coverage.now.min(self.started_ms);
        self.sums_since_ms = saved.coverage.sums_since.min(saved_ms);
        self.finished.sums.restored_until = saved_ms;
        let absence =
            (self.started_ms - saved_ms > MIN_INTERRUPTION_MS).then_some([saved_ms, self.started_ms]);
        self.interruptions = saved.coverage.interruptions.iter().copied().chain(absence).collect();
        self.interruptions.drain(..self.interruptions.len().saturating_sub(MAX_INTERRUPTIONS));
        for sum in &saved.sums {
            let parties = sum.parties.map(|index| saved.parties.get(index));
            if let ([Some(client), Some(server)], Some(decision)) =
                (parties, saved.decisions.get(sum.decision))
            {
                let part =
                    if decision.verdict == Verdict::Deny { &mut self.denied } else { &mut self.finished };
                let parties = [client, server].map(|party| self.descriptions.share_party(party));
                part.sums.restore(sum, parties, self.descriptions.share_decision(decision));
            }
        }
    }

    /// Records that a new connection was not opened by an application. `ends` are its addresses before NAT.
    pub fn set_origin(&mut self, protocol: u8, ends: [SocketAddr; 2], origin: ConnectionOrigin, now_us: u64) {
        self.origins.insert(protocol, ends, origin, now_us);
    }

    /// Records that pods or policies may have changed, so that new connections need new descriptions.
    pub fn invalidate(&mut self) {
        self.descriptions.invalidate();
    }

    /// Records that a connection has started. Returns false if the caller must describe it with [`FlowStore::describe`].
    pub fn begin(&mut self, key: &ConnectionKey, now_us: u64) -> bool {
        self.descriptions.extend(key, now_us)
    }

    /// Records the description of a connection that began within a period. `None` makes the log ignore the connection.
    pub fn describe(&mut self, key: ConnectionKey, description: Option<Description>, period_us: [u64; 2]) {
        self.descriptions.insert(key, description, period_us);
    }

    /// Prepares a description for [`Snapshot::add_description`].
    pub fn share(&mut self, description: Description) -> Arc<Described> {
        self.descriptions.share(description)
    }

    /// Records a connection that conntrack has removed. Calls `describe` if the connection's start was missed.
    pub fn finish(
        &mut self,
        connection: TrackedConnection,
        describe: impl FnOnce(&ConnectionKey) -> Option<Description>,
    ) {
        let described =
            self.find(&connection).unwrap_or_else(|| Some(self.share(describe(&key_of(&connection))?)));
        if let Some(described) = described {
            self.finished.push(Entry::ended(self.origins.complete(connection), described, None), &self.node);
        }
    }

    /// Records a denied packet. `bytes` are those from the client and from the server, and `epoch` is the current policy epoch.
    pub fn deny(
        &mut self,
        protocol: u8,
        ends: [SocketAddr; 2],
        bytes: [u64; 2],
        description: Description,
        epoch: Epoch,
        now_us: u64,
    ) {
        let described = self.share(description);
        // Which end is the client is inferred from the policies, which may have changed since the packet was denied.
        let swapped = (ProtocolNumber(protocol) == ProtocolNumber::TCP).then(|| {
            let ([client, server], [sent, received], [one, other]) = (ends, bytes, &described.ends);
            ([server, client], [received, sent], [other, one])
        });
        for (ends, bytes, parties) in [(ends, bytes, described.ends.each_ref())].into_iter().chain(swapped) {
            let position =
                self.denied_index.get(&(protocol, ends)).and_then(|at| at.checked_sub(self.denied.evicted));
            if let Some(entry) = position.and_then(|position| self.denied.entries.get_mut(position))
                && entry.described.ends.each_ref() == parties
                && entry.connection.end_us.is_some_and(|end| now_us < end + MAX_DENIAL_GAP_US)
            {
                let Entry { connection, denied_in, .. } = Arc::make_mut(entry);
                *denied_in = Some(epoch);
                connection.end_us = Some(now_us);
                connection.bytes.iter_mut().flatten().zip(bytes).for_each(|(sum, more)| *sum += more);
                return;
            }
        }
        let position = self.denied.evicted + self.denied.entries.len();
        let connection = self.origins.complete(TrackedConnection {
            id: 0,
            protocol,
            original: ends,
            translated: ends,
            start_us: Some(now_us),
            end_us: Some(now_us),
            is_answered: false,
            is_assured: false,
            origin: ConnectionOrigin::Application,
            allowed_in: None,
            bytes: Some(bytes),
        });
        self.denied_index.insert((protocol, ends), position);
        self.push_denial(Entry::ended(connection, described, Some(epoch)));
    }

    /// Records requests that a proxy has asked about in a period. `server` is the pod that may have got them.
    pub fn add_requests(
        &mut self,
        asked: &Asked,
        server: SocketAddr,
        mut description: Description,
        epoch: Epoch,
        [first_us, last_us]: [u64; 2],
    ) {
        description.parties[1].requests = [asked.request.clone()].into();
        let described = self.share(description);
        let is_denied = asked.verdict == Verdict::Deny;
        let history = if is_denied { &mut self.denied } else { &mut self.finished };
        let key = (asked.clone(), server);
        let position = self.request_index.get(&key).and_then(|at| at.checked_sub(history.evicted));
        if let Some(entry) = position.and_then(|position| history.entries.get_mut(position))
            && entry.described == described
            && entry.connection.start_us.is_some_and(|start| last_us < start + MAX_REQUEST_PERIOD_US)
        {
            Arc::make_mut(entry).connection.end_us = Some(last_us);
            return;
        }
        if self.request_index.len() >= MAX_INDEXED_REQUESTS {
            self.request_index.clear();
        }
        self.request_index.insert(key, history.evicted + history.entries.len());
        let client = SocketAddr::new(asked.client, 0);
        let connection = TrackedConnection {
            id: 0,
            protocol: ProtocolNumber::TCP.0,
            original: [client, asked.target],
            translated: [client, server],
            start_us: Some(first_us),
            end_us: Some(last_us),
            is_answered: !is_denied,
            is_assured: !is_denied,
            origin: ConnectionOrigin::Application,
            allowed_in: None,
            bytes: None,
        };
        let entry = Entry::ended(connection, described, is_denied.then_some(epoch));
        if is_denied {
            self.push_denial(entry);
        } else {
            self.finished.push(entry, &self.node);
        }
    }

    fn push_denial(&mut self, entry: Entry) {
        let Some(oldest) = self.denied.push(entry, &self.node) else { return };
        let key = (oldest.connection.protocol, oldest.connection.original);
        if self.denied_index.get(&key).is_some_and(|position| *position < self.denied.evicted) {
            self.denied_index.remove(&key);
        }
    }

    /// Copies the data that a query needs, so that another thread can build the report. `tracked` are conntrack's entries,
    /// which must have been read before its latest events were applied.
    pub fn snapshot(&self, query: FlowQuery, tracked: Vec<TrackedConnection>, now_us: u64) -> Snapshot {
        let now_ms = now_us / 1000;
        let since_ms = query.start(now_ms);
        let recent = tracked
            .into_iter()
            .filter(|connection| connection.end_us.is_none_or(|end| end / 1000 >= since_ms));
        let oldest_ms = since_ms.max(now_ms.saturating_sub(MAX_INTERRUPTION_AGE_MS));
        let is_relevant = |[_, end]: &[u64; 2]| query.with_sums && *end >= oldest_ms;
        Snapshot {
            node: self.node.clone(),
            started_ms: self.started_ms,
            sums_since_ms: self.sums_since_ms,
            interruptions: self.interruptions.iter().copied().filter(is_relevant).collect(),
            now_ms,
            tracked: recent
                .map(|connection| (self.origins.complete(connection), self.find(&connection)))
                .collect(),
            late: HashMap::new(),
            finished: self.finished.part(since_ms, query.with_sums),
            denied: self.denied.part(since_ms, query.with_sums),
            query,
        }
    }

    fn find(&self, connection: &TrackedConnection) -> Option<Option<Arc<Described>>> {
        self.descriptions.find(&key_of(connection), connection.start_us?)
    }
}

#[cfg(test)]
mod tests;
