//! Decides which address blocks this node claims and returns, and explains why it cannot get another one.

use std::collections::BTreeSet;

use tartan_ipam::{BlockCount, is_small};
use tartan_model::{Cidr, Family, NetworkName, Pool, PoolAccess};
use tartan_objects::network::Network;
use thiserror::Error;

use crate::ipam::request::Candidates;
use crate::ipam::{borrowing, request};
use crate::{Claim, Condition, Decision, World};

/// The reason why this node cannot claim another block.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NoFreeBlock {
    /// All blocks are owned or reserved.
    #[error(
        "{blocks} in total, {held} held by nodes, {reserved} reserved; add a pool, or one with smaller blocks \
         (tartan ipam shows the owners)"
    )]
    Taken {
        /// The total number of blocks in the pools that this node may use.
        blocks: u128,
        /// The number of blocks that nodes own.
        held: u128,
        /// The number of blocks that have no owner but are not available to this node.
        reserved: u128,
    },
    /// This node already owns the whole range that Kubernetes assigned to it (`spec.podCIDRs`).
    #[error(
        "the node already holds all of its assigned range {0} (Node spec.podCIDRs); add a pool with a different range"
    )]
    PodCidrFull(Cidr),
    /// The range that Kubernetes assigned to this node overlaps a block that was claimed earlier and is still in use.
    #[error(
        "pods on node {owner} use addresses in {range}, which is now assigned to this node (Node spec.podCIDRs); \
         restart those pods"
    )]
    PodCidrInUse {
        /// The range from `spec.podCIDRs`.
        range: Cidr,
        /// The name or ID of the node that owns the overlapping block. It may be this node.
        owner: String,
    },
    /// The range that Kubernetes assigned to this node overlaps a block of a node that still runs Calico.
    #[error(
        "Calico has given a part of this node's range {0} (Node spec.podCIDRs) to another node; use `kubectl tartan migrate`, or add a pool with a different range"
    )]
    PodCidrOfCalico(Cidr),
    /// No pool is open to all pods of this node.
    #[error(
        "every IPPool is disabled, selects other nodes, or is limited to specific pods; apply one for this node"
    )]
    NoEligiblePool,
    /// This node has the maximum number of blocks.
    #[error("the node has reached its block limit of {0}; raise maxBlocksPerHost in the IPAMConfiguration")]
    MaxBlocks(usize),
    /// Automatic block allocation is disabled.
    #[error("autoAllocateBlocks of the IPAMConfiguration is false; set it to true")]
    AutoAllocationDisabled,
}

/// The number of blocks in a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolBlocks {
    pub network: NetworkName,
    pub pool: Cidr,
    /// The number of blocks from the pool's first to its last allocatable block, including reserved ones.
    pub blocks: u128,
    /// The number of blocks that any node may still claim.
    pub free: u128,
}

/// Returns true if ordinary pods cannot get an address of this family, because this node has no block with a free one.
pub(crate) fn needs_block(world: &World, network: &NetworkName, family: Family) -> bool {
    let network = world.networks.get(network).filter(|network| network.assigns_family(family));
    network.is_some_and(|it| !request::has_room(world, it, family, &Candidates::for_all(it, family)))
}

/// Returns true if a condition means only that this node has used up its addresses. It has a block in a pool for ordinary pods, so
/// the network's settings are in force here.
pub fn is_only_full(world: &World, condition: &Condition) -> bool {
    let Condition::PoolExhausted { network, family, reason } = condition else { return false };
    let has_block = |network: &Network| {
        let candidates = Candidates::for_all(network, *family);
        world.ipam.usable_blocks(network, *family).iter().any(|block| candidates.include(block))
    };
    matches!(reason, NoFreeBlock::Taken { .. } | NoFreeBlock::PodCidrFull(_))
        && world.networks.get(network).is_some_and(has_block)
}

/// Returns true if this node keeps no free address for ordinary pods, but gets one when a pod needs it: as a small block, or as a
/// loan.
pub(crate) fn is_on_demand(world: &World, network: &Network, family: Family) -> bool {
    let has_small_blocks = network.pools.iter().any(Pool::has_small_blocks);
    let next = || next_block(world, network, family, &Candidates::for_all(network, family));
    world.ipam.loans.borrowable.contains(&(network.name.clone(), family))
        || has_small_blocks && next().is_ok_and(|block| is_small(&block))
}

