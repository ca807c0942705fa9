//! Address pools: the ranges from which pods get their addresses.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize, Serializer};
use thiserror::Error;

use crate::{Cidr, Family, NodeName};

/// The size of the smallest block whose first two addresses and last address are reserved. Pods get every address of a
/// smaller block.
pub const MIN_BLOCK_ADDRESSES: u128 = 4;
/// Minimum number of addresses in a pool.
pub const MIN_POOL_ADDRESSES: u128 = 16;
/// Maximum number of block reservations in a pool.
pub const MAX_RESERVATIONS: usize = 5_000;

/// The reason why a pool definition is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PoolError {
    /// The range has too few addresses.
    #[error("pool {cidr} is too small: it has {have} addresses, a pool needs at least {MIN_POOL_ADDRESSES}")]
    TooSmall {
        /// The pool's range.
        cidr: Cidr,
        /// The number of addresses in the range.
        have: u128,
    },
    /// The range overlaps a special-purpose range that pods cannot use.
    #[error("pool {cidr} overlaps the {what} range {special}; use another range")]
    Special {
        /// The pool's range.
        cidr: Cidr,
        /// The special-purpose range that the pool overlaps.
        special: &'static str,
        /// The purpose of that range, such as "loopback".
        what: &'static str,
    },
    /// A block would be larger than the pool, or too small to hold a pod.
    #[error("block size {block_size} does not fit pool {cidr}: use a prefix length from {min} to {max}")]
    BlockSize {
        /// The pool's range.
        cidr: Cidr,
        /// The rejected prefix length.
        block_size: u8,
        /// Shortest prefix allowed.
        min: u8,
        /// Longest prefix allowed.
        max: u8,
    },
    /// A range that was given as a block is not one of the pool's blocks.
    #[error(
        "{key} {block} is not a block of pool {cidr}: expected a /{block_size} within it, such as {cidr_first}"
    )]
    NoBlock {
        /// The configuration key that has the invalid value.
        key: &'static str,
        /// The invalid value.
        block: Cidr,
        /// The pool's range.
        cidr: Cidr,
        /// The prefix length of the pool's blocks.
        block_size: u8,
        /// The pool's first block, shown as an example.
        cidr_first: Cidr,
    },
    /// `firstBlock` comes after `lastBlock`.
    #[error("firstBlock {first} is after lastBlock {last}; swap them")]
    Backwards { first: Cidr, last: Cidr },
    /// A block has two reservations.
    #[error("block {block} is reserved twice, for {one} and {other}; remove one")]
    ReservedTwice {
        block: Cidr,
        /// The node of the first reservation.
        one: NodeName,
        /// The node of the second reservation. It may be the same node.
        other: NodeName,
    },
    /// The pool has more than [`MAX_RESERVATIONS`] reservations.
    #[error("{0} reservations; a pool has at most {MAX_RESERVATIONS}")]
    TooManyReservations(usize),
}

/// A block that is reserved for one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reservation {
    /// The node's name. The reservation applies to any node with this name, regardless of its ID.
    pub node: NodeName,
    pub block: Cidr,
}

/// Which pods of this node get addresses from a pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PoolAccess {
    /// All pods. The node keeps a block allocated for them in advance.
    #[default]
    All,
    /// Pods in selected namespaces, and pods that request the pool.
    Selected,
    /// Only pods that request the pool.
    Asking,
    /// No pod.
    Nobody,
}

/// Special-purpose ranges that pods cannot use (RFC 6890).
const SPECIAL: [(&str, &str); 7] = [
    ("0.0.0.0/8", "reserved"),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local"),
    ("224.0.0.0/4", "multicast"),
    ("::/8", "reserved"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
];

/// A range of pod addresses, divided into blocks of equal size.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Pool {
    cidr: Cidr,
    /// The prefix length of a block. `None` if the pool uses the network's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    block_size: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_block: Option<Cidr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_block: Option<Cidr>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", serialize_with = "as_list")]
    reservations: BTreeMap<Cidr, NodeName>,
    /// The reverse index of `reservations`. Thousands of nodes may each have a reservation, so lookups by node must be fast.
    #[serde(skip)]
    reserved_for: BTreeMap<NodeName, BTreeSet<Cidr>>,
    #[serde(skip)]
    access: PoolAccess,
}

impl Pool {
    /// Creates a pool whose blocks have the prefix length `block_size`. The default is /24 for IPv4 and /64 for IPv6, or the
    /// range's prefix length plus 2 if that is longer.
    ///
    /// # Errors
    /// Fails if the range has fewer than [`MIN_POOL_ADDRESSES`] addresses, or if a block does not fit into it.
    pub fn new(cidr: Cidr, block_size: Option<u8>) -> Result<Pool, PoolError> {
        if cidr.size() < MIN_POOL_ADDRESSES {
            return Err(PoolError::TooSmall { cidr, have: cidr.size() });
        }
        Pool::with_blocks_up_to(
            cidr,
            block_size.unwrap_or_else(|| default_block_size(&cidr)),
            cidr.family().bits() - 2,
        )
    }

