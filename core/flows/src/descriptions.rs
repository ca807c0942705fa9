//! Caches each connection's description (its client, server and policy decision) as of the time the connection started.
//!
//! Connections between the same addresses and to the same port share a description until pods or policies change. The memory
//! therefore does not grow with the number of connections.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use tartan_api::explain::Verdict;
use tartan_api::flows::{ConnectionKey, Decision, Description, Party, PartyKind};
use tartan_model::Path;

use crate::interner::{Interner, Shared};
use tartan_api::workload::{stable_labels, workload_name};

/// Maximum number of remembered descriptions. When it is reached, the older half is dropped.
const MAX_VERSIONS: usize = 16_384;
/// The kernel sets a connection's start slightly before it sends the event.
const EVENT_DELAY_US: u64 = 10_000;

/// One end of a connection, described at each level of detail that reports need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct End {
    pub(crate) pod: Shared<Party>,
    pub(crate) workload: Shared<Party>,
    /// A placeholder for the unknown pod that had the address before.
    pub(crate) previous: Shared<Party>,
    pub(crate) since: Since,
}

/// The time from which a pod has had its address, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Since {
    Exactly(u64),
    /// The pod is older than the log, which started at this time.
    Before(u64),
}

/// A [`Description`] whose parts are shared with other connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Described {
    pub(crate) ends: [End; 2],
    pub(crate) decision: Shared<Decision>,
    /// The decision to report for a connection that was allowed, if `decision` does not explain why.
    pub(crate) unexplained: Shared<Decision>,
    pub(crate) path: Option<Path>,
}

/// A description, and the period in which the connections that it describes started.
#[derive(Debug, Clone)]
struct Version {
    first_us: u64,
    last_us: u64,
    /// The value of [`Descriptions::epoch`] when the description was last confirmed.
    epoch: u64,
    /// `None` for connections that the log ignores.
    described: Option<Arc<Described>>,
}

/// The descriptions of recent connections.
#[derive(Debug, Default)]
pub(crate) struct Descriptions {
    versions: HashMap<ConnectionKey, Vec<Version>>,
    started_ms: u64,
    count: usize,
    epoch: u64,
    parties: Interner<Party>,
    decisions: Interner<Decision>,
}

impl Descriptions {
    pub(crate) fn new(started_ms: u64) -> Descriptions {
        Descriptions { started_ms, ..Descriptions::default() }
    }

    /// Records that pods or policies may have changed.
    pub(crate) fn invalidate(&mut self) {
        self.epoch += 1;
    }

    /// Extends a key's current description to cover connections that started up to `now_us`. Returns false if the key has no
    /// current description.
    pub(crate) fn extend(&mut self, key: &ConnectionKey, now_us: u64) -> bool {
        let latest = self.versions.get_mut(key).and_then(|versions| versions.last_mut());
        latest.filter(|latest| latest.epoch == self.epoch).map(|latest| latest.last_us = now_us).is_some()
    }

    /// Records the description of a connection that began within a period.
    pub(crate) fn insert(
        &mut self,
        key: ConnectionKey,
        description: Option<Description>,
        period_us: [u64; 2],
    ) {
        if self.count >= MAX_VERSIONS {
            self.drop_older_half();
        }
        let described = description.map(|description| self.share(description));
        let ([first_us, last_us], epoch) = (period_us, self.epoch);
        let versions = self.versions.entry(key).or_insert_with(|| Vec::with_capacity(1));
        match versions.last_mut().filter(|latest| latest.described == described) {
            Some(latest) => (latest.last_us, latest.epoch) = (last_us, epoch),
            None => {
                versions.push(Version { first_us, last_us, epoch, described });
                self.count += 1;
            }
        }
    }

    /// Returns the description of a connection at its start. The inner value is `None` if the log ignores the connection.
    pub(crate) fn find(&self, key: &ConnectionKey, start_us: u64) -> Option<Option<Arc<Described>>> {
        let version = self.versions.get(key)?.iter().find(|version| start_us <= version.last_us)?;
        (start_us + EVENT_DELAY_US >= version.first_us).then(|| version.described.clone())
    }

    pub(crate) fn share(&mut self, description: Description) -> Arc<Described> {
        let Description { parties: [client, server], since: [client_since, server_since], decision, path } =
            description;
        Arc::new(Described {
            ends: [self.end(client, client_since), self.end(server, server_since)],
            decision: self.decisions.intern(decision),
            unexplained: self.decisions.intern(Decision::unexplained(Verdict::Allow)),
            path,
        })
    }

    pub(crate) fn share_party(&mut self, party: &Party) -> Shared<Party> {
        self.parties.intern(party.clone())
    }

    pub(crate) fn share_decision(&mut self, decision: &Decision) -> Shared<Decision> {
        self.decisions.intern(decision.clone())
    }

    fn end(&mut self, mut party: Party, since_ms: u64) -> End {
        let since = if since_ms == 0 { Since::Before(self.started_ms) } else { Since::Exactly(since_ms) };
        let Some(name) = &party.pod else {
            // Each combination of other names would get a sum of its own.
            let workload = self.parties.intern(Party {
                other_names: BTreeSet::new(),
                requests: BTreeSet::new(),
                ..party.clone()
            });
            let party = self.parties.intern(party);
            return End { pod: party.clone(), workload, previous: party, since: Since::Exactly(0) };
        };
        party.workload = Some(workload_name(name, &party.labels));
        let labels = stable_labels(&party.labels);
        let workload = Party { pod: None, node: None, labels, requests: BTreeSet::new(), ..party.clone() };
        let previous = Party { kind: PartyKind::UnknownPod, node: party.node.clone(), ..Party::default() };
        End {
            pod: self.parties.intern(Party { labels: BTreeMap::new(), ..party }),
            workload: self.parties.intern(workload),
            previous: self.parties.intern(previous),
            since,
        }
    }

    fn drop_older_half(&mut self) {
        let mut times: Vec<u64> = self.versions.values().flatten().map(|version| version.last_us).collect();
        let middle = times.len() / 2;
        let median = *times.select_nth_unstable(middle).1;
        self.versions.retain(|_, versions| {
            versions.retain(|version| version.last_us > median);
            !versions.is_empty()
        });
        self.count = self.versions.values().map(Vec::len).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{connection, description};
    use crate::key_of;

    #[test]
    fn a_port_scan_cannot_grow_the_descriptions() {
        let mut descriptions = Descriptions::default();
        let key = |port| key_of(&connection(40_000, port, 0));
        for port in 1..=u16::MAX {
            let time = u64::from(port);
            descriptions.insert(key(port), Some(description("a", "b")), [time, time]);
        }
        assert!(descriptions.versions.len() <= MAX_VERSIONS);
        assert!(descriptions.find(&key(u16::MAX), u16::MAX.into()).is_some());
        assert!(descriptions.find(&key(1), 1).is_none());
    }
}
