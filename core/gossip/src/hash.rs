//! Hashes of the gossiped state. Two nodes compare them, and exchange only the items that differ.

use std::collections::BTreeSet;

use siphasher::sip::SipHasher13;

/// Number of buckets into which all gossiped items are divided.
const BUCKETS: usize = 256;
/// Number of bytes of each bucket's hash that a comparison sends. It is small so that the message fits into one datagram.
const DIGEST_BYTES: usize = 3;

/// Returns a hash of a string that is stable across releases (SipHash-1-3 with a zero key).
pub(crate) fn of_text(text: &str) -> u64 {
    SipHasher13::new().hash(text.as_bytes())
}

/// Returns a hash of several numbers that is stable across releases (SplitMix64).
pub(crate) fn mix(words: &[u64]) -> u64 {
    words.iter().fold(0, |hash: u64, word| {
        let mut mixed = (hash ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    })
}

/// The hash of each bucket, which is the XOR of the hashes of its items.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Hashes([u64; BUCKETS]);

impl Default for Hashes {
    fn default() -> Hashes {
        Hashes([0; BUCKETS])
    }
}

impl Hashes {
    /// Adds an item's hash to a bucket, or removes the hash if it was added before.
    pub(crate) fn toggle(&mut self, bucket: u8, hash: u64) {
        if let Some(sum) = self.0.get_mut(usize::from(bucket)) {
            *sum ^= hash;
        }
    }

    /// Returns the bucket hashes of two disjoint sets of items combined.
    pub(crate) fn with(&self, other: &Hashes) -> Hashes {
        let mut both = self.clone();
        both.0.iter_mut().zip(&other.0).for_each(|(sum, hash)| *sum ^= hash);
        both
    }

    /// Returns a copy in which all buckets except the given ones are empty.
    pub(crate) fn only(&self, buckets: &BTreeSet<u8>) -> Hashes {
        let mut some = Hashes::default();
        for bucket in buckets {
            some.toggle(*bucket, self.0.get(usize::from(*bucket)).copied().unwrap_or_default());
        }
        some
    }

    /// Returns a single hash over all buckets.
    pub(crate) fn total(&self) -> u64 {
        self.0.iter().fold(0, |total, hash| total ^ hash)
    }

    /// Returns a short salted digest of each bucket, for another node to compare. Changing the salt reveals differences that a
    /// collision hid.
    pub(crate) fn digests(&self, salt: u64) -> Vec<u8> {
        let digest = |hash: &u64| {
            let [first, second, third, ..] = mix(&[*hash, salt]).to_be_bytes();
            [first, second, third]
        };
        self.0.iter().flat_map(digest).collect()
    }

    /// Returns the buckets that differ from another node's digests, or `None` if the digests have the wrong length.
    pub(crate) fn differing(&self, salt: u64, digests: &[u8]) -> Option<BTreeSet<u8>> {
        if digests.len() != BUCKETS * DIGEST_BYTES {
            return None;
        }
        let own = self.digests(salt);
        let pairs = own.chunks(DIGEST_BYTES).zip(digests.chunks(DIGEST_BYTES));
        let differing = (0..=u8::MAX).zip(pairs).filter(|(_, (own, other))| own != other);
        Some(differing.map(|(bucket, _)| bucket).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_buckets_with_different_items_differ() {
        let mut one = Hashes::default();
        [(0, 7), (9, 8), (255, 9)].into_iter().for_each(|(bucket, hash)| one.toggle(bucket, hash));
        let mut other = one.clone();
        assert_eq!(one.differing(1, &other.digests(1)), Some(BTreeSet::new()));
        other.toggle(9, 8);
        other.toggle(3, 5);
        assert_eq!(one.differing(1, &other.digests(1)), Some([3, 9].into()));
        assert_ne!(one.total(), other.total());
        assert_eq!(one.differing(1, &[0; 5]), None);
        assert_eq!(one.only(&[9].into()).differing(1, &Hashes::default().digests(1)), Some([9].into()));
    }
}
