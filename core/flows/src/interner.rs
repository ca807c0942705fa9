//! Shares equal values, so that many records cost one copy, and so that comparing two of them is quick.

use std::collections::HashSet;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

/// Values are not pruned while there are fewer than this.
const MIN_PRUNED: usize = 256;

/// A value from an [`Interner`]. It is compared and hashed by its address.
#[derive(Debug)]
pub(crate) struct Shared<T>(Arc<T>);

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Shared<T> {
        Shared(Arc::clone(&self.0))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> PartialEq for Shared<T> {
    fn eq(&self, other: &Shared<T>) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<T> Eq for Shared<T> {}

impl<T> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

/// A set of shared values. Whenever the set has doubled in size, it drops the values that nothing else refers to.
#[derive(Debug)]
pub(crate) struct Interner<T> {
    values: HashSet<Arc<T>>,
    prune_at: usize,
}

impl<T> Default for Interner<T> {
    fn default() -> Interner<T> {
        Interner { values: HashSet::new(), prune_at: MIN_PRUNED }
    }
}

impl<T: Eq + Hash> Interner<T> {
    pub(crate) fn intern(&mut self, value: T) -> Shared<T> {
        if let Some(known) = self.values.get(&value) {
            return Shared(Arc::clone(known));
        }
        if self.values.len() >= self.prune_at {
            self.values.retain(|value| Arc::strong_count(value) > 1);
            self.prune_at = (self.values.len() * 2).max(MIN_PRUNED);
        }
        let value = Arc::new(value);
        self.values.insert(Arc::clone(&value));
        Shared(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_values_are_dropped_and_used_ones_stay_shared() {
        let mut interner = Interner::default();
        let kept = interner.intern(0);
        (1..10_000).for_each(|value| drop(interner.intern(value)));
        assert!(interner.values.len() <= MIN_PRUNED);
        assert_eq!(interner.intern(0), kept);
    }
}
