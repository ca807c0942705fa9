//! Content-based IDs. Kernel objects are named after these IDs, so a restarted agent gives them the same names.

use std::hash::{Hash, Hasher};

use siphasher::sip::SipHasher13;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdWidth {
    /// 64 bits.
    Full,
    /// 32 bits, which fit into a packet's metadata.
    Short,
}

/// Returns the ID of a value: its hash (SipHash-1-3 with a zero key) or, after a collision, the next available number.
///
/// `has` returns `Some(true)` if an ID belongs to this value, `Some(false)` if it belongs to another, and `None` if it
/// is free.
pub(crate) fn assign(value: &impl Hash, width: IdWidth, has: impl Fn(u64) -> Option<bool>) -> u64 {
    let mut hasher = SipHasher13::new();
    value.hash(&mut hasher);
    let mask = if width == IdWidth::Short { u32::MAX.into() } else { u64::MAX };
    let mut id = hasher.finish() & mask;
    while has(id) == Some(false) {
        id = id.wrapping_add(1) & mask;
    }
    id
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn colliding_values_get_distinct_ids() {
        let first = assign(&"a", IdWidth::Full, |_| None);
        // Simulate a hash collision: other values already have this ID and the next one.
        let taken = BTreeMap::from([(first, "b"), (first.wrapping_add(1), "c")]);
        let id = assign(&"a", IdWidth::Full, |id| taken.get(&id).map(|value| *value == "a"));
        assert_eq!(id, first.wrapping_add(2));
        assert_eq!(assign(&"a", IdWidth::Full, |id| (id == first).then_some(true)), first);
    }

    #[test]
    fn ids_are_the_same_in_every_release() {
        assert_eq!(assign(&(7_u8, "web"), IdWidth::Full, |_| None), GOLDEN);
        assert_eq!(assign(&(7_u8, "web"), IdWidth::Short, |_| None), GOLDEN & 0xffff_ffff);
    }

    /// SipHash-1-3 of the bytes `07 77 65 62 ff`, computed by another implementation.
    const GOLDEN: u64 = 17_322_661_034_661_574_772;
}