    /// Returns a pool for routed pods, which need no gateway in their block. A block may be a single address.
    ///
    /// # Errors
    /// Fails if a block does not fit into the range.
    pub fn routed(cidr: Cidr, block_size: u8) -> Result<Pool, PoolError> {
        Pool::with_blocks_up_to(cidr, block_size, cidr.family().bits())
    }

    /// Returns true if the pool's blocks are too small to reserve addresses for the node and for a gateway.
    pub fn has_small_blocks(&self) -> bool {
        self.block_size() > self.family().bits() - 2
    }

    fn with_blocks_up_to(cidr: Cidr, block_size: u8, max: u8) -> Result<Pool, PoolError> {
        if (cidr.length()..=max).contains(&block_size) {
            Ok(Pool {
                cidr,
                block_size: Some(block_size),
                first_block: None,
                last_block: None,
                reservations: BTreeMap::new(),
                reserved_for: BTreeMap::new(),
                access: PoolAccess::All,
            })
        } else {
            Err(PoolError::BlockSize { cidr, block_size, min: cidr.length(), max })
        }
    }

    /// Applies the network's default block size, unless the pool specifies its own. If `block_size` is `None` or does not fit
    /// the range, the default of [`Pool::new`] is used.
    #[must_use]
    pub fn sized(self, block_size: Option<u8>) -> Pool {
        let fitting = block_size.filter(|_| Pool::new(self.cidr, block_size).is_ok());
        Pool { block_size: self.block_size.or(fitting).or(Some(self.block_size())), ..self }
    }

    /// Checks that pods can use the pool's addresses, and returns the pool.
    ///
    /// # Errors
    /// Fails if the pool overlaps a special-purpose range, such as loopback or multicast.
    pub fn usable(self) -> Result<Pool, PoolError> {
        let cidr = self.cidr;
        let is_in = |special: &str| special.parse().is_ok_and(|special: Cidr| special.overlaps(&cidr));
        match SPECIAL.into_iter().find(|(special, _)| is_in(special)) {
            Some((special, what)) => Err(PoolError::Special { cidr, special, what }),
            None => Ok(self),
        }
    }

    /// Restricts allocation to the blocks from `first` to `last`, inclusive. Reserved blocks may lie outside these bounds.
    ///
    /// # Errors
    /// Fails if a bound is not a block of the pool, or if `first` comes after `last`.
    pub fn between(self, first: Option<Cidr>, last: Option<Cidr>) -> Result<Pool, PoolError> {
        for (key, block) in [("firstBlock", first), ("lastBlock", last)] {
            block.map_or(Ok(()), |block| self.check_block(key, block))?;
        }
        if let (Some(first), Some(last)) = (first, last)
            && first > last
        {
            return Err(PoolError::Backwards { first, last });
        }
        Ok(Pool { first_block: first, last_block: last, ..self })
    }

    /// Adds reservations to the pool. Each reserves one block for one node.
    ///
    /// # Errors
    /// Fails if a reserved range is not a block of the pool, if a block is reserved twice, or if there are more than
    /// [`MAX_RESERVATIONS`] reservations.
    pub fn reserving(mut self, reservations: Vec<Reservation>) -> Result<Pool, PoolError> {
        if reservations.len() > MAX_RESERVATIONS {
            return Err(PoolError::TooManyReservations(reservations.len()));
        }
        for Reservation { node, block } in reservations {
            self.check_block("reservation", block)?;
            if let Some(one) = self.reservations.insert(block, node.clone()) {
                return Err(PoolError::ReservedTwice { block, one, other: node });
            }
            self.reserved_for.entry(node).or_default().insert(block);
        }
        Ok(self)
    }

    /// Sets which pods of this node get addresses from the pool.
    #[must_use]
    pub fn with_access(self, access: PoolAccess) -> Pool {
        Pool { access, ..self }
    }

    /// Returns which pods of this node get addresses from the pool.
    pub fn access(&self) -> PoolAccess {
        self.access
    }

    /// Returns true if no pod of this node gets an address from the pool.
    pub fn is_closed(&self) -> bool {
        self.access == PoolAccess::Nobody
    }

    fn check_block(&self, key: &'static str, block: Cidr) -> Result<(), PoolError> {
        if self.has_block(&block) {
            return Ok(());
        }
        let (cidr, block_size) = (self.cidr, self.block_size());
        let cidr_first = cidr.part(block_size, 0).unwrap_or(cidr);
        Err(PoolError::NoBlock { key, block, cidr, block_size, cidr_first })
    }

    /// Returns the pool's whole range.
    pub fn cidr(&self) -> Cidr {
        self.cidr
    }

