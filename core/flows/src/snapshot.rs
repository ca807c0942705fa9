//! Builds a node's report from a copy of its flow log and from conntrack's entries.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use tartan_api::flows::{
    ConnectionKey, Coverage, FlowQuery, FlowReport, MAX_RECORDS, Record, Sum, Timeline, Tuple,
};
use tartan_dataplane::TrackedConnection;

use crate::descriptions::Described;
use crate::entry::{Entry, key_of};
use crate::interner::Shared;
use crate::sums::Sums;

/// The finished or the denied connections of a period.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) entries: Vec<Arc<Entry>>,
    pub(crate) sums: Sums,
    pub(crate) evicted_until: u64,
}

impl Part {
    fn timeline(&self, query: &FlowQuery, node: &str, started_ms: u64) -> Timeline {
        let mut denials: BTreeMap<[u64; 2], u64> = BTreeMap::new();
        for entry in self.entries.iter().filter(|entry| entry.matches(query, node)) {
            let span = [entry.start_ms().unwrap_or(started_ms), entry.last_ms()];
            *denials.entry(span.map(|time| time / 1000 * 1000)).or_default() += 1;
        }
        Timeline {
            since: self.evicted_until.max(started_ms),
            denials: Vec::from_iter(denials),
            changes: Vec::new(),
        }
    }
}

/// A copy of all data that is needed to answer one query.
#[derive(Debug)]
pub struct Snapshot {
    pub(crate) node: String,
    pub(crate) query: FlowQuery,
    pub(crate) started_ms: u64,
    pub(crate) sums_since_ms: u64,
    pub(crate) interruptions: Vec<[u64; 2]>,
    pub(crate) now_ms: u64,
    /// Conntrack's entries, each with its description: `None` if none was found, or `Some(None)` if the log ignores the
    /// connection.
    pub(crate) tracked: Vec<(TrackedConnection, Option<Option<Arc<Described>>>)>,
    /// Current descriptions for the connections whose start was missed.
    pub(crate) late: HashMap<ConnectionKey, Option<Arc<Described>>>,
    pub(crate) finished: Part,
    pub(crate) denied: Part,
}

