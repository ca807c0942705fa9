//! Holds back the objects of a change until its [record](super::change) is gone, so that the agent gets them together.
//!
//! A watch reports only the last value of each key, so two changes in one batch cannot be separated. The objects of a
//! batch are therefore held or passed as a whole. The entries of nodes and pods always pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tartan_model::Names;
use tartan_store::Change;

use crate::cluster::CHANGE_TIMEOUT;
use crate::cluster::kv::barrier::WAITS;
use crate::cluster::kv::change::{CHANGES, ChangeRecord, object_of};
use crate::state::time_of_millis;

/// Maximum time for which objects are held. Overlapping changes of the same objects could otherwise hold them forever.
const MAX_HOLD: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct ChangeGate {
    /// The records in the store, by key.
    open: BTreeMap<String, OpenChange>,
    /// No two groups share a record or an object.
    held: Vec<Group>,
    /// Requests of `apply --wait`, with their arrival. Each waits for the objects that were held by then.
    barriers: Vec<(Instant, Change)>,
    /// The time of the latest listing.
    listed_at: Option<Instant>,
}

struct OpenChange {
    record: ChangeRecord,
    /// `None` once the change is overdue.
    deadline: Option<Instant>,
}

/// Entries that pass together, once none of the records is open.
struct Group {
    records: BTreeSet<String>,
    objects: BTreeSet<String>,
    changes: Vec<Change>,
    since: Instant,
}

impl Group {
    fn is_linked_to(&self, other: &Group) -> bool {
        !self.records.is_disjoint(&other.records) || !self.objects.is_disjoint(&other.objects)
    }

    fn followed_by(mut self, later: Group) -> Group {
        self.records.extend(later.records);
        self.objects.extend(later.objects);
        self.changes.extend(later.changes);
        self.since = self.since.min(later.since);
        self
    }
}

impl ChangeGate {
    /// Starts again from a listing of the whole store. Returns the entries that the agent may get now.
    pub(super) fn pass_listing(&mut self, entries: Vec<Change>, now: Instant, now_ms: u64) -> Vec<Change> {
        *self = ChangeGate { listed_at: Some(now), ..ChangeGate::default() };
        self.add_records(&entries, now);
        for change in self.open.values_mut() {
            change.deadline.take_if(|_| change.record.is_abandoned(now_ms));
        }
        // A listing does not show which objects a change has deleted, so it waits for all changes.
        self.filter(entries, self.open.keys().cloned().collect(), now)
    }

    /// Takes a batch from the watch, which may be empty. Returns the changes that the agent may get now.
    pub(super) fn pass(&mut self, batch: Vec<Change>, now: Instant) -> Vec<Change> {
        self.add_records(&batch, now);
        self.filter(batch, BTreeSet::new(), now)
    }

    fn add_records(&mut self, batch: &[Change], now: Instant) {
        for change in batch {
            if let Change::Put(entry) = change
                && entry.key.starts_with(CHANGES)
                && let Ok(record) = serde_json::from_slice(&entry.value)
            {
                let deadline = Some(now + CHANGE_TIMEOUT);
                self.open.insert(entry.key.clone(), OpenChange { record, deadline });
            }
        }
    }

    fn filter(&mut self, batch: Vec<Change>, records: BTreeSet<String>, now: Instant) -> Vec<Change> {
        if self.open.is_empty() {
            return batch;
        }
        let mut group = Group { records, objects: BTreeSet::new(), changes: Vec::new(), since: now };
        let mut passed = Vec::new();
        for change in batch {
            if let Some(object) = object_of(change.key()) {
                group.objects.insert(object);
                group.changes.push(change);
            } else if change.key().starts_with(WAITS) {
                self.barriers.push((now, change));
            } else {
                passed.push(change);
            }
        }
        self.hold(group, now);
        for change in &passed {
            if let Change::Delete { key, .. } = change {
                self.open.remove(key);
            }
        }
        self.release(now, &mut passed);
        passed
    }

    fn hold(&mut self, mut group: Group, now: Instant) {
        for (key, change) in &mut self.open {
            if change.deadline.is_some() && change.record.overlaps(&group.objects) {
                group.records.insert(key.clone());
                change.deadline = Some(now + CHANGE_TIMEOUT);
            }
        }
        for earlier in Vec::from_iter(self.held.extract_if(.., |earlier| earlier.is_linked_to(&group))) {
            group = earlier.followed_by(group);
        }
        for (_, change) in self.open.iter_mut().filter(|(key, _)| group.records.contains(*key)) {
            change.deadline = change.deadline.map(|deadline| deadline.min(group.since + MAX_HOLD));
        }
        self.held.push(group);
    }

    fn release(&mut self, now: Instant, passed: &mut Vec<Change>) {
        for change in self.open.values_mut() {
            change.deadline.take_if(|deadline| *deadline <= now);
        }
        let is_awaited = |key: &String| self.open.get(key).is_some_and(|change| change.deadline.is_some());
        for group in self.held.extract_if(.., |group| !group.records.iter().any(is_awaited)) {
            passed.extend(group.changes);
        }
        let due = self.barriers.extract_if(.., |(at, _)| self.held.iter().all(|group| group.since > *at));
        passed.extend(due.map(|(_, barrier)| barrier));
    }

