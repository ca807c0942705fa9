//! Converts a command's edits of objects to writes of store entries, for SQLite, etcd and the mesh.

use std::collections::BTreeMap;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::Action;
use tartan_model::NetworkName;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};

use crate::cluster::entry::encode;
use crate::cluster::separate::{self, NetworkEntries};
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
    /// Compares the edits with the stored entries.
    pub(super) fn new(
        edits: &[Edit],
        read: Read<'_>,
        is_remembered: IsRemembered<'_>,
    ) -> Result<WritePlan, Failure> {
        let mut plan = WritePlan::default();
        for edit in edits {
            let action = match edit {
                Edit::Put(object) => Some(plan.put(object, read)?),
                Edit::Delete(key) => plan.delete(key, read, is_remembered)?,
            };
            plan.actions.push(action);
        }
        Ok(plan)
    }

    fn put(&mut self, object: &Object, read: Read<'_>) -> Result<Action, Failure> {
        let kind = object.kind();
        let name = object.name();
        let Some(key) = ObjectKey::new(kind, &name) else {
            return Err(failure(FailureCode::Invalid, format!("{kind} {name:?}: invalid name")));
        };
        if let Some(network) = key.network_name() {
            return self.put_network(&network, object, read);
        }
        // An unchanged object is written too if its source file or line has changed.
        let text = encode(object);
        let Some(old) = self.replace(key.to_string(), Some(text.clone()), read)? else {
            return Ok(Action::Created);
        };
        let is_same =
            old == text || Object::from_stored(kind, &old).is_ok_and(|old| old.eq_ignoring_source(object));
        Ok(if is_same { Action::Unchanged } else { Action::Configured })
    }

    /// Stores a network as one entry. An unchanged network is not written even if it is split, because in a mesh the write of a
    /// node with outdated records would replace newer settings.
    fn put_network(
        &mut self,
        name: &NetworkName,
        network: &Object,
        read: Read<'_>,
    ) -> Result<Action, Failure> {
        let stored = NetworkEntries::read(name, |key| self.current(key, read))?;
        let value = Some(encode(network));
        let is_split = stored.egress_to_node.is_some() || stored.transport.is_some();
        // An interrupted command has left outdated entries, which agents of 0.4.0 prefer to the network's keys.
        let is_half_written = is_split && stored.network == value;
        if !is_half_written && stored.whole().is_ok_and(|whole| whole.as_ref() == Some(network)) {
            return Ok(Action::Unchanged);
        }
        // In the other order, an interrupted command would leave the network without its encryption.
        self.replace(ObjectKey::network(name).to_string(), value, read)?;
        for key in separate::keys(name) {
            self.replace(key, None, read)?;
        }
        Ok(if stored.network.is_some() { Action::Configured } else { Action::Created })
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

    /// Returns the value that an entry has after the writes planned so far.
    fn current(&self, key: &str, read: Read<'_>) -> Result<Value, Failure> {
        match self.positions.get(key).and_then(|position| self.writes.get(*position)) {
            Some((_, planned)) => Ok(planned.clone()),
            None => read(key),
        }
    }

    /// Plans a write if the entry has another value. Returns the previous value.
    fn replace(&mut self, key: String, value: Value, read: Read<'_>) -> Result<Value, Failure> {
        let old = self.current(&key, read)?;
        if old != value {
            self.positions.insert(key.clone(), self.writes.len());
            self.writes.push((key, value));
        }
        Ok(old)
    }
}