impl Snapshot {
    /// Returns the connections whose start was missed. Those that get no description count as skipped.
    pub fn undescribed(&self) -> Vec<ConnectionKey> {
        let missed = self.tracked.iter().filter(|(_, found)| found.is_none());
        missed.map(|(connection, _)| key_of(connection)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Adds the description of a connection that [`Snapshot::undescribed`] returned. With `None`, the report ignores the
    /// connection.
    pub fn add_description(&mut self, key: ConnectionKey, described: Option<Arc<Described>>) {
        self.late.insert(key, described);
    }

    /// Returns the report, without the fields that only the agent can fill in.
    pub fn report(self) -> FlowReport {
        let Snapshot {
            node,
            query,
            started_ms,
            sums_since_ms,
            interruptions,
            now_ms,
            tracked,
            late,
            mut finished,
            mut denied,
        } = self;
        // An entry may have ended after it was read, and a dump may list an entry twice.
        let mut known: HashSet<u64> = finished.entries.iter().map(|entry| entry.connection.id).collect();
        let mut skipped = 0;
        for (connection, found) in tracked.into_iter().filter(|(connection, _)| known.insert(connection.id)) {
            match found.or_else(|| late.get(&key_of(&connection)).cloned()) {
                Some(Some(described)) => finished.entries.push(Arc::new(Entry {
                    connection,
                    described,
                    denied_in: None,
                    read_ms: now_ms,
                })),
                Some(None) => {}
                None => skipped += 1,
            }
        }
        let mut tables = Tables::default();
        let mut sums = Vec::new();
        for Part { entries, sums: part, .. } in
            [&mut finished, &mut denied].into_iter().filter(|_| query.with_sums)
        {
            entries.iter().for_each(|entry| part.add(entry, &node));
            sums.extend(part.all.drain().map(|(key, sum)| Sum {
                parties: key.parties.each_ref().map(|party| tables.parties.index(party)),
                decision: tables.decisions.index(&key.decision),
                crossing: key.crossing,
                is_answered: key.is_answered,
                latest: sum.latest,
                addresses: sum.addresses,
                other_names: sum.other_names,
                requests: sum.requests,
                frontends: sum.frontends,
                totals: sum.totals,
                outcome: key.outcome,
                last_start: sum.last_start,
                is_incidental: key.is_incidental,
                is_translated: key.is_translated,
                cause: None,
            }));
        }
        let all = finished.entries.iter().chain(&denied.entries).filter(|_| query.limit > 0);
        let mut selected: Vec<&Arc<Entry>> = all.filter(|entry| entry.matches(&query, &node)).collect();
        selected.sort_unstable_by_key(|entry| entry.connection.start_us);
        let omitted = selected.len().saturating_sub(query.limit.min(MAX_RECORDS));
        let selected = selected.split_off(omitted);
        let records = selected.iter().map(|entry| tables.record(entry, &node)).collect();
        let lifted_denials = lifted_denials(&selected, &finished.entries);
        let parts = if query.denied { vec![&denied] } else { vec![&finished, &denied] };
        let unanswered = finished.sums.unanswered_dropped_until.max(denied.sums.unanswered_dropped_until);
        let gaps = [(finished.sums.dropped_until, "older"), (unanswered, "unanswered or denied")]
            .into_iter()
            .filter(|(until, _)| query.with_sums && *until >= Some(query.start(now_ms)))
            .map(|(_, kind)| {
                format!(
                    "node {node} saw too many workload pairs and ports, so its sums lack {kind} connections"
                )
            });
        let coverage = Coverage {
            gaps: gaps.collect(),
            now: now_ms,
            records_since: parts.iter().map(|part| part.evicted_until).fold(started_ms, u64::max),
            interruptions,
            sums_since: sums_since_ms.max(finished.sums.dropped_until.unwrap_or_default()),
            skipped,
            omitted: omitted as u64,
            ..Coverage::default()
        };
        let (parties, decisions) = (tables.parties.values, tables.decisions.values);
        FlowReport {
            timeline: query.with_timeline.then(|| denied.timeline(&query, &node, started_ms)),
            outcomes: selected.iter().map(|entry| entry.outcome(&node)).collect(),
            incidental: (0..).zip(&selected).filter(|(_, it)| it.is_incidental()).map(|(at, _)| at).collect(),
            node,
            coverage,
            parties,
            decisions,
            records,
            lifted_denials,
            sums,
            ..FlowReport::default()
        }
    }
}

/// Returns the positions of the denials in `selected` whose connection a later policy has allowed again.
fn lifted_denials(selected: &[&Arc<Entry>], allowed: &[Arc<Entry>]) -> Vec<usize> {
    /// How much later than its packet a denial may be recorded.
    const LOG_DELAY_US: u64 = 500_000;
    let key = |entry: &Entry| {
        let TrackedConnection { protocol, original: [client, _], translated: [_, server], .. } =
            entry.connection;
        (protocol, client, server)
    };
    let mut denials: HashMap<_, Vec<_>> = HashMap::new();
    for (position, entry) in selected.iter().enumerate() {
        if let Some(epoch) = entry.denied_in {
            denials.entry(key(entry)).or_default().push((position, epoch, entry.connection));
        }
    }
    let mut lifted = BTreeSet::new();
    for entry in allowed.iter().filter(|_| !denials.is_empty()) {
        let TrackedConnection { start_us, allowed_in, .. } = entry.connection;
        for (position, epoch, denial) in denials.get(&key(entry)).into_iter().flatten() {
            let began_later =
                start_us >= denial.start_us && start_us.map(|start| start + LOG_DELAY_US) >= denial.end_us;
            if began_later || allowed_in >= Some(epoch.level()) {
                lifted.insert(*position);
            }
        }
    }
    lifted.into_iter().collect()
}

/// The values that records and sums refer to.
#[derive(Default)]
struct Tables {
    parties: Table<tartan_api::flows::Party>,
    decisions: Table<tartan_api::flows::Decision>,
}

impl Tables {
    fn record(&mut self, entry: &Entry, node: &str) -> Record {
        let TrackedConnection { protocol, original, translated, bytes, .. } = entry.connection;
        let tuple = |[client, server]: [_; 2]| Tuple { protocol, client, server };
        let parties = entry.pods().map(|party| self.parties.index(party));
        // The log keeps labels only once for each workload.
        for (index, workload) in parties.into_iter().zip(entry.workloads()) {
            if let Some(pod) = self.parties.values.get_mut(index).filter(|pod| pod.labels.is_empty()) {
                pod.labels.clone_from(&workload.labels);
            }
        }
        Record {
            original: tuple(original),
            translated: tuple(translated),
            parties,
            decision: self.decisions.index(entry.decision(node)),
            path: entry.described.path,
            is_denial: entry.is_denial(),
            start: entry.start_ms(),
            end: entry.end_ms(),
            bytes,
        }
    }
}

struct Table<T> {
    values: Vec<T>,
    indexes: HashMap<Shared<T>, usize>,
}

impl<T> Default for Table<T> {
    fn default() -> Table<T> {
        Table { values: Vec::new(), indexes: HashMap::new() }
    }
}

impl<T: Clone> Table<T> {
    fn index(&mut self, value: &Shared<T>) -> usize {
        *self.indexes.entry(value.clone()).or_insert_with(|| {
            self.values.push(T::clone(value));
            self.values.len() - 1
        })
    }
}
