//! Bounded sums of connections by workload pair and port.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use tartan_api::flows::{ConnectionKey, Crossing, Decision, Party, PartyKind, Totals};
use tartan_model::Family;

use crate::entry::{Entry, key_of};
use crate::interner::Shared;

/// Maximum number of sums. When it is reached, a quarter of the sums is dropped. Sums of unanswered connections are dropped
/// first, so that a port scan cannot displace real traffic. The oldest sums are dropped next.
const MAX_SUMS: usize = 8_192;
/// A sum with this many addresses may have had more.
pub(crate) const MAX_ADDRESSES: usize = 17;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SumKey {
    pub(crate) parties: [Shared<Party>; 2],
    pub(crate) decision: Shared<Decision>,
    pub(crate) crossing: Crossing,
    pub(crate) is_answered: bool,
    protocol: u8,
    port: u16,
    /// Set if one end is not a pod, so that each family has its own room for addresses.
    family: Option<Family>,
}

#[derive(Debug, Clone)]
pub(crate) struct SumValue {
    pub(crate) latest: ConnectionKey,
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) totals: Totals,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Sums {
    pub(crate) all: HashMap<SumKey, SumValue>,
    /// The latest time in any dropped sum of answered connections.
    pub(crate) dropped_until: Option<u64>,
    /// The latest time in any dropped sum of unanswered or denied connections.
    pub(crate) unanswered_dropped_until: Option<u64>,
}

impl Sums {
    pub(crate) fn add(&mut self, entry: &Entry, node: &str) {
        let latest = key_of(&entry.connection);
        let parties = entry.workloads().map(Shared::clone);
        // The server's node counts a connection from outside that this node only passes on.
        let is_passed_on = parties[0].kind == PartyKind::Outside
            && entry.crossing(node) == Crossing::Outgoing
            && entry.connection.translated[0] == entry.connection.original[0];
        if is_passed_on && !entry.is_denial() {
            return;
        }
        let ends = parties.iter().zip([latest.client, latest.server.ip()]);
        let address =
            ends.filter(|(party, _)| party.kind != PartyKind::Pod).map(|(_, address)| address).next();
        let key = SumKey {
            parties,
            decision: entry.decision(node).clone(),
            crossing: entry.crossing(node),
            is_answered: entry.connection.is_answered,
            protocol: latest.protocol,
            port: latest.server.port(),
            family: address.map(Family::of),
        };
        if self.all.len() >= MAX_SUMS && !self.all.contains_key(&key) {
            self.make_room();
        }
        let [bytes_sent, bytes_received] = entry.connection.bytes.unwrap_or_default();
        let last = entry.last_ms();
        let totals = Totals {
            connections: 1,
            bytes_sent,
            bytes_received,
            first: entry.start_ms().unwrap_or(last),
            last,
        };
        let empty = || SumValue { latest, addresses: BTreeSet::new(), totals: Totals::default() };
        let sum = self.all.entry(key).or_insert_with(empty);
        if last >= sum.totals.last {
            sum.latest = latest;
        }
        if sum.addresses.len() < MAX_ADDRESSES {
            sum.addresses.extend(address);
        }
        sum.totals = added(sum.totals, totals);
    }

    /// Returns the sums that have a connection at or after a time.
    pub(crate) fn since(&self, time_ms: u64) -> Sums {
        let recent = self.all.iter().filter(|(_, sum)| sum.totals.last >= time_ms);
        let all = recent.map(|(key, sum)| (key.clone(), sum.clone())).collect();
        Sums { all, ..*self }
    }

    fn make_room(&mut self) {
        let rank = |key: &SumKey, sum: &SumValue| (key.is_answered, sum.totals.last);
        let mut ranks: Vec<(bool, u64)> = self.all.iter().map(|(key, sum)| rank(key, sum)).collect();
        let (lower, limit, _) = ranks.select_nth_unstable(MAX_SUMS / 4);
        // All open connections have the same time.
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
    if one.connections == 0 || other.connections == 0 {
        return if one.connections == 0 { other } else { one };
    }
    Totals {
        connections: one.connections.saturating_add(other.connections),
        bytes_sent: one.bytes_sent.saturating_add(other.bytes_sent),
        bytes_received: one.bytes_received.saturating_add(other.bytes_received),
        first: one.first.min(other.first),
        last: one.last.max(other.last),
    }
}
