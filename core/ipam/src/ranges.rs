//! A set of integers (positions) stored as ranges. Its memory use depends on the number of gaps, not on the number of elements.

use std::collections::BTreeMap;

/// A set of positions, stored as disjoint, non-adjacent ranges. Maps the first position of each range to the last (inclusive).
#[derive(Debug, Clone, Default)]
pub(crate) struct Ranges(BTreeMap<u128, u128>);

impl Ranges {
    /// Returns the set `first..=last`, which is empty if `first` is greater than `last`.
    pub(crate) fn from_to(first: u128, last: u128) -> Ranges {
        Ranges((first <= last).then_some((first, last)).into_iter().collect())
    }

    pub(crate) fn contains(&self, position: u128) -> bool {
        self.around(position).is_some()
    }

    /// Returns the lowest position in the set that is at least `from`.
    pub(crate) fn lowest_from(&self, from: u128) -> Option<u128> {
        let next = || self.0.range(from..).next().map(|(first, _)| *first);
        if self.contains(from) { Some(from) } else { next() }
    }

    /// Returns the number of positions in the set that are within `first..=last`.
    pub(crate) fn count(&self, first: u128, last: u128) -> u128 {
        let mut count: u128 = 0;
        let mut next = self.lowest_from(first);
        while let Some((from, (_, end))) = next.and_then(|from| Some((from, self.around(from)?))) {
            if from > last {
                break;
            }
            count = count.saturating_add((end.min(last) - from).saturating_add(1));
            next = end.checked_add(1).and_then(|behind| self.lowest_from(behind));
        }
        count
    }

    /// Removes a position. Returns false if it was not in the set.
    pub(crate) fn remove(&mut self, position: u128) -> bool {
        let Some((first, last)) = self.around(position) else { return false };
        self.0.remove(&first);
        if first < position {
            self.0.insert(first, position - 1);
        }
        if position < last {
            self.0.insert(position + 1, last);
        }
        true
    }

    /// Inserts a position, and merges it with adjacent ranges.
    pub(crate) fn insert(&mut self, position: u128) {
        if self.contains(position) {
            return;
        }
        let before = position.checked_sub(1).and_then(|before| self.around(before));
        let after = position.checked_add(1).and_then(|after| self.0.remove(&after));
        let first = before.map_or(position, |(first, _)| first);
        self.0.insert(first, after.unwrap_or(position));
    }

    /// Returns the range that contains `position`.
    fn around(&self, position: u128) -> Option<(u128, u128)> {
        let (first, last) = self.0.range(..=position).next_back()?;
        (position <= *last).then_some((*first, *last))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_equal_a_plain_set(steps in prop::collection::vec((any::<bool>(), 0u128..40), 0..200)) {
            let mut ranges = Ranges::from_to(10, 29);
            let mut plain: BTreeSet<u128> = (10..30).collect();
            for (put, position) in steps {
                if put {
                    ranges.insert(position);
                    plain.insert(position);
                } else {
                    prop_assert_eq!(ranges.remove(position), plain.remove(&position));
                }
                for probe in 0..42 {
                    prop_assert_eq!(ranges.contains(probe), plain.contains(&probe));
                    prop_assert_eq!(ranges.lowest_from(probe), plain.range(probe..).next().copied());
                }
                prop_assert_eq!(ranges.count(12, 25), plain.range(12..=25).count() as u128);
                let gaps = plain.iter().filter(|at| !plain.contains(&(*at + 1))).count();
                prop_assert_eq!(ranges.0.len(), gaps);
            }
        }
    }

    #[test]
    fn minimum_and_maximum_positions_do_not_overflow() {
        let mut ranges = Ranges::from_to(0, u128::MAX);
        assert!(ranges.remove(u128::MAX) && ranges.remove(0));
        assert_eq!(ranges.count(0, u128::MAX), u128::MAX - 1);
        ranges.insert(u128::MAX);
        ranges.insert(0);
        assert_eq!(ranges.0.len(), 1);
    }
}