/// Returns the blocks that rule out a claim of an overlapping block of a pool. A borrowed address does not, because the block's
/// new owner withholds it.
fn obstacles<'a>(world: &'a World, network: &'a Network, is_single: bool) -> impl Iterator<Item = &'a Cidr> {
    let may_contain_loans =
        !is_single && world.ipam.loans.is_enabled() && borrowing::has_host_routes(network);
    let is_loan = move |name: &NetworkName, block: &Cidr| {
        may_contain_loans && *name == network.name && block.size() == 1
    };
    let owned = world.ipam.blocks().filter(move |(name, block, _)| !is_loan(name, block));
    owned.map(|(_, block, _)| block).chain(world.ipam.calico.in_use(network))
}

fn has_single_addresses(pool: &Pool) -> bool {
    pool.block_size() == pool.family().bits()
}

/// Returns a borrowed address that its lender has granted, and that is not claimed yet.
fn granted_loan(world: &World, network: &Network, family: Family) -> Option<Cidr> {
    let mut granted = world.ipam.loans.granted(&network.name).map(|(address, _)| Cidr::host(address));
    granted.find(|block| block.family() == family && world.ipam.owner(&network.name, block).is_none())
}

/// Adds the next block to claim for an address family to the decision, or a condition if a block is needed but
/// unavailable.
pub(crate) fn decide_block(world: &World, network: &Network, family: Family, decision: &mut Decision) {
    // Lost and reserved blocks are claimed even if no pod needs them yet.
    let own = || lost_block(world, network, family).or_else(|| reserved_block(world, network, family));
    let awaited = || world.local.in_sync().then(|| request::awaited_block(world, network, family)).flatten();
    let block = world.local.in_sync().then(own).flatten().or_else(|| granted_loan(world, network, family));
    let block = block.or_else(|| block_for_ordinary_pods(world, network, family, &mut decision.conditions));
    let claim = |block| Claim { network: network.name.clone(), block };
    decision.claims.extend(block.or_else(awaited).map(claim));
}

/// Returns the block to claim if ordinary pods, which request no particular pool or address, need one. Adds a condition
/// if the pools are exhausted or if this node has no block yet.
fn block_for_ordinary_pods(
    world: &World,
    network: &Network,
    family: Family,
    conditions: &mut Vec<Condition>,
) -> Option<Cidr> {
    let name = &network.name;
    if !needs_block(world, name, family) || world.local.in_sync() && is_on_demand(world, network, family) {
        return None;
    }
    let candidates = Candidates::for_all(network, family);
    match world.local.in_sync().then(|| next_block(world, network, family, &candidates)).transpose() {
        Err(reason) => {
            conditions.push(Condition::PoolExhausted { network: name.clone(), family, reason });
            None
        }
        Ok(block) => {
            if !world.ipam.usable_blocks(network, family).iter().any(|block| candidates.include(block)) {
                conditions.push(Condition::NoBlock { network: name.clone(), family });
            }
            block
        }
    }
}

/// Returns the block that this node should claim next to get an address from these candidates.
pub(crate) fn next_block(
    world: &World,
    network: &Network,
    family: Family,
    candidates: &Candidates,
) -> Result<Cidr, NoFreeBlock> {
    let name = &network.name;
    if let Some(rules) = world.networks.ipam_rules(name) {
        let held = world.ipam.usable_blocks(network, family).len();
        let limit = rules.max_blocks_per_host.filter(|limit| *limit > 0);
        if rules.auto_allocate_blocks == Some(false) {
            return Err(NoFreeBlock::AutoAllocationDisabled);
        }
        if limit.is_some_and(|limit| held >= limit as usize) {
            return Err(NoFreeBlock::MaxBlocks(held));
        }
    }
    let pools = network.pools.iter().filter(|pool| candidates.include(&pool.cidr()));
    let pools: Vec<&Pool> = pools.collect();
    let taken = |pool: &Pool| obstacles(world, network, has_single_addresses(pool));
    let block = match candidates {
        Candidates::Address(address) => pools.iter().find_map(|pool| {
            let block = Cidr::containing(*address, pool.block_size())?;
            let is_free = !taken(pool).any(|other| other.overlaps(&block));
            (is_free && pool.serves(&block, world.local.name())).then_some(block)
        }),
        Candidates::Pools(_) => pools.iter().find_map(|pool| {
            let useless = tartan_ipam::useless_blocks(pool, world.networks.reserved_ranges(name));
            choose_block(world, name, pool, &taken(pool).copied().chain(useless).collect())
        }),
    };
    block.ok_or_else(|| exhausted(world, network, &pools))
}