    /// Returns true while the objects of the latest listing are held.
    pub(super) fn holds_listing(&self) -> bool {
        self.held.iter().any(|group| Some(group.since) == self.listed_at)
    }

    /// Restarts the deadlines. While the store is unreachable, the missing objects cannot arrive.
    pub(super) fn postpone(&mut self, now: Instant) {
        for deadline in self.open.values_mut().filter_map(|change| change.deadline.as_mut()) {
            *deadline = now + CHANGE_TIMEOUT;
        }
    }

    /// Returns the time at which [`ChangeGate::pass`] must be called again.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.open.values().filter_map(|change| change.deadline).min()
    }

    /// Describes each overdue change.
    pub(super) fn incomplete(&self) -> Vec<String> {
        let describe = |change: &OpenChange| {
            let ChangeRecord { node, started_ms, objects } = &change.record;
            let objects = if objects.is_empty() {
                "many objects".into()
            } else {
                Names::first(3, objects.iter()).to_string()
            };
            format!(
                "a command began to change {objects} at {} and did not finish, so only a part may be enforced; run it again \
                 on node {node}",
                time_of_millis(*started_ms)
            )
        };
        self.open.values().filter(|change| change.deadline.is_none()).map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tartan_store::{Entry, Revision};

    use super::*;

    const A: &str = "policy/shop/a";
    const B: &str = "policy/shop/b";
    const C: &str = "policy/shop/c";
    const BLOCK: &str = "block/default/10.244.1.0-24";

    fn put(key: &str) -> Change {
        Change::Put(Entry { key: key.into(), value: Vec::new(), revision: Revision(1) })
    }

    fn delete(key: &str) -> Change {
        Change::Delete { key: key.into(), revision: Revision(1) }
    }

    fn record(key: &str, objects: &[&str]) -> Change {
        let value = json!({"node": "n1", "started_ms": 0, "objects": objects}).to_string().into();
        Change::Put(Entry { key: key.into(), value, revision: Revision(1) })
    }

    fn keys(changes: Vec<Change>) -> Vec<String> {
        changes.iter().map(Change::key).filter(|key| !key.starts_with(CHANGES)).map(String::from).collect()
    }

    #[test]
    fn only_the_objects_of_a_change_wait_for_its_end() {
        let mut gate = ChangeGate::default();
        let mut pass = |batch| keys(gate.pass(batch, Instant::now()));
        assert_eq!(pass(vec![record("change/1", &[A, B]), put(A), put(BLOCK)]), [BLOCK]);
        assert!(pass(vec![record("change/2", &[C]), put(C)]).is_empty());
        assert_eq!(pass(vec![delete("change/2"), put("wait/1")]), [C]);
        assert_eq!(pass(vec![delete(B), delete("change/1")]), [A, B, "wait/1"]);
    }

    #[test]
    fn a_change_waits_if_the_next_one_has_overwritten_a_part() {
        let mut gate = ChangeGate::default();
        let mut pass = |batch| keys(gate.pass(batch, Instant::now()));
        assert!(pass(vec![put(A), delete("change/1"), record("change/2", &[B, C]), put(B)]).is_empty());
        assert_eq!(pass(vec![put(C), delete("change/2")]), [A, B, C]);
    }

    #[test]
    fn overdue_changes_pass_and_are_reported() {
        let mut gate = ChangeGate::default();
        let start = Instant::now();
        gate.pass(vec![record("change/1", &[A, B, C]), put(A)], start);
        assert!(gate.pass(vec![put(B)], start + CHANGE_TIMEOUT).is_empty());
        assert_eq!(keys(gate.pass(Vec::new(), start + 2 * CHANGE_TIMEOUT)), [A, B]);
        assert!(gate.incomplete()[0].contains(A));
        gate.pass(vec![delete("change/1")], start + 2 * CHANGE_TIMEOUT);
        assert!(gate.incomplete().is_empty());
    }

    #[test]
    fn endless_writes_cannot_hold_an_object_forever() {
        let mut gate = ChangeGate::default();
        let start = Instant::now();
        gate.pass(vec![record("change/1", &[A, B])], start);
        let mut times = (0..100).map(Duration::from_secs);
        assert_eq!(times.find(|time| !gate.pass(vec![put(A)], start + *time).is_empty()), Some(MAX_HOLD));
        assert_eq!(gate.incomplete().len(), 1);
    }

    #[test]
    fn a_starting_agent_waits_unless_the_change_is_abandoned() {
        let mut gate = ChangeGate::default();
        let listing = vec![put(BLOCK), record("change/1", &[A, B]), put(C)];
        assert_eq!(keys(gate.pass_listing(listing.clone(), Instant::now(), 1000)), [BLOCK]);
        assert_eq!(keys(gate.pass_listing(listing, Instant::now(), 3_600_000)), [BLOCK, C]);
        assert_eq!(gate.incomplete().len(), 1);
    }
}
