//! Blocks of addresses: who owns them, which one this node claims and returns, why it gets no more, and how much room they have.

use std::collections::BTreeSet;

use tartan_ipam::BlockCount;
use tartan_model::{Cidr, Family, NetworkName, Pool, PoolAccess};
use tartan_objects::network::Network;
use thiserror::Error;

use crate::ipam::request;
use crate::ipam::request::Candidates;
use crate::{Claim, Condition, Decision, World};

/// Why a node gets no further block.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NoFreeBlock {
    /// None is left.
    #[error(
        "{blocks} in all, {held} held by nodes, {reserved} reserved; add a pool, or one with smaller blocks (tartan ipam shows who has them)"
    )]
    Taken {
        /// How many blocks the pools have that are open to the node.
        blocks: u128,
        /// How many of them nodes have.
        held: u128,
        /// How many nobody has, and others may.
        reserved: u128,
    },
    /// It has all that the cluster gives its pods.
    #[error(
        "it has all of {0}, which the cluster gives it (podCIDRs of its Node); add a pool of another range"
    )]
    Given(Cidr),
    /// Pods have addresses of what the cluster gives it, from blocks that were claimed before.
    #[error(
        "pods of node {holder} have addresses of {range}, which the cluster has given this node since (podCIDRs of its Node); restart those pods"
    )]
    GivenInUse {
        /// What the cluster gives it.
        range: Cidr,
        /// The name of the node with those pods, which may be this one, or its id.
        holder: String,
    },
    /// No pool is for all pods of the node.
    #[error("each IPPool is disabled, for other nodes or for pods that ask for it; apply one for this node")]
    Closed,
    /// It has as many as it may.
    #[error("it has {0}, as many as maxBlocksPerHost of the IPAMConfiguration allows; raise that number")]
    Most(usize),
    /// Nodes get no blocks by themselves.
    #[error("autoAllocateBlocks of the IPAMConfiguration is false; set it to true")]
    NotAllocated,
}

/// How many blocks of a pool nodes may have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolBlocks {
    /// The pool's network.
    pub network: NetworkName,
    /// The range of the pool.
    pub pool: Cidr,
    /// All from its first to its last one, those with a reservation among them.
    pub blocks: u128,
    /// Those that any node may still claim.
    pub free: u128,
}

/// Whether pods of this family cannot be added for want of a block with a free address.
pub(crate) fn needs_block(world: &World, network: &NetworkName, family: Family) -> bool {
    let network = world.networks.get(network).filter(|network| network.gives(family));
    network.is_some_and(|it| !request::has_room(world, it, family, &Candidates::for_all(it, family)))
}

/// Claims a block of a family, or says that there is none.
pub(crate) fn decide_block(world: &World, network: &Network, family: Family, decision: &mut Decision) {
    // Needed or not: whoever reserved it wants it there.
    let own = || lost_block(world, network, family).or_else(|| reserved_block(world, network, family));
    let awaited = || world.local.in_sync().then(|| request::awaited_block(world, network, family)).flatten();
    let block = world.local.in_sync().then(own).flatten();
    let block = block.or_else(|| block_for_all(world, network, family, &mut decision.conditions));
    let claim = |block| Claim { network: network.name.clone(), block };
    decision.claims.extend(block.or_else(awaited).map(claim));
}

