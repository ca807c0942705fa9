//! Pools: the ranges that pods get addresses from.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize, Serializer};
use thiserror::Error;

use crate::{Cidr, Family, NodeName};

/// The size of the smallest block whose first two addresses and last address are reserved. Pods get every address of a
/// smaller block.
pub const MIN_BLOCK_ADDRESSES: u128 = 4;
/// The fewest addresses a pool may have.
pub const MIN_POOL_ADDRESSES: u128 = 16;
/// The most reservations a pool may have.
pub const MAX_RESERVATIONS: usize = 5_000;

/// Why a range and a block size are not a pool.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PoolError {
    /// The range has too few addresses.
    #[error("pool {cidr} is too small: it has {have} addresses, a pool needs at least {MIN_POOL_ADDRESSES}")]
    TooSmall {
        /// The range.
        cidr: Cidr,
        /// Its addresses.
        have: u128,
    },
    /// No pod can have addresses there.
    #[error("pool {cidr} overlaps the {what} range {special}; use another range")]
    Special {
        /// The range.
        cidr: Cidr,
        /// The range with a meaning of its own.
        special: &'static str,
        /// Which.
        what: &'static str,
    },
    /// A block would be larger than the pool, or too small to hold a pod.
    #[error("block size {block_size} does not fit pool {cidr}: use a prefix length from {min} to {max}")]
    BlockSize {
        /// The range.
        cidr: Cidr,
        /// The refused prefix length.
        block_size: u8,
        /// Shortest prefix allowed.
        min: u8,
        /// Longest prefix allowed.
        max: u8,
    },
    /// A range is named as a block, and is none of the pool's.
    #[error(
        "{key} {block} is not a block of pool {cidr}: expected a /{block_size} within it, such as {cidr_first}"
    )]
    NoBlock {
        /// Where it is written.
        key: &'static str,
        /// What is written.
        block: Cidr,
        /// The pool.
        cidr: Cidr,
        /// The prefix length of its blocks.
        block_size: u8,
        /// Its first block.
        cidr_first: Cidr,
    },
    /// The first block is behind the last.
    #[error("firstBlock {first} is after lastBlock {last}; swap them")]
    Backwards {
        /// The first.
        first: Cidr,
        /// The last.
        last: Cidr,
    },
    /// Two nodes for one block.
    #[error("block {block} is reserved twice, for {one} and {other}; remove one")]
    ReservedTwice {
        /// The block.
        block: Cidr,
        /// One node.
        one: NodeName,
        /// The other, or the same again.
        other: NodeName,
    },
    /// Too many reservations.
    #[error("{0} reservations; a pool has at most {MAX_RESERVATIONS}")]
    TooManyReservations(usize),
}

/// A block that only one node may have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reservation {
    /// The node, by name: whoever has that name, whatever its id.
    pub node: NodeName,
    /// The block.
    pub block: Cidr,
}

/// Which pods of this node get addresses from a pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PoolAccess {
    /// All pods. The node has a block ready for them.
    #[default]
    All,
    /// Pods of selected namespaces, and pods that ask for the pool.
    Selected,
    /// Pods that ask for the pool.
    Asking,
    /// No pod.
    Nobody,
}

/// Ranges of which no pod can have an address (RFC 6890).
const SPECIAL: [(&str, &str); 7] = [
    ("0.0.0.0/8", "reserved"),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local"),
    ("224.0.0.0/4", "multicast"),
    ("::/8", "reserved"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
];

/// A range that pods get addresses from, cut into blocks of one size.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Pool {
    cidr: Cidr,
    /// None where the pool leaves it to the network.
    #[serde(skip_serializing_if = "Option::is_none")]
    block_size: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_block: Option<Cidr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_block: Option<Cidr>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", serialize_with = "as_list")]
    reservations: BTreeMap<Cidr, NodeName>,
    /// The same the other way round: thousands of nodes may have one each, and are looked for one by one.
    #[serde(skip)]
    reserved_for: BTreeMap<NodeName, BTreeSet<Cidr>>,
    #[serde(skip)]
    access: PoolAccess,
}

