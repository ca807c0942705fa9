//! Aligned blocks of ports, which let a hash map match port ranges.

use std::fmt;

use serde::Serialize;

/// The ports that equal `first` in all bits of `mask`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct PortBlock {
    pub first: u16,
    /// One of [`PortBlock::MASKS`].
    pub mask: u16,
}

impl PortBlock {
    /// The possible masks, from a single port to all ports. Matching a port takes one lookup per mask.
    pub const MASKS: [u16; 5] = [0xffff, 0xfff0, 0xff00, 0xf000, 0];
    /// The block that contains every port.
    pub const ALL: PortBlock = PortBlock { first: 0, mask: 0 };

    /// Returns the fewest blocks that cover exactly an inclusive range, in ascending order. There are at most 104.
    pub fn cover((first, last): (u16, u16)) -> impl Iterator<Item = PortBlock> + Clone {
        let largest_at = move |first: u16| {
            let blocks = PortBlock::MASKS.map(|mask| PortBlock { first, mask });
            blocks.into_iter().rfind(|block| first & !block.mask == 0 && block.last() <= last)
        };
        std::iter::successors(largest_at(first), move |block| largest_at(block.last().checked_add(1)?))
    }

    pub const fn last(self) -> u16 {
        self.first | !self.mask
    }
}

impl fmt::Display for PortBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_cover_exactly_their_range() {
        let ends = [0, 1, 15, 16, 17, 255, 256, 1023, 1024, 4095, 4096, 30_000, 32_767, 65_534, 65_535];
        for (first, last) in ends.into_iter().flat_map(|first| ends.map(|last| (first, last))) {
            let ports = PortBlock::cover((first, last)).flat_map(|block| block.first..=block.last());
            assert!(ports.eq(first..=last), "{first}-{last}");
        }
        let counts =
            [(0, 65_535), (80, 80), (1024, 65_535), (1, 65_534)].map(|it| PortBlock::cover(it).count());
        assert_eq!(counts, [1, 1, 27, 104]);
    }
}
