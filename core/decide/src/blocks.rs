//! Blocks of addresses: who owns them, which one this node claims and returns, why it gets no more, and how much room they have.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tartan_ipam::{BlockAddresses, BlockCount};
use tartan_model::{Cidr, Family, NetworkName, NodeId, Pool, PoolAccess};
use tartan_objects::network::Network;
use thiserror::Error;

use crate::request::Candidates;
use crate::{Attached, Claim, Condition, Decision, Effects, Record, Scope, World};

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

/// An address that was released, by its network and block.
pub type ReleasedAddress = (NetworkName, Cidr, IpAddr);

impl World {
    pub(crate) fn is_own(&self, network: &NetworkName, block: &Cidr) -> bool {
        self.blocks.get(network).and_then(|blocks| blocks.get(block)) == Some(&self.this)
    }

    pub(crate) fn learn_block(
        &mut self,
        network: NetworkName,
        block: Cidr,
        owner: Option<NodeId>,
    ) -> Effects {
        let blocks = self.blocks.entry(network.clone()).or_default();
        let old = match owner {
            Some(id) => blocks.insert(block, id),
            None => blocks.remove(&block),
        };
        if old == owner {
            return Effects::default();
        }
        self.index(&network, block, old, owner);
        self.note_places();
        let records = self.learn_held(&network, block, owner);
        let mut scopes: BTreeSet<Scope> = old.iter().chain(&owner).map(|id| Scope::Peer(*id)).collect();
        scopes.insert(Scope::Network(network.clone()));
        // Whose addresses a node may speak for is another now.
        let this = self.this;
        old.iter().chain(&owner).for_each(|id| self.note_hosts_of(id));
        if self.has_other(&network) {
            self.policy_state.hosts.note_all();
            scopes.extend(self.recompute_all_endpoints());
        } else {
            for id in old.into_iter().chain(owner).filter(|id| *id != this) {
                scopes.extend(self.recompute_node_endpoints(id));
            }
        }
        if owner == Some(self.this) {
            self.lost_claims.remove(&network);
            self.addresses_of(&network, block);
        }
        // What no pool covers is on the way out by itself.
        let covers = |spec: &Network| spec.ranges().any(|pool| pool.covers(&block));
        if !self.networks.get(&network).is_some_and(covers) {
            scopes.insert(Scope::Node);
        }
        if self.used(&network, &block).is_some_and(|used| used > 0) {
            let has_it = |attached: &&Attached| attached.endpoint.blocks.contains(&block);
            let pods = self.endpoints.values().filter(has_it);
            scopes.extend(pods.map(|attached| Scope::Endpoint(attached.endpoint.key.clone())));
        }
        // This node's source address in every route may be another now, and a block of one network may make room for,
        // or stand in the way of, that of another.
        if old == Some(self.this) || owner == Some(self.this) || self.has_other(&network) {
            scopes.extend(self.scopes());
        }
        Effects { dirty: scopes, records }
    }

    /// Notes whether a block is this node's to go back to. That nobody owns it any more does not end that, unless this
    /// node gave it back: the store was wiped, or somebody took the entry away.
    fn learn_held(&mut self, network: &NetworkName, block: Cidr, owner: Option<NodeId>) -> Vec<Record> {
        let key = (network.clone(), block);
        let gave_back = self.returning.remove(&key);
        if owner == Some(self.this) {
            let is_new = self.held.insert(key);
            return is_new.then(|| Record::Held(network.clone(), block)).into_iter().collect();
        }
        let ends = (owner.is_some() || gave_back) && self.held.remove(&key);
        ends.then(|| Record::HeldNoMore(network.clone(), block)).into_iter().collect()
    }

    fn index(&mut self, network: &NetworkName, block: Cidr, old: Option<NodeId>, new: Option<NodeId>) {
        let entry = (network.clone(), block);
        if let Some(blocks) = old.and_then(|id| self.owned.get_mut(&id)) {
            blocks.retain(|other| *other != entry);
        }
        if let Some(id) = new {
            let blocks = self.owned.entry(id).or_default();
            blocks.insert(blocks.partition_point(|other| *other < entry), entry);
        }
    }

    pub(crate) fn addresses_of(&mut self, network: &NetworkName, block: Cidr) -> &mut BlockAddresses {
        self.addresses.entry((network.clone(), block)).or_insert_with(|| BlockAddresses::new(block))
    }

