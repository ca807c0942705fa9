//! A slab: values indexed by small, reusable integers.

/// A vector of optional values. Each index is free, reserved, or occupied.
#[derive(Debug, Clone)]
pub(crate) struct Slab<T> {
    values: Vec<Option<T>>,
    free: Vec<u32>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Slab { values: Vec::new(), free: Vec::new() }
    }
}

impl<T> Slab<T> {
    /// Reserves and returns an unused index.
    pub(crate) fn reserve(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            self.grow(self.values.len() + 1);
            // A slab never holds 2^32 values, so the conversion cannot fail in practice.
            u32::try_from(self.values.len() - 1).unwrap_or(u32::MAX)
        })
    }

    /// Removes and returns the value, and frees its index for reuse.
    pub(crate) fn release(&mut self, at: u32) -> Option<T> {
        self.free.push(at);
        self.take(at)
    }

    /// Removes and returns the value. The index stays reserved.
    pub(crate) fn take(&mut self, at: u32) -> Option<T> {
        self.values.get_mut(index(at)).and_then(Option::take)
    }

    /// Stores a value at an index, replacing any previous value.
    pub(crate) fn put(&mut self, at: u32, value: T) {
        if let Some(cell) = self.cell(at) {
            *cell = Some(value);
        }
    }

    pub(crate) fn get(&self, at: u32) -> Option<&T> {
        self.values.get(index(at)).and_then(Option::as_ref)
    }

    pub(crate) fn get_mut(&mut self, at: u32) -> Option<&mut T> {
        self.values.get_mut(index(at)).and_then(Option::as_mut)
    }

    /// Iterates over all values with their indexes.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        (0..).zip(&self.values).filter_map(|(at, value)| Some((at, value.as_ref()?)))
    }

    fn cell(&mut self, at: u32) -> Option<&mut Option<T>> {
        self.grow(index(at).saturating_add(1));
        self.values.get_mut(index(at))
    }

    /// Grows the capacity by an eighth instead of doubling it. Slabs hold many values, so spare capacity would waste
    /// memory.
    fn grow(&mut self, needed: usize) {
        let more = needed.saturating_sub(self.values.len());
        if needed > self.values.capacity() {
            self.values.reserve_exact(more.max(self.values.len() / 8).max(8));
        }
        if more > 0 {
            self.values.resize_with(needed, || None);
        }
    }
}

impl<T: Default> Slab<T> {
    /// Returns the value at an index, inserting the default value if there is none.
    pub(crate) fn or_default(&mut self, at: u32) -> Option<&mut T> {
        self.cell(at).map(|cell| cell.get_or_insert_default())
    }
}

fn index(at: u32) -> usize {
    usize::try_from(at).unwrap_or(usize::MAX)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use super::*;

    #[test]
    fn released_indexes_are_reused() {
        let mut slab = Slab::default();
        let numbers: Vec<u32> = (0..1000).map(|_| slab.reserve()).collect();
        assert_eq!(numbers, (0..1000).collect::<Vec<_>>());
        numbers.iter().for_each(|at| slab.put(*at, *at));
        assert!(slab.values.capacity() <= 1000 + 1000 / 8 + 8, "{}", slab.values.capacity());
        assert_eq!(slab.release(7), Some(7));
        assert_eq!(slab.get(7), None);
        assert_eq!(slab.reserve(), 7);
        // An index beyond the end grows the slab.
        *slab.or_default(5000).unwrap() += 1;
        assert_eq!((slab.get(5000), slab.get(4999)), (Some(&1), None));
        assert_eq!(slab.iter().count(), 1000);
    }
}