impl Pool {
    /// The pool of this range, cut into blocks with a prefix of `block_size` bits; unless given /24 or /64,
    /// or two bits more than the range where that is longer.
    ///
    /// # Errors
    /// When the range has under [`MIN_POOL_ADDRESSES`] or a block does not fit into it.
    pub fn new(cidr: Cidr, block_size: Option<u8>) -> Result<Pool, PoolError> {
        if cidr.size() < MIN_POOL_ADDRESSES {
            return Err(PoolError::TooSmall { cidr, have: cidr.size() });
        }
        Pool::with_blocks_up_to(
            cidr,
            block_size.unwrap_or_else(|| usual_size(&cidr)),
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

    /// Returns true if its blocks are too small to reserve addresses for their node and for a gateway.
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

    /// The same with blocks of this size, if the pool leaves that to the network. If they do not fit, or with None, they have the
    /// size that [`Pool::new`] gives.
    #[must_use]
    pub fn sized(self, block_size: Option<u8>) -> Pool {
        let fitting = block_size.filter(|_| Pool::new(self.cidr, block_size).is_ok());
        Pool { block_size: self.block_size.or(fitting).or(Some(self.block_size())), ..self }
    }

    /// The same, if pods can have its addresses.
    ///
    /// # Errors
    /// When some of them mean something else.
    pub fn usable(self) -> Result<Pool, PoolError> {
        let cidr = self.cidr;
        let is_in = |special: &str| special.parse().is_ok_and(|special: Cidr| special.overlaps(&cidr));
        match SPECIAL.into_iter().find(|(special, _)| is_in(special)) {
            Some((special, what)) => Err(PoolError::Special { cidr, special, what }),
            None => Ok(self),
        }
    }

    /// The same, of which nodes are only given the blocks from the first to the last, both of them too. Reserved blocks
    /// may lie outside.
    ///
    /// # Errors
    /// When one is no block of the pool, or the first is behind the last.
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

    /// The same with blocks that only one node each may have.
    ///
    /// # Errors
    /// When one is no block of the pool, when one is reserved twice, or when there are over [`MAX_RESERVATIONS`].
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

    /// The same, for these pods of this node.
    #[must_use]
    pub fn with_access(self, access: PoolAccess) -> Pool {
        Pool { access, ..self }
    }

    /// Which pods of this node get addresses from it.
    pub fn access(&self) -> PoolAccess {
        self.access
    }

    /// Whether no pod of this node gets an address from it.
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

    /// The whole range.
    pub fn cidr(&self) -> Cidr {
        self.cidr
    }

    /// The prefix length of a block in bits.
    pub fn block_size(&self) -> u8 {
        self.block_size.unwrap_or_else(|| usual_size(&self.cidr))
    }

    /// The family.
    pub fn family(&self) -> Family {
        self.cidr.family()
    }

    /// How many blocks there are.
    pub fn blocks(&self) -> u128 {
        self.cidr.parts(self.block_size())
    }

    /// Whether the range is one of this pool's blocks.
    pub fn has_block(&self, block: &Cidr) -> bool {
        self.cidr.covers(block) && block.length() == self.block_size()
    }

    /// The first and the last block that nodes are given without a reservation, counted from the pool's beginning.
    pub fn common(&self) -> (u128, u128) {
        let at = |block: &Cidr| self.at(block.first());
        (self.first_block.as_ref().map_or(0, at), self.last_block.as_ref().map_or(self.blocks() - 1, at))
    }

    /// The block that an address is in, counted from the pool's beginning; 0 if it is in none.
    fn at(&self, address: std::net::IpAddr) -> u128 {
        let host_bits = u32::from(self.family().bits() - self.block_size());
        self.cidr.position(address).and_then(|position| position.checked_shr(host_bits)).unwrap_or(0)
    }

    /// The reserved blocks, in order, each with its node.
    pub fn reservations(&self) -> impl Iterator<Item = (&Cidr, &NodeName)> {
        self.reservations.iter()
    }

    /// The blocks that are reserved for a node, in order.
    pub fn reserved_for(&self, node: &NodeName) -> impl Iterator<Item = &Cidr> {
        self.reserved_for.get(node).into_iter().flatten()
    }

    /// The node that a block is reserved for.
    pub fn reserved(&self, block: &Cidr) -> Option<&NodeName> {
        self.reservations.get(block)
    }

    /// Whether a node may have a block of this pool: it is reserved for that node, or for nobody and within the bounds. Of a
    /// closed pool it may have none.
    pub fn serves(&self, block: &Cidr, node: &NodeName) -> bool {
        let is_common = || {
            let (first, last) = self.common();
            (first..=last).contains(&self.at(block.first()))
        };
        let is_for_it = || self.reserved(block).map_or_else(is_common, |reserved| reserved == node);
        !self.is_closed() && self.has_block(block) && is_for_it()
    }
}

/// The prefix length of blocks where nobody says it.
fn usual_size(cidr: &Cidr) -> u8 {
    let usual = match cidr.family() {
        Family::Ipv4 => 24,
        Family::Ipv6 => 64,
    };
    usual.max(cidr.length() + 2)
}

/// As people write it.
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
        // Blocks that are named have the size of all.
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