    pub(crate) fn restore_released(&mut self, network: NetworkName, block: Cidr, address: IpAddr) -> Effects {
        let addresses = self.addresses_of(&network, block);
        if addresses.claim(address).is_ok() {
            addresses.release(address);
        }
        Effects::default()
    }

    /// This node's blocks that new pods may have addresses from, those that are reserved for it first.
    pub(crate) fn usable_blocks(&self, network: &NetworkName, family: Family) -> Vec<Cidr> {
        let Some(spec) = self.networks.get(network) else { return Vec::new() };
        let own = self.blocks_of(network, &self.this).filter(|block| block.family() == family);
        let usable = own
            .filter(|block| spec.pools.iter().any(|pool| pool.serves(block, &self.name)))
            .filter(|block| !self.returning.contains(&(network.clone(), *block)))
            .filter(|block| !self.is_contested(network, block) && !self.is_occupied(network, block));
        let is_reserved = |block: &Cidr| spec.pools.iter().any(|pool| pool.reserved(block).is_some());
        let (mut reserved, others): (Vec<Cidr>, Vec<Cidr>) = usable.partition(is_reserved);
        reserved.extend(others);
        reserved
    }

    /// Whether pods of another network on this node have addresses in this block.
    pub(crate) fn is_occupied(&self, network: &NetworkName, block: &Cidr) -> bool {
        let mut others = self.addresses.iter().filter(|((name, _), _)| name != network);
        others.any(|((_, other), addresses)| other.overlaps(block) && addresses.used() > 0)
    }

    /// Whether a network before this one by name has a block that shares addresses with this: the store does not keep
    /// two agents from writing that down, so the later one does not use it.
    pub(crate) fn is_contested(&self, network: &NetworkName, block: &Cidr) -> bool {
        let before = self.blocks.range(..network.clone()).flat_map(|(_, blocks)| blocks.keys());
        before.into_iter().any(|other| other.overlaps(block))
    }

    /// Whether pods of this family cannot be added for want of a block with a free address.
    pub(crate) fn needs_block(&self, network: &NetworkName, family: Family) -> bool {
        let network = self.networks.get(network).filter(|network| network.gives(family));
        network.is_some_and(|it| !self.has_room(it, family, &Candidates::for_all(it, family)))
    }

    /// Claims a block of a family, or says that there is none.
    pub(crate) fn decide_block(&self, network: &Network, family: Family, decision: &mut Decision) {
        // Needed or not: whoever reserved it wants it there.
        let own = || self.lost_block(network, family).or_else(|| self.reserved_block(network, family));
        let awaited = || self.in_sync.then(|| self.awaited_block(network, family)).flatten();
        let block = self.in_sync.then(own).flatten();
        let block = block.or_else(|| self.block_for_all(network, family, &mut decision.conditions));
        let claim = |block| Claim { network: network.name.clone(), block };
        decision.claims.extend(block.or_else(awaited).map(claim));
    }

    /// The block to claim for pods that may have any address, if they need one; notes why there is none.
    fn block_for_all(
        &self,
        network: &Network,
        family: Family,
        conditions: &mut Vec<Condition>,
    ) -> Option<Cidr> {
        let name = &network.name;
        if !self.needs_block(name, family) {
            return None;
        }
        let candidates = Candidates::for_all(network, family);
        match self.in_sync.then(|| self.next_block(network, family, &candidates)).transpose() {
            Err(reason) => {
                conditions.push(Condition::PoolExhausted { network: name.clone(), family, reason });
                None
            }
            Ok(block) => {
                if !self.usable_blocks(name, family).iter().any(|block| candidates.include(block)) {
                    conditions.push(Condition::NoBlock { network: name.clone(), family });
                }
                block
            }
        }
    }