fn choose_block(world: &World, network: &NetworkName, pool: &Pool, taken: &BTreeSet<Cidr>) -> Option<Cidr> {
    let attempt = world.ipam.lost_claims(network);
    let [.., a, b, c, d, e, f, g, h] = *world.local.id().bytes();
    tartan_ipam::choose_block(pool, taken, u64::from_be_bytes([a, b, c, d, e, f, g, h]), attempt)
}

/// Returns the reason why none of these pools has a block for this node.
fn exhausted(world: &World, network: &Network, pools: &[&Pool]) -> NoFreeBlock {
    let taken: BTreeSet<Cidr> =
        world.ipam.taken().chain(world.ipam.calico.in_use(network)).copied().collect();
    let counts: Vec<BlockCount> = pools.iter().map(|pool| tartan_ipam::count_blocks(pool, &taken)).collect();
    if counts.is_empty() {
        return NoFreeBlock::NoEligiblePool;
    }
    let is_given =
        |range: &&Cidr| !network.ignore_pod_cidrs && pools.iter().all(|pool| pool.has_block(range));
    if let Some(range) = world.local.pod_cidrs().iter().find(is_given).copied() {
        let blocks = world.ipam.blocks().map(|(_, block, owner)| (block, owner));
        let mut others = blocks.filter(|held| *held != (&range, &world.local.id()));
        return match others.find(|(block, _)| block.overlaps(&range)) {
            None if world.ipam.calico.in_use(network).any(|block| block.overlaps(&range)) => {
                NoFreeBlock::PodCidrOfCalico(range)
            }
            Some((_, owner)) => NoFreeBlock::PodCidrInUse { range, owner: world.peers.name_of(owner) },
            None => NoFreeBlock::PodCidrFull(range),
        };
    }
    let blocks = counts.iter().map(|count| count.blocks).fold(0, u128::saturating_add);
    let held = counts.iter().map(|count| count.held).fold(0, u128::saturating_add);
    NoFreeBlock::Taken { blocks, held, reserved: blocks - held }
}

/// Returns a block to claim again because its entry is missing, for example after the store was wiped. Blocks with
/// addresses in use come first, then blocks that new pods could use.
fn lost_block(world: &World, network: &Network, family: Family) -> Option<Cidr> {
    // A fixed address is borrowed, which gives this node no claim to its block.
    let has_fixed =
        |block: &Cidr| world.ipam.loans.own().fixed.iter().any(|address| block.contains(*address));
    let is_held = |block: &Cidr| world.ipam.held(&network.name).any(|held| held == block);
    let used = world.ipam.blocks_in_use(&network.name).filter(|block| !has_fixed(block) || is_held(block));
    let is_useful = |block: &&Cidr| is_useful(world, network, block);
    let own = world.ipam.held(&network.name);
    // The block usually still has its owner. That lookup is fast, and avoids a scan of thousands of blocks for
    // overlaps.

    let taken = |block: &Cidr| {
        world.ipam.owner(&network.name, block).is_some()
            || world.ipam.lapsed_loan(&network.name, block).is_some()
            || block.size() > 1 && obstacles(world, network, false).any(|other| other.overlaps(block))
    };
    // A mesh gives out only blocks of its pools. A claim for another one would be repeated forever, in place of a usable one.
    let can_be_claimed = |block: &Cidr| {
        world.local.gossip_port().is_none() || network.pools.iter().any(|pool| pool.has_block(block))
    };
    let mut blocks = used.chain(own.filter(is_useful)).copied();
    blocks.find(|block| block.family() == family && can_be_claimed(block) && !taken(block))
}

/// Returns a block that is reserved for this node and has no owner yet.
fn reserved_block(world: &World, network: &Network, family: Family) -> Option<Cidr> {
    let mut pools = network.pools.iter().filter(|pool| pool.family() == family);
    let taken = world.ipam.taken();
    pools.find_map(|pool| tartan_ipam::reserved_block(pool, world.local.name(), taken.clone()))
}

/// Returns a condition for each block that is reserved for this node but is still owned by another node.
pub(crate) fn reserved_elsewhere(world: &World, network: &Network) -> impl Iterator<Item = Condition> {
    let own = network.pools.iter().flat_map(|pool| pool.reserved_for(world.local.name()));
    let held = own.filter_map(|block| {
        let owner = world.ipam.owner(&network.name, block).filter(|owner| *owner != world.local.id())?;
        let (network, owner) = (network.name.clone(), world.peers.name_of(&owner));
        Some(Condition::ReservedElsewhere { network, block: *block, owner })
    });
    held.collect::<Vec<_>>().into_iter()
}

