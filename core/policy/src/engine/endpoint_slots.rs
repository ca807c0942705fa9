//! Finds an endpoint's slot by its key, without a second copy of each key.

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};

use super::{EndpointEntry, Key};
use crate::index::Slot;
use crate::slab::Slab;

/// An index of the endpoints in a slab, which holds their keys.
#[derive(Debug, Clone, Default)]
pub(super) struct EndpointSlots {
    table: HashTable<Slot>,
    hasher: DefaultHashBuilder,
}

impl EndpointSlots {
    pub(super) fn find<K: Key>(&self, key: &K, endpoints: &Slab<EndpointEntry<K>>) -> Option<Slot> {
        let has_key = |slot: &Slot| endpoints.get(*slot).is_some_and(|entry| entry.key == *key);
        self.table.find(self.hasher.hash_one(key), has_key).copied()
    }

    /// Adds a slot, unless it is in the index. All slots in the index must be occupied.
    pub(super) fn insert<K: Key>(&mut self, slot: Slot, endpoints: &Slab<EndpointEntry<K>>) {
        let hash = |slot: &Slot| endpoints.get(*slot).map_or(0, |entry| self.hasher.hash_one(&entry.key));
        self.table.entry(hash(&slot), |other| *other == slot, hash).or_insert(slot);
    }

    pub(super) fn remove<K: Key>(&mut self, key: &K, slot: Slot) {
        if let Ok(entry) = self.table.find_entry(self.hasher.hash_one(key), |other| *other == slot) {
            entry.remove();
        }
    }
}
