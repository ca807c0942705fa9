//! A bit set of block numbers.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::NUMBERS;

const BITS: u16 = 64;
const WORDS: usize = 64;

/// A set of block numbers, with one bit per number. It is serialized as ranges of (first number, count).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u16, u16)>", into = "Vec<(u16, u16)>")]
pub(crate) struct Numbers([u64; WORDS]);

impl Default for Numbers {
    fn default() -> Numbers {
        Numbers([0; WORDS])
    }
}

impl Numbers {
    /// Returns the set of all numbers below `end`.
    pub(crate) fn below(end: u16) -> Numbers {
        let words = std::array::from_fn(|at| {
            let first = u16::try_from(at).unwrap_or(u16::MAX).saturating_mul(BITS);
            match end.saturating_sub(first) {
                count @ 0..BITS => (1 << count) - 1,
                _ => u64::MAX,
            }
        });
        Numbers(words)
    }

    pub(crate) fn contains(&self, number: u16) -> bool {
        self.0.get(usize::from(number / BITS)).is_some_and(|word| (word >> (number % BITS)) & 1 == 1)
    }

    /// Adds a number. A number outside the ring is ignored.
    pub(crate) fn insert(&mut self, number: u16) {
        if let Some(word) = self.0.get_mut(usize::from(number / BITS)) {
            *word |= 1 << (number % BITS);
        }
    }

    pub(crate) fn remove(&mut self, number: u16) {
        if let Some(word) = self.0.get_mut(usize::from(number / BITS)) {
            *word &= !(1 << (number % BITS));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn count(&self) -> u16 {
        let count: u32 = self.0.iter().map(|word| word.count_ones()).sum();
        u16::try_from(count).unwrap_or(NUMBERS)
    }

    pub(crate) fn first(&self) -> Option<u16> {
        self.iter().next()
    }

    /// Returns the numbers in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = u16> {
        let words = (0..NUMBERS).step_by(WORDS).zip(&self.0).filter(|(_, word)| **word != 0);
        words.flat_map(|(first, word)| {
            (0..BITS).filter(move |bit| (word >> bit) & 1 == 1).map(move |bit| first + bit)
        })
    }

    /// Returns the intersection of the two sets.
    pub(crate) fn and(&self, other: &Numbers) -> Numbers {
        self.join(other, |one, other| one & other)
    }

    /// Returns the union of the two sets.
    pub(crate) fn or(&self, other: &Numbers) -> Numbers {
        self.join(other, |one, other| one | other)
    }

    /// Returns the numbers in this set that are not in `other`.
    pub(crate) fn without(&self, other: &Numbers) -> Numbers {
        self.join(other, |one, other| one & !other)
    }

    fn join(&self, other: &Numbers, join: fn(u64, u64) -> u64) -> Numbers {
        let mut joined = self.clone();
        joined.0.iter_mut().zip(&other.0).for_each(|(one, other)| *one = join(*one, *other));
        joined
    }

    /// Chooses the numbers to transfer to another node: the upper half of the largest aligned range in this set, limited to the
    /// last `most` numbers.
    pub(crate) fn share(&self, most: u16) -> Option<Range<u16>> {
        let has = |first: u16, size: u16| (first..first + size).all(|number| self.contains(number));
        let (first, size) = (0..=NUMBERS.ilog2()).rev().find_map(|bits| {
            let size = 1_u16 << bits;
            let mut places = (0..NUMBERS).step_by(usize::from(size)).rev();
            places.find(|first| has(*first, size)).map(|first| (first, size))
        })?;
        let given = (size / 2).max(1).min(1 << most.max(1).ilog2());
        Some(first + size - given..first + size)
    }
}

impl From<Numbers> for Vec<(u16, u16)> {
    fn from(numbers: Numbers) -> Vec<(u16, u16)> {
        let mut ranges: Vec<(u16, u16)> = Vec::new();
        for number in numbers.iter() {
            match ranges.last_mut() {
                Some((first, length)) if *first + *length == number => *length += 1,
                _ => ranges.push((number, 1)),
            }
        }
        ranges
    }
}

impl From<Vec<(u16, u16)>> for Numbers {
    fn from(ranges: Vec<(u16, u16)>) -> Numbers {
        ranges.into_iter().flat_map(|(first, length)| first..first.saturating_add(length)).collect()
    }
}

impl FromIterator<u16> for Numbers {
    fn from_iter<I: IntoIterator<Item = u16>>(numbers: I) -> Numbers {
        let mut set = Numbers::default();
        numbers.into_iter().for_each(|number| set.insert(number));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(numbers: impl IntoIterator<Item = u16>) -> Numbers {
        numbers.into_iter().collect()
    }

    #[test]
    fn set_operations_and_range_conversion_are_correct() {
        let mut numbers = set([0, 63, 64, 4095, NUMBERS]);
        assert_eq!(numbers.iter().collect::<Vec<_>>(), [0, 63, 64, 4095]);
        numbers.remove(63);
        assert_eq!((numbers.count(), numbers.first(), numbers.contains(63)), (3, Some(0), false));
        for end in [0, 1, 64, 100, 4095, NUMBERS] {
            assert_eq!(Numbers::below(end), set(0..end), "{end}");
        }
        let ranges = Vec::from(set([1, 2, 3, 70]));
        assert_eq!(ranges, [(1, 3), (70, 1)]);
        assert_eq!(Numbers::from(ranges), set([1, 2, 3, 70]));
        let (one, other) = (set([1, 2]), set([2, 3]));
        assert_eq!((one.and(&other), one.without(&other)), (set([2]), set([1])));
        assert_eq!(one.or(&other), set([1, 2, 3]));
    }

    #[test]
    fn half_of_the_largest_aligned_range_is_given() {
        assert_eq!(Numbers::below(NUMBERS).share(256), Some(3840..4096));
        assert_eq!(Numbers::below(NUMBERS).share(u16::MAX), Some(2048..4096));
        assert_eq!(set([5, 8, 9, 10, 11, 20]).share(100), Some(10..12));
        assert_eq!(set([5, 8, 9, 10, 11, 20]).share(1), Some(11..12));
        assert_eq!(set([5]).share(0), Some(5..6));
        assert_eq!(set([]).share(1), None);
    }
}