/// Returns an empty block that this node can give back, because its other blocks still have room for half a block of
/// pods. The margin keeps the node from claiming and returning a block whenever a single pod is added and removed.
pub(crate) fn surplus(world: &World, network: &Network, family: Family) -> Option<Cidr> {
    if !world.local.in_sync() {
        return None;
    }
    let candidates = Candidates::for_all(network, family);
    let mut blocks = world.ipam.usable_blocks(network, family);
    blocks.retain(|block| candidates.include(block));
    let used = |block: &Cidr| world.ipam.used(&network.name, block).unwrap_or(0) as u128;
    let is_reserved = |block: &Cidr| network.pools.iter().any(|pool| pool.reserved(block).is_some());
    let is_kept = |block: &Cidr| {
        used(block) > 0
            || is_reserved(block)
            || request::is_awaited(world, network, block)
            || has_borrowers(world, &network.name, block)
    };
    let empty = *blocks.iter().rev().find(|block| !is_kept(block))?;
    let others = blocks.iter().filter(|block| **block != empty);
    let room = others
        .map(|block| world.ipam.room(&network.name, block, &world.networks))
        .fold(0, u128::saturating_add);
    (room >= world.ipam.room(&network.name, &empty, &world.networks).div_ceil(2).max(1)).then_some(empty)
}

/// Returns this node's empty blocks that are no longer useful, because the network has changed or was deleted (`None`).
/// Returns nothing before the initial sync, when a missing network may just not have been reported yet.
pub(crate) fn returns(
    world: &World,
    name: &NetworkName,
    network: Option<&Network>,
) -> Vec<(NetworkName, Cidr)> {
    if !world.local.in_sync() {
        return Vec::new();
    }
    let mine = world.ipam.blocks_of(name, &world.local.id());
    let stale = mine.filter(|block| !network.is_some_and(|network| is_useful(world, network, block)));
    let unused = stale.filter(|block| world.ipam.used(name, block).unwrap_or(0) == 0);
    let unused = unused.filter(|block| !has_borrowers(world, name, block));
    let held = unused.map(|block| (name.clone(), block));
    held.filter(|held| !world.ipam.returning().contains(held)).collect()
}

/// Returns true if other nodes use addresses of a block. It then keeps its owner.
fn has_borrowers(world: &World, network: &NetworkName, block: &Cidr) -> bool {
    world.ipam.withheld(network, block).next().is_some()
}

/// Returns true if an empty block is worth keeping: it is an ordinary block for all pods, or a waiting pod could use it.
fn is_useful(world: &World, network: &Network, block: &Cidr) -> bool {
    let is_requested =
        || world.ipam.loans.granted(&network.name).any(|(address, _)| Cidr::host(address) == *block);
    let is_for_all = |pool: &Pool| pool.access() == PoolAccess::All && !pool.has_small_blocks();
    let mut pools = network.pools.iter().filter(|pool| pool.serves(block, world.local.name()));
    pools.any(|pool| is_for_all(pool) || request::is_awaited(world, network, block)) || is_requested()
}

/// Counts the blocks of each pool that pods of this node may use. The result is empty before the initial sync. Pools
/// that Kubernetes divides into `podCIDRs` are omitted, because only Kubernetes knows how many ranges are left.
pub fn pool_blocks(world: &World) -> Vec<PoolBlocks> {
    let mut counts = Vec::new();
    if !world.local.in_sync() {
        return counts;
    }
    for network in world.networks.iter() {
        let reserved = world.networks.reserved_ranges(&network.name);
        for pool in network.pools.iter().filter(|pool| !pool.is_closed()) {
            if !network.ignore_pod_cidrs && world.local.pod_cidrs().iter().any(|range| pool.has_block(range))
            {
                continue;
            }
            let useless = tartan_ipam::useless_blocks(pool, reserved);
            let (first, last) = pool.common();
            let taken: Vec<Cidr> = obstacles(world, network, has_single_addresses(pool)).copied().collect();
            counts.push(PoolBlocks {
                network: network.name.clone(),
                pool: pool.cidr(),
                blocks: last - first + 1,
                free: tartan_ipam::count_free_blocks(pool, taken.iter().chain(&useless)),
            });
        }
    }
    counts
}
