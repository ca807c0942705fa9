//! Looks up peers by a key from their frames, such as the source address.

use std::collections::HashMap;
use std::hash::Hash;

/// A map from keys to peer indexes. It caches the last hit, because frames from one peer arrive in bursts.
#[derive(Debug)]
pub(crate) struct Index<K> {
    positions: HashMap<K, usize>,
    last: Option<(K, usize)>,
}

impl<K> Default for Index<K> {
    fn default() -> Index<K> {
        Index { positions: HashMap::new(), last: None }
    }
}

impl<K: Copy + Eq + Hash> Index<K> {
    pub(crate) fn add(&mut self, key: K, position: usize) {
        self.positions.insert(key, position);
        self.last = None;
    }

    pub(crate) fn find(&mut self, key: K) -> Option<usize> {
        if let Some((last, position)) = self.last
            && last == key
        {
            return Some(position);
        }
        let position = *self.positions.get(&key)?;
        self.last = Some((key, position));
        Some(position)
    }
}