/// The block to claim for pods that may have any address, if they need one; notes why there is none.
fn block_for_all(
    world: &World,
    network: &Network,
    family: Family,
    conditions: &mut Vec<Condition>,
) -> Option<Cidr> {
    let name = &network.name;
    if !needs_block(world, name, family) {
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

/// The block that this node should claim next for such an address.
pub(crate) fn next_block(
    world: &World,
    network: &Network,
    family: Family,
    candidates: &Candidates,
) -> Result<Cidr, NoFreeBlock> {
    let name = &network.name;
    if let Some(rules) = world.networks.ipam_rules(name) {
        let held = world.ipam.usable_blocks(network, family).len();
        let most = rules.max_blocks_per_host.filter(|most| *most > 0);
        if rules.auto_allocate_blocks == Some(false) {
            return Err(NoFreeBlock::NotAllocated);
        }
        if most.is_some_and(|most| held >= most as usize) {
            return Err(NoFreeBlock::Most(held));
        }
    }
    let pools = network.pools.iter().filter(|pool| candidates.include(&pool.cidr()));
    let pools: Vec<&Pool> = pools.collect();
    let mut taken = world.ipam.taken().copied().collect::<BTreeSet<Cidr>>();
    let block = match candidates {
        Candidates::Address(address) => pools.iter().find_map(|pool| {
            let block = Cidr::containing(*address, pool.block_size())?;
            let is_free = !taken.iter().any(|other| other.overlaps(&block));
            (is_free && pool.serves(&block, world.local.name())).then_some(block)
        }),
        Candidates::Pools(_) => {
            let reserved = world.networks.reserved_ranges(name);
            taken.extend(pools.iter().flat_map(|pool| tartan_ipam::useless_blocks(pool, reserved)));
            pools.iter().find_map(|pool| choose_block(world, name, pool, &taken))
        }
    };
    block.ok_or_else(|| exhausted(world, &pools))
}

fn exhausted(world: &World, pools: &[&Pool]) -> NoFreeBlock {
    let taken = world.ipam.taken().copied().collect::<BTreeSet<Cidr>>();
    let counts: Vec<BlockCount> = pools.iter().map(|pool| tartan_ipam::count_blocks(pool, &taken)).collect();
    if counts.is_empty() {
        return NoFreeBlock::Closed;
    }
    let is_given = |range: &&Cidr| pools.iter().all(|pool| pool.has_block(range));
    if let Some(range) = world.local.pod_cidrs().iter().find(is_given).copied() {
        let blocks = world.ipam.blocks().map(|(_, block, owner)| (block, owner));
        let mut others = blocks.filter(|held| *held != (&range, &world.local.id()));
        return match others.find(|(block, _)| block.overlaps(&range)) {
            Some((_, owner)) => NoFreeBlock::GivenInUse { range, holder: world.peers.name_of(owner) },
            None => NoFreeBlock::Given(range),
        };
    }
    let blocks = counts.iter().map(|count| count.blocks).fold(0, u128::saturating_add);
    let held = counts.iter().map(|count| count.held).fold(0, u128::saturating_add);
    NoFreeBlock::Taken { blocks, held, reserved: blocks - held }
}

/// Counts the blocks of each pool that pods of this node may have addresses from. Empty before the initial sync. Pools that the
/// cluster itself cuts into ranges for its nodes are left out: only the cluster knows how many are left.
pub fn pool_blocks(world: &World) -> Vec<PoolBlocks> {
    let mut counts = Vec::new();
    if !world.local.in_sync() {
        return counts;
    }
    let taken = world.ipam.taken().copied().collect::<BTreeSet<Cidr>>();
    for network in world.networks.iter() {
        let reserved = world.networks.reserved_ranges(&network.name);
        for pool in network.pools.iter().filter(|pool| !pool.is_closed()) {
            if world.local.pod_cidrs().iter().any(|range| pool.has_block(range)) {
                continue;
            }
            let useless = tartan_ipam::useless_blocks(pool, reserved);
            let (first, last) = pool.common();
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

/// A block that is this node's and that nobody owns, as the store was wiped or somebody took the entry away: one that
/// pods have addresses from, else one that pods may have addresses from.
fn lost_block(world: &World, network: &Network, family: Family) -> Option<Cidr> {
    let used = world.ipam.blocks_in_use(&network.name);
    let is_useful = |block: &&Cidr| is_useful(world, network, block);
    let own = world.ipam.held(&network.name);
    // Mostly it is there as it was: among thousands the search is for others.

    let taken = |block: &Cidr| {
        world.ipam.owner(&network.name, block).is_some()
            || world.ipam.taken().any(|other| other.overlaps(block))
    };
    used.chain(own.filter(is_useful)).copied().find(|block| block.family() == family && !taken(block))
}

/// A block that is reserved for this node and that nobody owns.
fn reserved_block(world: &World, network: &Network, family: Family) -> Option<Cidr> {
    let mut pools = network.pools.iter().filter(|pool| pool.family() == family);
    let taken = world.ipam.taken();
    pools.find_map(|pool| tartan_ipam::reserved_block(pool, world.local.name(), taken.clone()))
}

/// Blocks that are reserved for this node, and that another one still has.
pub(crate) fn reserved_elsewhere(world: &World, network: &Network) -> impl Iterator<Item = Condition> {
    let own = network.pools.iter().flat_map(|pool| pool.reserved_for(world.local.name()));
    let held = own.filter_map(|block| {
        let owner = world.ipam.owner(&network.name, block).filter(|owner| *owner != world.local.id())?;
        let (network, holder) = (network.name.clone(), world.peers.name_of(&owner));
        Some(Condition::ReservedElsewhere { network, block: *block, holder })
    });
    held.collect::<Vec<_>>().into_iter()
}

fn choose_block(world: &World, network: &NetworkName, pool: &Pool, taken: &BTreeSet<Cidr>) -> Option<Cidr> {
    let attempt = world.ipam.lost_claims(network);
    let [.., a, b, c, d, e, f, g, h] = *world.local.id().bytes();
    tartan_ipam::choose_block(pool, taken, u64::from_be_bytes([a, b, c, d, e, f, g, h]), attempt)
}

/// An own block for any pods that nobody uses while the others have room for half a block of pods more. Half: who adds
/// and removes one pod again and again must not claim and return a block each time.
pub(crate) fn surplus(world: &World, network: &Network, family: Family) -> Option<Cidr> {
    if !world.local.in_sync() {
        return None;
    }
    let candidates = Candidates::for_all(network, family);
    let mut blocks = world.ipam.usable_blocks(network, family);
    blocks.retain(|block| candidates.include(block));
    let used = |block: &Cidr| world.ipam.used(&network.name, block).unwrap_or(0) as u128;
    let is_reserved = |block: &Cidr| network.pools.iter().any(|pool| pool.reserved(block).is_some());
    let is_kept =
        |block: &Cidr| used(block) > 0 || is_reserved(block) || request::is_awaited(world, network, block);
    let empty = *blocks.iter().rev().find(|block| !is_kept(block))?;
    let others = blocks.iter().filter(|block| **block != empty);
    let room = others
        .map(|block| world.ipam.room(&network.name, block, &world.networks))
        .fold(0, u128::saturating_add);
    (room >= world.ipam.room(&network.name, &empty, &world.networks).div_ceil(2).max(1)).then_some(empty)
}

/// Own blocks that nobody uses, and that this node has no use for as the network is now, if it is there. A network that is not
/// known may only not have been told yet, before the store is in sync.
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
    let held = unused.map(|block| (name.clone(), block));
    held.filter(|held| !world.ipam.returning().contains(held)).collect()
}

/// Whether this node has a use for a block without pods: any new pod may have an address from it, or one waits that may.
fn is_useful(world: &World, network: &Network, block: &Cidr) -> bool {
    let mut pools = network.pools.iter().filter(|pool| pool.serves(block, world.local.name()));
    pools.any(|pool| pool.access() == PoolAccess::All || request::is_awaited(world, network, block))
}
