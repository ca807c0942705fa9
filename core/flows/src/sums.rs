//! Bounded sums of connections by workload pair and port.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use tartan_api::flows::{
    ConnectionKey, Crossing, Decision, Outcome, Party, PartyKind, ProxiedRequest, Sum, Totals,
};
use tartan_model::{DomainName, Family};

use crate::entry::{Entry, key_of};
use crate::interner::Shared;
use crate::requests;

/// Maximum number of sums. When it is reached, a quarter of the sums is dropped. Sums of unanswered connections are dropped
/// first, so that a port scan cannot displace real traffic. Those of pods without labels follow, because every `docker run --rm`
/// has a new name. The oldest sums are dropped next.
const MAX_SUMS: usize = 8_192;
/// If a client, such as a crawler, has more than this many sums for servers with DNS names, those sums are dropped as early as
/// the sums of pods without labels.
const MANY_NAMES: usize = 512;
/// Maximum number of addresses stored in a sum. A sum that has this many may be incomplete.
pub(crate) const MAX_ADDRESSES: usize = 17;
/// Maximum number of a server's other DNS names in a sum.
const MAX_OTHER_NAMES: usize = 64;
/// Maximum number of addresses of Services and published ports in a sum.
const MAX_FRONTENDS: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SumKey {
    pub(crate) parties: [Shared<Party>; 2],
    pub(crate) decision: Shared<Decision>,
    pub(crate) crossing: Crossing,
    pub(crate) is_answered: bool,
    pub(crate) outcome: Option<Outcome>,
    pub(crate) is_incidental: bool,
    pub(crate) is_translated: bool,
    is_request: bool,
    protocol: u8,
    port: u16,
    /// The address family, if one end is not a pod. This gives each family its own `MAX_ADDRESSES` limit.
    family: Option<Family>,
}

#[derive(Debug, Clone)]
pub(crate) struct SumValue {
    pub(crate) latest: ConnectionKey,
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) other_names: BTreeSet<DomainName>,
    pub(crate) requests: BTreeSet<ProxiedRequest>,
    pub(crate) frontends: BTreeSet<SocketAddr>,
    pub(crate) totals: Totals,
    pub(crate) last_start: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Sums {
    pub(crate) all: HashMap<SumKey, SumValue>,
    /// The latest time in any dropped sum of answered connections.
    pub(crate) dropped_until: Option<u64>,
    /// The latest time in any dropped sum of unanswered or denied connections.
    pub(crate) unanswered_dropped_until: Option<u64>,
    /// Connections that began before this time are already counted in the restored sums.
    pub(crate) restored_until: u64,
}

impl Sums {
    pub(crate) fn add(&mut self, entry: &Entry, node: &str) {
        let latest = key_of(&entry.connection);
        let parties = entry.workloads().map(Shared::clone);
        // Skip a connection from outside that this node only forwards, because the server's node counts it.
        let is_passed_on = parties[0].kind == PartyKind::Outside
            && entry.crossing(node) == Crossing::Outgoing
            && entry.connection.translated[0] == entry.connection.original[0];
        if is_passed_on && !entry.is_denial() && entry.requests().is_empty() {
            return;
        }
        let last = entry.last_ms();
        let first = entry.start_ms().unwrap_or(last);
        let is_counted = entry.start_ms().unwrap_or(0) < self.restored_until;
        // The previous agent has already counted such a connection, and knew its pods. Only the time until which it stays open
        // is new.
        let has_unknown_end = parties.iter().any(|party| party.kind == PartyKind::UnknownPod);
        if is_counted && (last < self.restored_until || has_unknown_end) {
            return;
        }
        let [bytes_sent, bytes_received] = entry.connection.bytes.filter(|_| !is_counted).unwrap_or_default();
        let ends = parties.iter().zip([latest.client, latest.server.ip()]);
        let address =
            ends.filter(|(party, _)| party.kind != PartyKind::Pod).map(|(_, address)| address).next();
        let key = SumKey {
            parties,
            decision: entry.decision(node).clone(),
            crossing: entry.crossing(node),
            is_answered: entry.connection.is_answered,
            outcome: entry.outcome(node),
            is_incidental: entry.is_incidental(),
            is_translated: entry.connection.original[1] != entry.connection.translated[1],
            is_request: !entry.requests().is_empty(),
            protocol: latest.protocol,
            port: latest.server.port(),
            family: address.map(Family::of),
        };
        let totals = Totals { connections: u64::from(!is_counted), bytes_sent, bytes_received, first, last };
        let sum = self.insert(key, latest, address, totals, first);
        let [_, frontend] = entry.connection.original;
        if frontend != latest.server && sum.frontends.len() < MAX_FRONTENDS {
            sum.frontends.insert(frontend);
        }
        requests::sample(&mut sum.requests, entry.requests());
        for name in &entry.described.ends[1].pod.other_names {
            if sum.other_names.len() < MAX_OTHER_NAMES && !sum.other_names.contains(name) {
                sum.other_names.insert(name.clone());
            }
        }
    }

