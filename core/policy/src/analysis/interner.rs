//! Interns values, so that the analysis can compare small integers instead of large values.

use std::collections::BTreeMap;

/// Stores each distinct value once, and numbers the values from 0.
pub(super) struct Interner<T> {
    numbers: BTreeMap<T, usize>,
    values: Vec<T>,
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Interner { numbers: BTreeMap::new(), values: Vec::new() }
    }
}

impl<T: Ord + Clone> Interner<T> {
    /// Returns the number of a value, and assigns the next free number if the value is new.
    pub(super) fn intern(&mut self, value: T) -> usize {
        if let Some(number) = self.numbers.get(&value) {
            return *number;
        }
        let number = self.values.len();
        self.values.push(value.clone());
        self.numbers.insert(value, number);
        number
    }

    pub(super) fn get(&self, number: usize) -> Option<&T> {
        self.values.get(number)
    }
}
