//! Small helpers for state that has to report whether it changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Inserts a value, or removes the key if the value is `None`. Returns true if the map changed.
pub(crate) fn put<K: Ord, V: PartialEq>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> bool {
    if map.get(&key) == value.as_ref() {
        return false;
    }
    match value {
        Some(value) => drop(map.insert(key, value)),
        None => drop(map.remove(&key)),
    }
    true
}

/// Assigns a value. Returns true if it differs from the previous one.
pub(crate) fn assign<T: PartialEq>(field: &mut T, value: T) -> bool {
    std::mem::replace(field, value) != *field
}

/// Stores one copy of each distinct value, so that pods with equal labels or ports share their memory.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interner<T> {
    values: BTreeSet<T>,
    /// The number of values after unused ones were last removed.
    len_after_cleanup: usize,
}

impl<T: ?Sized + Ord> Interner<Arc<T>> {
    /// Replaces a value by the stored copy, or stores it if it is new.
    pub(crate) fn intern(&mut self, value: &mut Arc<T>) {
        if let Some(stored) = self.values.get(value) {
            *value = stored.clone();
            return;
        }
        if self.values.len() > 2 * self.len_after_cleanup + 64 {
            self.values.retain(|value| Arc::strong_count(value) > 1);
            self.len_after_cleanup = self.values.len();
        }
        self.values.insert(value.clone());
    }
}
