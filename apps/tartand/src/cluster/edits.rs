//! Converts a command's edits of objects to writes of store entries, for SQLite, etcd and the mesh.

use std::collections::BTreeMap;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::Action;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};

use crate::cluster::entry::encode;
use crate::cluster::separate;
use crate::reply::failure;

/// One part of a change.
#[derive(Debug, Clone)]
pub enum Edit {
    /// Creates or replaces an object.
    Put(Box<Object>),
    Delete(ObjectKey),
}

/// Returns true if the store has lost an object that agents still have.
pub type IsRemembered<'a> = &'a dyn Fn(&ObjectKey) -> bool;

/// The value of an entry, or `None` if the entry does not exist.
type Value = Option<Vec<u8>>;
type Read<'a> = &'a dyn Fn(&str) -> Result<Value, Failure>;

/// The writes that a list of edits needs.
#[derive(Default)]
pub(super) struct WritePlan {
    /// The effect of each edit. `None` if the object to delete does not exist.
    pub(super) actions: Vec<Option<Action>>,
    /// The entries whose values change, in order.
    pub(super) writes: Vec<(String, Value)>,
    /// The position of each key's latest write.
    positions: BTreeMap<String, usize>,
}

impl WritePlan {
    /// Compares the edits with the stored entries. `oldest` is the schema generation of the oldest agents that may share
    /// the store.
    pub(super) fn new(
        edits: &[Edit],
        oldest: u32,
        read: Read<'_>,
        is_remembered: IsRemembered<'_>,
    ) -> Result<WritePlan, Failure> {
        let mut plan = WritePlan::default();
        for edit in edits {
            let action = match edit {
                Edit::Put(object) => Some(plan.put(object, oldest, read)?),
                Edit::Delete(key) => plan.delete(key, read, is_remembered)?,
            };
            plan.actions.push(action);
        }
        Ok(plan)
    }

    fn put(&mut self, object: &Object, oldest: u32, read: Read<'_>) -> Result<Action, Failure> {
        let kind = object.kind();
        let name = object.name();
        let Some(key) = ObjectKey::new(kind, &name) else {
            return Err(failure(FailureCode::Invalid, format!("{kind} {name:?}: invalid name")));
        };
        let mut rest = object.clone();
        let mut has_same_settings = true;
        // Write the separate settings first, so that no older agent acts on a network without them.
        if let Object::ClusterNetwork(network) = &mut rest {
            for (key, value) in separate::take(network, oldest) {
                has_same_settings &= self.replace(key, value.clone(), read)? == value;
            }
        }
        // An unchanged object is written too if its source file or line has changed.
        let text = encode(&rest);
        let Some(old) = self.replace(key.to_string(), Some(text.clone()), read)? else {
            return Ok(Action::Created);
        };
        let is_same =
            old == text || Object::from_stored(kind, &old).is_ok_and(|old| old.eq_ignoring_source(&rest));
        Ok(if is_same && has_same_settings { Action::Unchanged } else { Action::Configured })
    }

    fn delete(
        &mut self,
        key: &ObjectKey,
        read: Read<'_>,
        is_remembered: IsRemembered<'_>,
    ) -> Result<Option<Action>, Failure> {
        let mut exists = self.replace(key.to_string(), None, read)?.is_some();
        // A network that exists only in memory cannot be deleted until an agent has restored it to the store.
        if !exists && key.kind != ObjectKind::ClusterNetwork && is_remembered(key) {
            self.writes.push((key.to_string(), None));
            exists = true;
        }
        if let Some(network) = key.network_name() {
            for key in separate::keys(&network) {
                self.replace(key, None, read)?;
            }
        }
        Ok(exists.then_some(Action::Deleted))
    }

    /// Plans a write if the entry has another value. Returns the previous value.
    fn replace(&mut self, key: String, value: Value, read: Read<'_>) -> Result<Value, Failure> {
        let old = match self.positions.get(&key).and_then(|position| self.writes.get(*position)) {
            Some((_, planned)) => planned.clone(),
            None => read(&key)?,
        };
        if old != value {
            self.positions.insert(key.clone(), self.writes.len());
            self.writes.push((key, value));
        }
        Ok(old)
    }
}