    /// Returns the prefix length of a block.
    pub fn block_size(&self) -> u8 {
        self.block_size.unwrap_or_else(|| default_block_size(&self.cidr))
    }

    pub fn family(&self) -> Family {
        self.cidr.family()
    }

    /// Returns the number of blocks in the pool.
    pub fn blocks(&self) -> u128 {
        self.cidr.parts(self.block_size())
    }

    /// Returns true if the range is one of this pool's blocks.
    pub fn has_block(&self, block: &Cidr) -> bool {
        self.cidr.covers(block) && block.length() == self.block_size()
    }

    /// Returns the indexes of the first and the last block that nodes can get without a reservation.
    pub fn common(&self) -> (u128, u128) {
        let at = |block: &Cidr| self.at(block.first());
        (self.first_block.as_ref().map_or(0, at), self.last_block.as_ref().map_or(self.blocks() - 1, at))
    }

    /// Returns the index of the block that contains an address, or 0 if the address is outside the pool.
    fn at(&self, address: std::net::IpAddr) -> u128 {
        let host_bits = u32::from(self.family().bits() - self.block_size());
        self.cidr.position(address).and_then(|position| position.checked_shr(host_bits)).unwrap_or(0)
    }

    /// Returns the reserved blocks in ascending order, each with its node.
    pub fn reservations(&self) -> impl Iterator<Item = (&Cidr, &NodeName)> {
        self.reservations.iter()
    }

    /// Returns the blocks that are reserved for a node, in ascending order.
    pub fn reserved_for(&self, node: &NodeName) -> impl Iterator<Item = &Cidr> {
        self.reserved_for.get(node).into_iter().flatten()
    }

    /// Returns the node for which a block is reserved.
    pub fn reserved(&self, block: &Cidr) -> Option<&NodeName> {
        self.reservations.get(block)
    }

    /// Returns true if a node may use a block of this pool. The block must be reserved for that node, or be unreserved and
    /// between `firstBlock` and `lastBlock`. Always false for a closed pool.
    pub fn serves(&self, block: &Cidr, node: &NodeName) -> bool {
        let is_common = || {
            let (first, last) = self.common();
            (first..=last).contains(&self.at(block.first()))
        };
        let is_for_it = || self.reserved(block).map_or_else(is_common, |reserved| reserved == node);
        !self.is_closed() && self.has_block(block) && is_for_it()
    }
}

/// Returns the default prefix length of the blocks of a range.
fn default_block_size(cidr: &Cidr) -> u8 {
    let usual = match cidr.family() {
        Family::Ipv4 => 24,
        Family::Ipv6 => 64,
    };
    usual.max(cidr.length() + 2)
}

/// Serializes reservations as a list of `{node, block}`, the form used in manifests.
fn as_list<S: Serializer>(reservations: &BTreeMap<Cidr, NodeName>, to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(reservations.iter().map(|(block, node)| Reservation { node: node.clone(), block: *block }))
}

impl<'de> Deserialize<'de> for Pool {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(
            rename_all = "camelCase",
            deny_unknown_fields,
            expecting = "a pool, as in {cidr: 10.244.0.0/16}"
        )]
        struct Written {
            /// The range, at least 16 addresses. Default: required.
            cidr: Cidr,
            /// The prefix length of a block: not shorter than the pool's, at most 30 (IPv6: 126). Default: 24 (IPv6: 64), or
            /// the pool's prefix length plus 2; preset `calico`: 26 (IPv6: 122).
            #[serde(default)]
            block_size: Option<u8>,
            /// The first block that nodes get, such as `10.244.8.0/24`. Default: the first of the range.
            #[serde(default)]
            first_block: Option<Cidr>,
            /// The last block that nodes get, in CIDR notation. Default: the last of the range.
            #[serde(default)]
            last_block: Option<Cidr>,
            /// `{node, block}`: blocks reserved for the named node; at most 5,000, without duplicates. Default:
            /// none.
            #[serde(default)]
            reservations: Vec<Reservation>,
        }
        let written = Written::deserialize(from)?;
        // Without `blockSize`, the size is taken from a block in `firstBlock`, `lastBlock` or `reservations`.
        let reserved = written.reservations.iter().map(|reservation| reservation.block);
        let mut named = written.first_block.into_iter().chain(written.last_block).chain(reserved);
        let named_size = named.find(|block| written.cidr.covers(block)).map(|block| block.length());
        let block_size = written.block_size.or(named_size);
        let pool = Pool::new(written.cidr, block_size)
            .and_then(Pool::usable)
            .and_then(|pool| pool.between(written.first_block, written.last_block))
            .and_then(|pool| pool.reserving(written.reservations))
            .map_err(serde::de::Error::custom)?;
        Ok(Pool { block_size, ..pool })
    }
}

impl std::fmt::Display for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.cidr)
    }
}
