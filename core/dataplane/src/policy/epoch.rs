//! Generation numbers of the policies, and the conntrack labels in which allowed connections store them.
//!
//! The conntrack mark is not used, because other programs route by it and overwrite it. A rule can only add labels, so each
//! epoch sets the bits of its predecessor and one more, from bit 127 downwards. When the bits run out, the agent clears them
//! in all connections, and a new round begins.

use serde::Serialize;

/// The number of epochs in a round.
const LEVELS: u64 = 95;

/// A generation of the policies. A connection whose labels are not those of the current epoch is evaluated at its next packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Epoch(u64);

/// The position of an epoch in its round, which is all that a connection stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EpochLevel(u32);

impl Epoch {
    /// Stands for the time between two epochs, in which every packet is evaluated.
    pub const NONE: Epoch = Epoch(0);
    /// The conntrack labels that epochs use. Labels 0 to 31 are left to other programs.
    pub const LABELS: u128 = u128::MAX << 32;

    /// Converts a counter that starts at 0 to an epoch.
    pub const fn of(counter: u64) -> Epoch {
        Epoch(counter.saturating_add(1))
    }

    /// Returns the epoch's number, which starts at 1.
    pub const fn number(self) -> u64 {
        self.0
    }

    pub const fn level(self) -> EpochLevel {
        match self.0.checked_sub(1) {
            Some(counter) => EpochLevel((counter % LEVELS) as u32 + 1),
            None => EpochLevel(0),
        }
    }

    /// Returns the labels that an allowed connection gets. [`Epoch::NONE`] has one too, because the kernel makes room for
    /// labels in a new connection only while a rule sets any.
    pub const fn labels(self) -> u128 {
        u128::MAX << (u128::BITS - 1 - self.level().0)
    }

    /// Returns true if `next` can follow this epoch without clearing the labels of connections.
    pub fn can_advance_to(self, next: Epoch) -> bool {
        let round = |epoch: Epoch| (epoch.0 - 1) / LEVELS;
        self != Epoch::NONE && self <= next && round(self) == round(next)
    }
}

impl EpochLevel {
    /// Returns the level in a connection's labels, if they hold one.
    pub fn of_labels(labels: u128) -> Option<EpochLevel> {
        let ours = labels & Epoch::LABELS;
        let count = ours.leading_ones();
        (count > 1 && count == ours.count_ones()).then(|| EpochLevel(count - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_labels_reaches_exactly_the_epochs_that_can_follow() {
        for old in (0..3 * LEVELS).map(Epoch::of) {
            assert_eq!(old.labels() & !Epoch::LABELS, 0);
            assert_eq!(EpochLevel::of_labels(old.labels() | 0xffff_ffff), Some(old.level()));
            assert_eq!(Epoch::NONE.labels() | old.labels(), old.labels());
            for next in (0..3 * LEVELS).map(Epoch::of).filter(|next| old.can_advance_to(*next)) {
                assert_eq!(old.labels() | next.labels(), next.labels());
                assert_eq!(old.labels() == next.labels(), old == next);
            }
        }
        assert!(Epoch::of(0).can_advance_to(Epoch::of(LEVELS - 1)));
        assert!(!Epoch::of(LEVELS - 1).can_advance_to(Epoch::of(LEVELS)));
    }

    #[test]
    fn labels_of_other_programs_are_no_epoch() {
        for labels in [0, 1, Epoch::NONE.labels(), 0b1101 << 124, 1 << 64] {
            assert_eq!(EpochLevel::of_labels(labels), None, "{labels:x}");
        }
    }
}
