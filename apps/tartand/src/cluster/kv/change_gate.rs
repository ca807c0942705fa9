//! Holds back the objects of a change until its [record](super::change) is gone, so that the agent gets them together.
//!
//! A watch reports only the last value of each key, so two changes in one batch cannot be separated. The objects of a
//! batch are therefore held or passed as a whole. The entries of nodes and pods always pass.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Instant;

use tartan_model::Names;
use tartan_store::Change;

use crate::cluster::CHANGE_TIMEOUT;
use crate::cluster::kv::barrier::WAITS;
use crate::cluster::kv::change::{CHANGES, ChangeRecord, object_of};
use crate::state::time_of_millis;

#[derive(Default)]
pub(super) struct ChangeGate {
    /// The records in the store, by key.
    open: BTreeMap<String, OpenChange>,
    held: Vec<Change>,
    held_objects: BTreeSet<String>,
}

struct OpenChange {
    record: ChangeRecord,
    /// True if some of its objects may have been written.
    has_begun: bool,
    /// `None` once the change is overdue.
    deadline: Option<Instant>,
}

impl ChangeGate {
    /// Starts again from a listing of the whole store. Returns the entries that the agent may get now.
    pub(super) fn pass_listing(&mut self, entries: Vec<Change>, now: Instant, now_ms: u64) -> Vec<Change> {
        *self = ChangeGate::default();
        self.add_records(&entries, now);
        for change in self.open.values_mut() {
            change.has_begun = true;
            change.deadline.take_if(|_| change.record.is_abandoned(now_ms));
        }
        self.filter(entries, self.is_holding(), now)
    }

    /// Takes a batch from the watch, which may be empty. Returns the changes that the agent may get now.
    pub(super) fn pass(&mut self, batch: Vec<Change>, now: Instant) -> Vec<Change> {
        self.add_records(&batch, now);
        if self.open.is_empty() {
            return batch;
        }
        let objects: BTreeSet<String> = batch.iter().filter_map(|change| object_of(change.key())).collect();
        let mut holds_objects = !self.held_objects.is_disjoint(&objects);
        // Repeated writes of one object are no progress, and must not postpone the deadline.
        let new_objects = &objects - &self.held_objects;
        for change in self.open.values_mut() {
            if change.deadline.is_some() && change.record.overlaps(&objects) {
                holds_objects = true;
                change.has_begun = true;
                if change.record.overlaps(&new_objects) {
                    change.deadline = Some(now + CHANGE_TIMEOUT);
                }
            }
        }
        self.filter(batch, holds_objects, now)
    }

    fn add_records(&mut self, batch: &[Change], now: Instant) {
        for change in batch {
            if let Change::Put(entry) = change
                && entry.key.starts_with(CHANGES)
                && let Ok(record) = serde_json::from_slice(&entry.value)
            {
                let deadline = Some(now + CHANGE_TIMEOUT);
                self.open.insert(entry.key.clone(), OpenChange { record, has_begun: false, deadline });
            }
        }
    }

    fn filter(&mut self, batch: Vec<Change>, holds_objects: bool, now: Instant) -> Vec<Change> {
        let mut passed = Vec::new();
        for change in batch {
            if let Change::Delete { key, .. } = &change {
                self.open.remove(key);
            }
            if holds_objects && let Some(object) = object_of(change.key()) {
                self.held_objects.insert(object);
                self.held.push(change);
            } else if !self.held.is_empty() && change.key().starts_with(WAITS) {
                // `apply --wait` may be waiting for a held object.
                self.held.push(change);
            } else {
                passed.push(change);
            }
        }
        for change in self.open.values_mut() {
            change.deadline.take_if(|deadline| *deadline <= now);
        }
        if !self.is_holding() {
            self.held_objects.clear();
            passed.extend(mem::take(&mut self.held));
        }
        passed
    }

    pub(super) fn is_holding(&self) -> bool {
        self.open.values().any(|change| change.has_begun && change.deadline.is_some())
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
        assert_eq!(pass(vec![put(C), put("wait/1")]), [C]);
        assert_eq!(pass(vec![delete(B), delete("change/1")]), [A, "wait/1", B]);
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
        assert_eq!(keys(gate.pass(vec![put(B)], start + 2 * CHANGE_TIMEOUT)), [A, B, B]);
        assert!(gate.incomplete()[0].contains(A));
        gate.pass(vec![delete("change/1")], start + 2 * CHANGE_TIMEOUT);
        assert!(gate.incomplete().is_empty());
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