    /// The block that this node should claim next for such an address.
    pub(crate) fn next_block(
        &self,
        network: &Network,
        family: Family,
        candidates: &Candidates,
    ) -> Result<Cidr, NoFreeBlock> {
        let name = &network.name;
        if let Some(rules) = self.ipam_rules(name) {
            let held = self.usable_blocks(name, family).len();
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
        let mut taken = self.taken_blocks();
        let block = match candidates {
            Candidates::Address(address) => pools.iter().find_map(|pool| {
                let block = Cidr::containing(*address, pool.block_size())?;
                let is_free = !taken.iter().any(|other| other.overlaps(&block));
                (is_free && pool.serves(&block, &self.name)).then_some(block)
            }),
            Candidates::Pools(_) => {
                let reserved = self.reserved_ranges(name);
                taken.extend(pools.iter().flat_map(|pool| tartan_ipam::useless_blocks(pool, reserved)));
                pools.iter().find_map(|pool| self.choose_block(name, pool, &taken))
            }
        };
        block.ok_or_else(|| self.exhausted(&pools))
    }

    fn exhausted(&self, pools: &[&Pool]) -> NoFreeBlock {
        let taken = self.taken_blocks();
        let counts: Vec<BlockCount> =
            pools.iter().map(|pool| tartan_ipam::count_blocks(pool, &taken)).collect();
        if counts.is_empty() {
            return NoFreeBlock::Closed;
        }
        let is_given = |range: &&Cidr| pools.iter().all(|pool| pool.has_block(range));
        if let Some(range) = self.pod_cidrs.iter().find(is_given).copied() {
            let mut others = self.blocks.values().flatten().filter(|held| *held != (&range, &self.this));
            return match others.find(|(block, _)| block.overlaps(&range)) {
                Some((_, owner)) => NoFreeBlock::GivenInUse { range, holder: self.name_of(owner) },
                None => NoFreeBlock::Given(range),
            };
        }
        let blocks = counts.iter().map(|count| count.blocks).fold(0, u128::saturating_add);
        let held = counts.iter().map(|count| count.held).fold(0, u128::saturating_add);
        NoFreeBlock::Taken { blocks, held, reserved: blocks - held }
    }

    /// Counts the blocks of each pool that pods of this node may have addresses from. Empty before the initial sync. Pools that the
    /// cluster itself cuts into ranges for its nodes are left out: only the cluster knows how many are left.
    pub fn pool_blocks(&self) -> Vec<PoolBlocks> {
        let mut counts = Vec::new();
        if !self.in_sync {
            return counts;
        }
        let taken = self.taken_blocks();
        for network in self.networks.values() {
            let reserved = self.reserved_ranges(&network.name);
            for pool in network.pools.iter().filter(|pool| !pool.is_closed()) {
                if self.pod_cidrs.iter().any(|range| pool.has_block(range)) {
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

    /// Every block that a node has, of whatever network.
    fn taken_blocks(&self) -> BTreeSet<Cidr> {
        self.blocks.values().flat_map(|blocks| blocks.keys()).copied().collect()
    }

    /// A block that is this node's and that nobody owns, as the store was wiped or somebody took the entry away: one that
    /// pods have addresses from, else one that pods may have addresses from.
    fn lost_block(&self, network: &Network, family: Family) -> Option<Cidr> {
        let used = self
            .addresses
            .iter()
            .filter(|((name, _), addresses)| *name == network.name && addresses.used() > 0)
            .map(|((_, block), _)| block);
        let is_useful = |block: &&Cidr| self.is_useful(network, block);
        let own = self.held.iter().filter(|(name, _)| *name == network.name).map(|(_, block)| block);
        // Mostly it is there as it was: among thousands the search is for others.
        let held = self.blocks.get(&network.name);
        let taken = |block: &Cidr| {
            held.is_some_and(|blocks| blocks.contains_key(block))
                || self.blocks.values().flat_map(|blocks| blocks.keys()).any(|other| other.overlaps(block))
        };
        used.chain(own.filter(is_useful)).copied().find(|block| block.family() == family && !taken(block))
    }

    /// A block that is reserved for this node and that nobody owns.
    fn reserved_block(&self, network: &Network, family: Family) -> Option<Cidr> {
        let mut pools = network.pools.iter().filter(|pool| pool.family() == family);
        let taken = self.blocks.values().flat_map(|blocks| blocks.keys());
        pools.find_map(|pool| tartan_ipam::reserved_block(pool, &self.name, taken.clone()))
    }

    /// Blocks that are reserved for this node, and that another one still has.
    pub(crate) fn reserved_elsewhere(&self, network: &Network) -> impl Iterator<Item = Condition> {
        let own = network.pools.iter().flat_map(|pool| pool.reserved_for(&self.name));
        let held = own.filter_map(|block| {
            let owner = self.blocks.get(&network.name)?.get(block).filter(|owner| **owner != self.this)?;
            let (network, holder) = (network.name.clone(), self.name_of(owner));
            Some(Condition::ReservedElsewhere { network, block: *block, holder })
        });
        held.collect::<Vec<_>>().into_iter()
    }

    fn choose_block(&self, network: &NetworkName, pool: &Pool, taken: &BTreeSet<Cidr>) -> Option<Cidr> {
        let attempt = self.lost_claims.get(network).copied().unwrap_or(0);
        let [.., a, b, c, d, e, f, g, h] = *self.this.bytes();
        tartan_ipam::choose_block(pool, taken, u64::from_be_bytes([a, b, c, d, e, f, g, h]), attempt)
    }

    /// An own block for any pods that nobody uses while the others have room for half a block of pods more. Half: who adds
    /// and removes one pod again and again must not claim and return a block each time.
    pub(crate) fn surplus(&self, network: &Network, family: Family) -> Option<Cidr> {
        if !self.in_sync {
            return None;
        }
        let candidates = Candidates::for_all(network, family);
        let mut blocks = self.usable_blocks(&network.name, family);
        blocks.retain(|block| candidates.include(block));
        let used = |block: &Cidr| self.used(&network.name, block).unwrap_or(0) as u128;
        let is_reserved = |block: &Cidr| network.pools.iter().any(|pool| pool.reserved(block).is_some());
        let is_kept = |block: &Cidr| used(block) > 0 || is_reserved(block) || self.is_awaited(network, block);
        let empty = *blocks.iter().rev().find(|block| !is_kept(block))?;
        let others = blocks.iter().filter(|block| **block != empty);
        let room = others.map(|block| self.room(&network.name, block)).fold(0, u128::saturating_add);
        (room >= self.room(&network.name, &empty).div_ceil(2).max(1)).then_some(empty)
    }

    /// Own blocks that nobody uses, and that this node has no use for as the network is now, if it is there. A network that is not
    /// known may only not have been told yet, before the store is in sync.
    pub(crate) fn returns(&self, name: &NetworkName, network: Option<&Network>) -> Vec<(NetworkName, Cidr)> {
        if !self.in_sync {
            return Vec::new();
        }
        let mine = self.blocks_of(name, &self.this);
        let stale = mine.filter(|block| !network.is_some_and(|network| self.is_useful(network, block)));
        let unused = stale.filter(|block| self.used(name, block).unwrap_or(0) == 0);
        let held = unused.map(|block| (name.clone(), block));
        held.filter(|held| !self.returning.contains(held)).collect()
    }

    /// Whether this node has a use for a block without pods: any new pod may have an address from it, or one waits that may.
    fn is_useful(&self, network: &Network, block: &Cidr) -> bool {
        let mut pools = network.pools.iter().filter(|pool| pool.serves(block, &self.name));
        pools.any(|pool| pool.access() == PoolAccess::All || self.is_awaited(network, block))
    }

    /// How many new pods may have an address of an own block.
    pub(crate) fn room(&self, network: &NetworkName, block: &Cidr) -> u128 {
        let reserved = self.reserved_ranges(network);
        match self.addresses.get(&(network.clone(), *block)) {
            Some(addresses) => addresses.room(reserved),
            None => BlockAddresses::new(*block).room(reserved),
        }
    }

    /// Released addresses that rest: they count as used, and pods get them only if they ask for them.
    pub fn resting(&self) -> &BTreeSet<ReleasedAddress> {
        &self.resting
    }

    /// For how long an address of a network rests after its release.
    pub fn rest(&self, network: &NetworkName) -> Duration {
        let seconds = self.ipam_rules(network).and_then(|rules| rules.ip_cooldown_seconds);
        Duration::from_secs(seconds.unwrap_or_default().into())
    }

    /// A pod does not need an address any more.
    pub(crate) fn release(&mut self, released: ReleasedAddress) -> Vec<Record> {
        let (network, block, address) = released.clone();
        let mut records = vec![Record::Released(network, block, address)];
        if self.rest(&released.0) > Duration::ZERO {
            self.resting.insert(released);
        } else {
            records.extend(self.free(released));
        }
        records
    }

    /// An address has rested long enough.
    pub(crate) fn end_rest(&mut self, released: ReleasedAddress) -> Effects {
        if !self.resting.remove(&released) {
            return Effects::default();
        }
        let dirty = self.concerned(&released.0).collect();
        Effects { dirty, records: self.free(released).into_iter().collect() }
    }

    /// Has an address be given again. Returns the record of another one whose release is not remembered any more.
    pub(crate) fn free(&mut self, (network, block, address): ReleasedAddress) -> Option<Record> {
        let forgotten = self.addresses_of(&network, block).release(address).forgotten?;
        Some(Record::Forgotten(network, block, forgotten))
    }
}
