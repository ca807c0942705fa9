//! Address allocation within one block.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;

use tartan_model::{Cidr, MIN_BLOCK_ADDRESSES};
use thiserror::Error;

use crate::ranges::Ranges;

/// Maximum number of released addresses per block whose release order is remembered.
pub const MAX_RELEASED: usize = 4_096;

/// The first offset in a block that a pod can get. Offset 0 is the node's own address, and offset 1 is the gateway.
const FIRST: u128 = 2;

/// Why an address cannot be claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum IpamError {
    /// The address is already in use.
    #[error("{0} is in use; release it first or choose another address")]
    InUse(IpAddr),
    /// The address is reserved for the node or the gateway, or is the last one in the block.
    #[error(
        "{address} is reserved in {block}: the first two addresses and the last one are never given to pods"
    )]
    Reserved { address: IpAddr, block: Cidr },
    /// The address is outside the block.
    #[error("{address} is not in block {block}")]
    Outside { address: IpAddr, block: Cidr },
}

/// The result of releasing an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Released {
    /// True if the address was in use. Otherwise nothing changed.
    pub was_used: bool,
    /// The address that this release pushed out of the history of the last [`MAX_RELEASED`] releases. Its saved release record
    /// can be deleted.
    pub forgotten: Option<IpAddr>,
}

/// Returns the node's own address in a block that it owns, which is the block's first address.
pub fn own_address(block: &Cidr) -> IpAddr {
    block.first()
}

/// Returns the gateway of bridged pods: the block's second address, or its only address.
pub fn gateway(block: &Cidr) -> IpAddr {
    block.nth(1).unwrap_or(block.first())
}

/// Returns true for a block of one or two addresses. Such a block reserves no address for its node.
pub fn is_small(block: &Cidr) -> bool {
    block.size() < MIN_BLOCK_ADDRESSES
}

/// Returns the number of addresses that pods can get from a block: all but the first two and the last, unless it is small.
pub fn capacity(block: &Cidr) -> u128 {
    if is_small(block) { block.size() } else { block.size() - (FIRST + 1) }
}

/// Returns the addresses that pods can get from a block, the highest first.
pub fn pod_addresses(block: Cidr) -> impl Iterator<Item = IpAddr> {
    pod_positions(&block).rev().filter_map(move |position| block.nth(position))
}

/// Returns true if a pod can get this address of a block.
pub fn is_for_pods(block: &Cidr, address: IpAddr) -> bool {
    block.position(address).is_some_and(|position| pod_positions(block).contains(&position))
}

fn pod_positions(block: &Cidr) -> Range<u128> {
    let first = if is_small(block) { 0 } else { FIRST };
    first..first + capacity(block)
}

/// The address allocator for one block that this node owns.
///
/// Addresses that were never used are allocated first, in ascending order. After that, the address released longest ago is
/// reused first. Only the last [`MAX_RELEASED`] releases are remembered. Addresses released before those are allocated last, so
/// no address is ever lost.
///
/// To rebuild the allocator after a restart, claim every address in use. Then claim and release every released address, oldest
/// first, skipping those that are in use. The allocation order is then the same as before, with one exception: addresses whose
/// release was not remembered or not saved count as never used, so they come before the remembered ones instead of after them.
///
/// Memory use grows with the number of used and remembered addresses, not with the block size. Each call takes O(log n).
#[derive(Debug, Clone)]
pub struct BlockAddresses {
    block: Cidr,
    /// The offsets that are neither in use nor in `released`.
    free: Ranges,
    /// Free offsets from this one upward were never used. Lower free offsets were used once, but their release is no longer
    /// remembered.
    fresh: u128,
    released: Queue,
    used: usize,
}

impl BlockAddresses {
    /// Creates an allocator in which all addresses are unused.
    pub fn new(block: Cidr) -> BlockAddresses {
        let Range { start, end } = pod_positions(&block);
        BlockAddresses {
            block,
            free: Ranges::from_to(start, end - 1),
            fresh: start,
            released: Queue::default(),
            used: 0,
        }
    }

    /// Allocates an address outside the `reserved` ranges: the lowest never-used address, or else the one released longest ago,
    /// or else the lowest one whose release is no longer remembered. An address that was skipped while it was reserved falls
    /// into the last group. Returns `None` only if all unreserved addresses are in use.
    pub fn allocate(&mut self, reserved: &[Cidr]) -> Option<IpAddr> {
        let reserved: Vec<(u128, u128)> = self.positions(reserved).collect();
        let position = match self.lowest_from(self.fresh, &reserved) {
            Some(fresh) => {
                self.fresh = fresh + 1;
                fresh
            }
            None => self.released.oldest(&reserved).or_else(|| self.lowest_from(0, &reserved))?,
        };
        self.take(position);
        self.block.nth(position)
    }