    /// Adds a sum that a previous agent has saved.
    pub(crate) fn restore(&mut self, sum: &Sum, parties: [Shared<Party>; 2], decision: Shared<Decision>) {
        let Sum { crossing, is_answered, outcome, is_incidental, is_translated, latest, .. } = *sum;
        let (protocol, port) = (latest.protocol, latest.server.port());
        let family = sum.addresses.first().copied().map(Family::of);
        let key = SumKey {
            parties,
            decision,
            crossing,
            is_answered,
            outcome,
            is_incidental,
            is_translated,
            is_request: !sum.requests.is_empty(),
            protocol,
            port,
            family,
        };
        let restored = self.insert(key, latest, sum.addresses.iter().copied(), sum.totals, sum.last_start);
        requests::sample(&mut restored.requests, &sum.requests);
        restored.frontends.extend(&sum.frontends);
        restored.other_names.extend(sum.other_names.iter().cloned());
    }

    fn insert(
        &mut self,
        key: SumKey,
        latest: ConnectionKey,
        addresses: impl IntoIterator<Item = IpAddr>,
        totals: Totals,
        last_start: u64,
    ) -> &mut SumValue {
        if self.all.len() >= MAX_SUMS && !self.all.contains_key(&key) {
            self.make_room();
        }
        let empty = || SumValue {
            latest,
            addresses: BTreeSet::new(),
            other_names: BTreeSet::new(),
            requests: BTreeSet::new(),
            frontends: BTreeSet::new(),
            totals: Totals::default(),
            last_start,
        };
        let sum = self.all.entry(key).or_insert_with(empty);
        if totals.last >= sum.totals.last {
            sum.latest = latest;
        }
        let room = MAX_ADDRESSES.saturating_sub(sum.addresses.len());
        sum.addresses.extend(addresses.into_iter().take(room));
        (sum.totals, sum.last_start) = (added(sum.totals, totals), sum.last_start.max(last_start));
        sum
    }

    /// Returns the sums that have a connection at or after `time_ms`.
    pub(crate) fn since(&self, time_ms: u64) -> Sums {
        let recent = self.all.iter().filter(|(_, sum)| sum.totals.last >= time_ms);
        let all = recent.map(|(key, sum)| (key.clone(), sum.clone())).collect();
        Sums { all, ..*self }
    }

    fn make_room(&mut self) {
        let mut named: HashMap<Shared<Party>, usize> = HashMap::new();
        for key in self.all.keys().filter(|key| key.parties[1].name.is_some()) {
            *named.entry(key.parties[0].clone()).or_default() += 1;
        }
        let rank = |key: &SumKey, sum: &SumValue| {
            let is_crawling = key.parties[1].name.is_some() && named.get(&key.parties[0]) > Some(&MANY_NAMES);
            let is_unlabeled =
                |party: &Shared<Party>| party.kind == PartyKind::Pod && party.labels.is_empty();
            (key.is_answered, !is_crawling && !key.parties.iter().any(is_unlabeled), sum.totals.last)
        };
        let mut ranks: Vec<(bool, bool, u64)> = self.all.iter().map(|(key, sum)| rank(key, sum)).collect();
        let (lower, limit, _) = ranks.select_nth_unstable(MAX_SUMS / 4);
        // All open connections have the same time, so ties are common. Drop only as many tied sums as necessary.
        let mut ties = 1 + lower.iter().filter(|rank| *rank == limit).count();
        self.all.retain(|key, sum| {
            let is_tie = rank(key, sum) == *limit && ties > 0;
            ties -= usize::from(is_tie);
            let is_dropped = is_tie || rank(key, sum) < *limit;
            let until =
                if key.is_answered { &mut self.dropped_until } else { &mut self.unanswered_dropped_until };
            *until = (*until).max(is_dropped.then_some(sum.totals.last));
            !is_dropped
        });
    }
}

/// Returns the totals of two sets of connections.
pub(crate) fn added(one: Totals, other: Totals) -> Totals {
    if one == Totals::default() || other == Totals::default() {
        return if one == Totals::default() { other } else { one };
    }
    Totals {
        connections: one.connections.saturating_add(other.connections),
        bytes_sent: one.bytes_sent.saturating_add(other.bytes_sent),
        bytes_received: one.bytes_received.saturating_add(other.bytes_received),
        first: one.first.min(other.first),
        last: one.last.max(other.last),
    }
}
