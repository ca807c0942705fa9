//! Selection of the address block that a node tries to claim.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Cidr, NodeName, Pool};

use crate::BlockAddresses;

/// Returns a block that is reserved for the node and does not overlap any `taken` range.
pub fn reserved_block<'a>(
    pool: &Pool,
    node: &NodeName,
    taken: impl Iterator<Item = &'a Cidr> + Clone,
) -> Option<Cidr> {
    let mut own = pool.reserved_for(node).copied();
    own.find(|block| !taken.clone().any(|range| range.overlaps(block)))
}

/// Returns the block that a node should try to claim. On the first attempt, this is the lowest free block: one that overlaps no
/// `taken` range, is not reserved, and is within the pool's bounds. For blocks reserved for the node itself, use
/// [`reserved_block`].
///
/// `attempt` counts the races for a block that the node has lost. Each one about doubles the number of candidates (the first 1,
/// 3, 7, 15, ... free blocks, or all if there are fewer), and `seed` picks one. Thus even hundreds of nodes that start together
/// soon choose different blocks.
///
/// Taken ranges may have any size, which happens after the block size changes. Returns `None` if no block is free. The running
/// time depends on the number of taken ranges, not on the number of blocks.
pub fn choose_block(pool: &Pool, taken: &BTreeSet<Cidr>, seed: u64, attempt: u32) -> Option<Cidr> {
    let gaps = unreserved_blocks(pool, taken.iter());
    // Cannot overflow: `Pool` allows at most 2^126 blocks.
    let free: u128 = gaps.iter().map(|gap| gap.blocks).sum();
    let choices = 2u128.checked_pow(attempt.saturating_add(1)).map_or(free, |double| free.min(double - 1));
    let mut skip = u128::from(seed).checked_rem(choices)?;
    for gap in gaps {
        if skip < gap.blocks {
            return pool.cidr().part(pool.block_size(), gap.first + skip);
        }
        skip -= gap.blocks;
    }
    None
}

/// Returns the blocks of the pool in which all pod addresses are in the `reserved` ranges, which must not overlap. If one range
/// covers several blocks, that range is returned instead of the blocks.
pub fn useless_blocks(pool: &Pool, reserved: &[Cidr]) -> BTreeSet<Cidr> {
    let mut by_block: BTreeMap<Cidr, Vec<Cidr>> = BTreeMap::new();
    for range in reserved.iter().filter(|range| range.overlaps(&pool.cidr())) {
        if let Some(block) = Cidr::containing(range.first(), range.length().min(pool.block_size())) {
            by_block.entry(block).or_default().push(*range);
        }
    }
    by_block.retain(|block, ranges| BlockAddresses::new(*block).room(ranges) == 0);
    by_block.into_keys().collect()
}

/// The number of blocks in a pool, and how many of them are taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockCount {
    /// Number of blocks within the pool's bounds.
    pub blocks: u128,
    /// Number of those blocks that overlap a taken range.
    pub held: u128,
}

/// Counts the blocks of a pool.
pub fn count_blocks(pool: &Pool, taken: &BTreeSet<Cidr>) -> BlockCount {
    let (first, last) = pool.common();
    let blocks = last - first + 1;
    let free: u128 = free_blocks(pool, taken.iter()).iter().map(|gap| gap.blocks).sum();
    BlockCount { blocks, held: blocks - free }
}

/// Returns the number of blocks that overlap no `taken` range and are not reserved. [`choose_block`] chooses among these
/// blocks.
pub fn count_free_blocks<'a>(pool: &'a Pool, taken: impl Iterator<Item = &'a Cidr>) -> u128 {
    unreserved_blocks(pool, taken).iter().map(|gap| gap.blocks).sum()
}

fn unreserved_blocks<'a>(pool: &'a Pool, taken: impl Iterator<Item = &'a Cidr>) -> Vec<Gap> {
    free_blocks(pool, taken.chain(pool.reservations().map(|(block, _)| block)))
}

/// A non-empty run of consecutive free blocks. `first` is a block index, counted from the start of the pool.
struct Gap {
    first: u128,
    blocks: u128,
}

/// Returns the runs of blocks within the pool's bounds that overlap no `taken` range. A closed pool has no free blocks.
fn free_blocks<'a>(pool: &Pool, taken: impl Iterator<Item = &'a Cidr>) -> Vec<Gap> {
    let mut gaps = Vec::new();
    if pool.is_closed() {
        return gaps;
    }
    let (mut next, last_of_all) = pool.common();
    let end = last_of_all + 1;
    // The first and last block index of each taken range, sorted by the first.
    let mut touched: Vec<(u128, u128)> = taken.filter_map(|range| blocks_touched(pool, range)).collect();
    touched.sort_unstable();
    for (first, last) in touched {
        let first = first.min(end);
        if next < first {
            gaps.push(Gap { first: next, blocks: first - next });
        }
        next = next.max(last + 1);
    }
    if next < end {
        gaps.push(Gap { first: next, blocks: end - next });
    }
    gaps
}

/// Returns the indexes of the first and last block of the pool that overlap `range`.
fn blocks_touched(pool: &Pool, range: &Cidr) -> Option<(u128, u128)> {
    let whole = pool.cidr();
    if range.covers(&whole) {
        return Some((0, pool.blocks() - 1));
    }
    let host_bits = u32::from(whole.family().bits() - pool.block_size());
    let block_at = |position: u128| position.checked_shr(host_bits).unwrap_or(0);
    let first = whole.position(range.first())?;
    Some((block_at(first), block_at(first + (range.size() - 1))))
}