    /// Returns how many addresses can still be allocated outside the `reserved` ranges. The ranges must not overlap.
    pub fn room(&self, reserved: &[Cidr]) -> u128 {
        let in_one = |(first, last)| self.free.count(first, last) + self.released.count(first, last);
        let kept: u128 = self.positions(reserved).map(in_one).sum();
        capacity(&self.block) - self.used as u128 - kept
    }

    /// Returns the lowest free offset at or above `from` that is outside the `reserved` ranges.
    fn lowest_from(&self, from: u128, reserved: &[(u128, u128)]) -> Option<u128> {
        let mut position = self.free.lowest_from(from)?;
        while let Some((_, last)) = around(position, reserved) {
            position = self.free.lowest_from(last + 1)?;
        }
        Some(position)
    }

    /// Converts the parts of `ranges` that lie in this block to inclusive ranges of offsets.
    fn positions(&self, ranges: &[Cidr]) -> impl Iterator<Item = (u128, u128)> {
        let (block, last) = (self.block, self.block.size() - 1);
        ranges.iter().filter_map(move |range| {
            let first = block.position(range.first());
            let part = first.map(|first| (first, first + (range.size() - 1)));
            if range.covers(&block) { Some((0, last)) } else { part }
        })
    }

    /// Marks a specific address as in use, for example one from a record on disk.
    ///
    /// # Errors
    /// Fails if the address is in use, reserved, or outside this block.
    pub fn claim(&mut self, address: IpAddr) -> Result<(), IpamError> {
        let block = self.block;
        let position = block.position(address).ok_or(IpamError::Outside { address, block })?;
        if !self.is_for_pods(position) {
            Err(IpamError::Reserved { address, block })
        } else if self.take(position) {
            Ok(())
        } else {
            Err(IpamError::InUse(address))
        }
    }

    /// Releases an address for later reuse.
    pub fn release(&mut self, address: IpAddr) -> Released {
        let Some(position) = self.block.position(address).filter(|_| self.is_used(address)) else {
            return Released { was_used: false, forgotten: None };
        };
        self.used -= 1;
        let forgotten = self.released.push(position);
        if let Some(forgotten) = forgotten {
            self.free.insert(forgotten);
        }
        Released { was_used: true, forgotten: forgotten.and_then(|forgotten| self.block.nth(forgotten)) }
    }

    /// Returns true if an address of this block is in use.
    pub fn is_used(&self, address: IpAddr) -> bool {
        self.block.position(address).is_some_and(|position| {
            self.is_for_pods(position) && !self.free.contains(position) && !self.released.contains(position)
        })
    }

    /// Returns the number of addresses in use.
    pub fn used(&self) -> usize {
        self.used
    }

    /// Marks an offset as in use. Returns false if it already was.
    fn take(&mut self, position: u128) -> bool {
        let taken = self.free.remove(position) || self.released.remove(position);
        self.used += usize::from(taken);
        taken
    }

    /// Returns true if the address at this offset may be assigned to a pod.
    fn is_for_pods(&self, position: u128) -> bool {
        pod_positions(&self.block).contains(&position)
    }
}

/// Returns the range that contains `position`.
fn around(position: u128, ranges: &[(u128, u128)]) -> Option<(u128, u128)> {
    ranges.iter().copied().find(|(first, last)| (*first..=*last).contains(&position))
}

/// The last [`MAX_RELEASED`] released offsets, in release order.
#[derive(Debug, Clone, Default)]
struct Queue {
    by_age: BTreeMap<u64, u128>,
    ages: BTreeMap<u128, u64>,
    next: u64,
}

impl Queue {
    fn contains(&self, position: u128) -> bool {
        self.ages.contains_key(&position)
    }

    /// Returns the offset that was released longest ago and is outside the `reserved` ranges.
    fn oldest(&self, reserved: &[(u128, u128)]) -> Option<u128> {
        self.by_age.values().copied().find(|position| around(*position, reserved).is_none())
    }

    /// Counts the queued offsets from `first` to `last`, inclusive.
    fn count(&self, first: u128, last: u128) -> u128 {
        self.ages.range(first..=last).count() as u128
    }

    /// Appends an offset. If the queue was full, evicts and returns the oldest one.
    fn push(&mut self, position: u128) -> Option<u128> {
        self.by_age.insert(self.next, position);
        self.ages.insert(position, self.next);
        self.next += 1;
        let forgotten = self.oldest(&[]).filter(|_| self.by_age.len() > MAX_RELEASED)?;
        self.remove(forgotten);
        Some(forgotten)
    }

    fn remove(&mut self, position: u128) -> bool {
        match self.ages.remove(&position) {
            Some(age) => self.by_age.remove(&age).is_some(),
            None => false,
        }
    }
}
