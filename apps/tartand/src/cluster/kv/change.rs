//! Writes several objects as one change. A change record names the objects, and exists while they are being written.
//! Agents [hold back](super::change_gate) those objects until the record is gone.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::Action;
use tartan_objects::object::ObjectKey;
use tartan_store::{Durability, EntryKey, Expect, Revision, Store, StoreError, VALUE_MAX, check_value};
use tracing::warn;

use crate::cluster::edits::WritePlan;
use crate::cluster::entry::encode;
use crate::cluster::kv::store_failure;
use crate::cluster::kv::tombstones::delete_object;
use crate::cluster::{Edit, IsRemembered};
use crate::node::random_u64;
use crate::reply::failure;
use crate::state::unix_millis;

/// The key prefix of change records.
pub(super) const CHANGES: &str = "change/";
/// The age from which a record's writer is assumed to have failed. It leaves room for differences between clocks.
const ABANDONED_MS: u64 = 300_000;
/// The age from which a record is removed although its change was never repeated.
const FORGOTTEN_MS: u64 = 86_400_000;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ChangeRecord {
    /// The name of the writer's node.
    pub(super) node: String,
    pub(super) started_ms: u64,
    /// The keys of the objects. Empty if they are too many for one entry; the record then covers all objects.
    pub(super) objects: BTreeSet<String>,
}

impl ChangeRecord {
    pub(super) fn overlaps(&self, objects: &BTreeSet<String>) -> bool {
        if self.objects.is_empty() { !objects.is_empty() } else { !self.objects.is_disjoint(objects) }
    }

    pub(super) fn is_abandoned(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.started_ms) > ABANDONED_MS
    }
}

/// Returns the key of the object that an entry stores or marks as deleted.
pub(super) fn object_of(key: &str) -> Option<String> {
    match EntryKey::parse(key)? {
        EntryKey::Deleted(object) => Some(object.to_string()),
        other => Some(other.into_object()?.to_string()),
    }
}

pub(super) struct ChangeWriter {
    node: String,
    /// The keys of the records whose objects this agent is writing now.
    running: Mutex<BTreeSet<String>>,
}

impl ChangeWriter {
    pub(super) fn new(node: String) -> ChangeWriter {
        ChangeWriter { node, running: Mutex::default() }
    }

    pub(super) fn write(
        &self,
        store: &dyn Store,
        edits: &[Edit],
        is_remembered: IsRemembered<'_>,
    ) -> Result<Vec<Option<Action>>, Failure> {
        let read = |key: &str| Ok(store.get(key).map_err(store_failure)?.map(|entry| entry.value));
        let plan = WritePlan::new(edits, &read, is_remembered)?;
        for (key, value) in &plan.writes {
            check_value(key, value.as_deref().unwrap_or_default()).map_err(store_failure)?;
        }
        if plan.writes.len() > 1 {
            let key = format!("{CHANGES}{:016x}", random_u64());
            self.running.lock().insert(key.clone());
            let outcome = self.write_with_record(store, &key, &plan);
            self.running.lock().remove(&key);
            outcome?;
        } else {
            write_entries(store, &plan).map_err(store_failure)?;
        }
        if let Err(error) = self.remove_failed_records(store, edits) {
            warn!("cannot remove the records of incomplete changes: {error}");
        }
        Ok(plan.actions)
    }

    fn write_with_record(&self, store: &dyn Store, key: &str, plan: &WritePlan) -> Result<(), Failure> {
        let objects = plan.writes.iter().filter_map(|(key, _)| object_of(key)).collect();
        let mut record = ChangeRecord { node: self.node.clone(), started_ms: unix_millis(), objects };
        if encode(&record).len() > VALUE_MAX {
            record.objects.clear();
        }
        store.put(key, &encode(&record), Expect::Any, Durability::Crash).map_err(store_failure)?;
        let mut error = match write_entries(store, plan).and_then(|()| store.delete(key, Expect::Any)) {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => {
                failure(FailureCode::Store, "the store has lost entries while they were being written")
            }
            Err(error) => store_failure(error),
        };
        error.message += "; the change may be incomplete, so run the command again";
        Err(error)
    }

    /// Removes the records of failed commands, if these edits have the objects that were still missing.
    fn remove_failed_records(&self, store: &dyn Store, edits: &[Edit]) -> Result<(), StoreError> {
        let key_of = |edit: &Edit| match edit {
            Edit::Put(object) => object.key().to_string(),
            Edit::Delete(key) => key.to_string(),
        };
        let objects: BTreeSet<String> = edits.iter().map(key_of).collect();
        for entry in store.list(CHANGES)?.entries {
            let Ok(record) = serde_json::from_slice::<ChangeRecord>(&entry.value) else { continue };
            let has_failed = if record.node == self.node {
                !self.running.lock().contains(&entry.key)
            } else {
                record.is_abandoned(unix_millis()) || !has_agent(store, &record.node)?
            };
            let others = record.objects.difference(&objects);
            let is_repeated =
                has_failed && record.overlaps(&objects) && are_written_since(store, others, entry.revision)?;
            if is_repeated || unix_millis().saturating_sub(record.started_ms) > FORGOTTEN_MS {
                store.delete(&entry.key, Expect::Any)?;
            }
        }
        Ok(())
    }
}

/// Returns true if each object was written or deleted after a revision.
fn are_written_since<'a>(
    store: &dyn Store,
    objects: impl Iterator<Item = &'a String>,
    revision: Revision,
) -> Result<bool, StoreError> {
    for object in objects.filter_map(|key| ObjectKey::parse(key)) {
        let mut entry = store.get(&object.to_string())?;
        if entry.is_none() {
            entry = store.get(&EntryKey::Deleted(object).to_string())?;
        }
        if entry.is_none_or(|entry| entry.revision < revision) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn has_agent(store: &dyn Store, node: &str) -> Result<bool, StoreError> {
    Ok(store.leases()?.iter().any(|lease| lease.name == node && lease.expires_in.is_some()))
}

fn write_entries(store: &dyn Store, plan: &WritePlan) -> Result<(), StoreError> {
    for (key, value) in &plan.writes {
        if let Some(value) = value {
            store.put(key, value, Expect::Any, Durability::Power)?;
        } else if let Some(EntryKey::Object(object)) = EntryKey::parse(key) {
            delete_object(store, &object)?;
        } else {
            store.delete(key, Expect::Any)?;
        }
    }
    Ok(())
}
