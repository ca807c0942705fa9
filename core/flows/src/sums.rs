//! Bounded sums of connections by workload pair and port.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use tartan_api::flows::{ConnectionKey, Crossing, Decision, Party, PartyKind, Totals};

use crate::entry::{Entry, key_of};
use crate::interner::Shared;

/// Maximum number of sums. When it is reached, the quarter that was updated longest ago is dropped.
const MAX_SUMS: usize = 8_192;
/// A sum with this many addresses may have had more.
pub(crate) const MAX_ADDRESSES: usize = 17;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SumKey {
    pub(crate) parties: [Shared<Party>; 2],
    pub(crate) decision: Shared<Decision>,
    pub(crate) crossing: Crossing,
    protocol: u8,
    port: u16,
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
    /// The latest time in any dropped sum.
    pub(crate) dropped_until: u64,
}

impl Sums {
    /// Adds a connection. One that is open counts until `now_ms`.
    pub(crate) fn add(&mut self, entry: &Entry, node: &str, now_ms: u64) {
        let latest = key_of(&entry.connection);
        let key = SumKey {
            parties: entry.workloads().map(Shared::clone),
            decision: entry.decision(node).clone(),
            crossing: entry.crossing(node),
            protocol: latest.protocol,
            port: latest.server.port(),
        };
        if self.all.len() >= MAX_SUMS && !self.all.contains_key(&key) {
            self.drop_oldest();
        }
        let ends = key.parties.iter().zip([latest.client, latest.server.ip()]);
        let address =
            ends.filter(|(party, _)| party.kind != PartyKind::Pod).map(|(_, address)| address).next();
        let [bytes_sent, bytes_received] = entry.connection.bytes.unwrap_or_default();
        let last = entry.end_ms().unwrap_or(now_ms);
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
        Sums { all, dropped_until: self.dropped_until }
    }

    fn drop_oldest(&mut self) {
        let mut times: Vec<u64> = self.all.values().map(|sum| sum.totals.last).collect();
        let limit = *times.select_nth_unstable(MAX_SUMS / 4).1;
        self.all.retain(|_, sum| sum.totals.last > limit);
        self.dropped_until = self.dropped_until.max(limit);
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
