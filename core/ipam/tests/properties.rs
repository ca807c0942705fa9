//! Property tests of address allocation and block selection, for IPv4 and IPv6.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proptest::prelude::*;
use proptest::sample::Index;
use tartan_ipam::{
    BlockAddresses, BlockCount, IpamError, MAX_RELEASED, Released, capacity, choose_block, count_blocks,
    count_free_blocks, gateway, own_address, reserved_block, useless_blocks,
};
use tartan_model::{Cidr, NodeName, Pool, Reservation};

fn cidr(text: &str) -> Cidr {
    text.parse().unwrap()
}

fn pool(text: &str, block_size: u8) -> Pool {
    Pool::new(cidr(text), Some(block_size)).unwrap()
}

#[derive(Debug, Clone)]
enum Op {
    Allocate,
    Claim(Index),
    Release(Index),
    Restart,
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        6 => Just(Op::Allocate),
        2 => any::<Index>().prop_map(Op::Claim),
        4 => any::<Index>().prop_map(Op::Release),
        1 => Just(Op::Restart),
    ]
}

fn any_block() -> impl Strategy<Value = Cidr> {
    let texts = ["10.244.7.16/28", "10.244.7.8/30", "10.244.7.64/27", "fd00:1::40/124", "fd00:1::/126"];
    prop::sample::select(texts.to_vec()).prop_map(cidr)
}

fn nth(block: &Cidr, index: &Index) -> IpAddr {
    block.nth(index.index(block.size() as usize) as u128).unwrap()
}

/// The records of a block that the agent keeps across restarts.
#[derive(Default)]
struct Records {
    used: BTreeSet<IpAddr>,
    /// Released addresses, oldest first. An entry stays when its address is allocated again.
    released: Vec<IpAddr>,
}

impl Records {
    fn release(&mut self, address: IpAddr, forgotten: Option<IpAddr>) {
        self.used.remove(&address);
        self.released.retain(|other| *other != address && Some(*other) != forgotten);
        self.released.push(address);
    }

    /// Rebuilds the block's state from the records, as the agent does after a restart.
    fn rebuilt(&self, block: Cidr) -> BlockAddresses {
        let mut addresses = BlockAddresses::new(block);
        for address in &self.used {
            addresses.claim(*address).unwrap();
        }
        for address in &self.released {
            if addresses.claim(*address).is_ok() {
                addresses.release(*address);
            }
        }
        addresses
    }
}

/// A simple reference implementation of address allocation, based on two lists.
struct Reference {
    /// Addresses that were never allocated, in ascending order.
    fresh: Vec<IpAddr>,
    /// Released addresses, oldest first.
    released: Vec<IpAddr>,
    used: BTreeSet<IpAddr>,
}

impl Reference {
    fn new(block: Cidr) -> Reference {
        let fresh = (2..block.size() - 1).filter_map(|position| block.nth(position)).collect();
        Reference { fresh, released: Vec::new(), used: BTreeSet::new() }
    }

    fn allocate(&mut self) -> Option<IpAddr> {
        let lists = [&mut self.fresh, &mut self.released];
        let address = lists.into_iter().find(|list| !list.is_empty())?.remove(0);
        self.used.insert(address);
        Some(address)
    }

    fn claim(&mut self, address: IpAddr) -> bool {
        let mut found = false;
        for list in [&mut self.fresh, &mut self.released] {
            found |= list.contains(&address);
            list.retain(|other| *other != address);
        }
        if found {
            self.used.insert(address);
        }
        found
    }

    fn release(&mut self, address: IpAddr) -> bool {
        let was_used = self.used.remove(&address);
        if was_used {
            self.released.push(address);
        }
        was_used
    }
}

proptest! {
    #[test]
    fn no_address_is_allocated_twice(block in any_block(), ops in prop::collection::vec(any_op(), 0..120)) {
        let mut addresses = BlockAddresses::new(block);
        let mut records = Records::default();
        let reserved = [own_address(&block), gateway(&block), block.nth(block.size() - 1).unwrap()];
        for op in ops {
            match op {
                Op::Allocate => {
                    if let Some(address) = addresses.allocate(&[]) {
                        prop_assert!(block.contains(address) && !reserved.contains(&address));
                        prop_assert!(records.used.insert(address), "{} twice", address);
                    }
                }
                Op::Claim(index) => {
                    let address = nth(&block, &index);
                    let expected = if reserved.contains(&address) {
                        Err(IpamError::Reserved { address, block })
                    } else if records.used.insert(address) {
                        Ok(())
                    } else {
                        Err(IpamError::InUse(address))
                    };
                    prop_assert_eq!(addresses.claim(address), expected);
                }
                Op::Release(index) => {
                    let address = nth(&block, &index);
                    let released = addresses.release(address);
                    let was_used = records.used.contains(&address);
                    prop_assert_eq!(released, Released { was_used, forgotten: None });
                    if was_used {
                        records.release(address, None);
                    }
                }
                Op::Restart => addresses = records.rebuilt(block),
            }
            prop_assert_eq!(addresses.used(), records.used.len());
        }
    }

    /// The reference implementation never restarts, so this checks that a block rebuilt from the records behaves like the
    /// original.
    #[test]
    fn in_order_then_longest_released_first_also_over_restarts(
        block in any_block(), ops in prop::collection::vec(any_op(), 0..120),
    ) {
        let mut addresses = BlockAddresses::new(block);
        let mut records = Records::default();
        let mut reference = Reference::new(block);
        for op in ops {
            match op {
                Op::Allocate => {
                    let address = addresses.allocate(&[]);
                    prop_assert_eq!(address, reference.allocate());
                    records.used.extend(address);
                }
                Op::Claim(index) => {
                    let address = nth(&block, &index);
                    let claimed = addresses.claim(address).is_ok();
                    prop_assert_eq!(claimed, reference.claim(address));
                    records.used.extend(claimed.then_some(address));
                }
                Op::Release(index) => {
                    let address = nth(&block, &index);
                    let released = addresses.release(address);
                    prop_assert_eq!(released.was_used, reference.release(address));
                    if released.was_used {
                        records.release(address, released.forgotten);
                    }
                }
                Op::Restart => addresses = records.rebuilt(block),
            }
        }
        let mut rebuilt = records.rebuilt(block);
        for _ in 0..=capacity(&block) {
            let next = reference.allocate();
            prop_assert_eq!((addresses.allocate(&[]), rebuilt.allocate(&[])), (next, next));
        }
    }

    #[test]
    fn refused_only_when_full(block in any_block(), ops in prop::collection::vec(any_op(), 0..120)) {
        let mut addresses = BlockAddresses::new(block);
        let mut records = Records::default();
        for op in ops {
            match op {
                Op::Allocate => match addresses.allocate(&[]) {
                    Some(address) => { records.used.insert(address); }
                    None => prop_assert_eq!(records.used.len() as u128, capacity(&block)),
                },
                Op::Claim(index) => {
                    let address = nth(&block, &index);
                    if addresses.claim(address).is_ok() {
                        records.used.insert(address);
                    }
                }
                Op::Release(index) => {
                    let address = nth(&block, &index);
                    if addresses.release(address).was_used {
                        records.release(address, None);
                    }
                }
                Op::Restart => addresses = records.rebuilt(block),
            }
        }
        while let Some(address) = addresses.allocate(&[]) {
            records.used.insert(address);
        }
        prop_assert_eq!(records.used.len() as u128, capacity(&block));
    }
}

proptest! {
    #[test]
    fn reserved_addresses_are_never_allocated(
        block in any_block(),
        ops in prop::collection::vec(any_op(), 0..60),
        at in any::<Index>(),
        bits in 0u8..4,
    ) {
        let reserved = [Cidr::containing(nth(&block, &at), block.family().bits() - bits).unwrap()];
        let mut addresses = BlockAddresses::new(block);
        for op in ops {
            match op {
                Op::Allocate => {
                    let room = addresses.room(&reserved);
                    let given = addresses.allocate(&reserved);
                    prop_assert_eq!(given.is_some(), room > 0);
                    prop_assert!(given.is_none_or(|given| !reserved[0].contains(given)));
                }
                // A reserved address can still be claimed explicitly.
                Op::Claim(index) => { let _ = addresses.claim(nth(&block, &index)); }
                Op::Release(index) => { addresses.release(nth(&block, &index)); }
                Op::Restart => {}
            }
        }
        let room = addresses.room(&reserved);
        prop_assert_eq!(std::iter::from_fn(|| addresses.allocate(&reserved)).count() as u128, room);
        prop_assert_eq!(addresses.room(&[]), capacity(&block) - addresses.used() as u128);
    }
}

/// A node that competes for a block. `lost` counts its failed claims, and `about` is the block that it will claim next.
struct Racer {
    seed: u64,
    lost: u32,
    about: Option<Cidr>,
    block: Option<Cidr>,
}

/// Simulates the store's compare-and-swap on one block. Returns true if the claim succeeds.
fn swap(store: &mut BTreeSet<Cidr>, block: Cidr) -> bool {
    store.insert(block)
}

fn step(racer: &mut Racer, pool: &Pool, store: &mut BTreeSet<Cidr>) {
    match racer.about.take() {
        _ if racer.block.is_some() => {}
        None => racer.about = choose_block(pool, store, racer.seed, racer.lost),
        Some(block) if swap(store, block) => racer.block = Some(block),
        Some(_) => racer.lost += 1,
    }
}

fn any_pool() -> impl Strategy<Value = Pool> {
    prop_oneof![
        Just(pool("10.244.0.0/24", 27)),
        Just(pool("10.244.0.0/16", 20)),
        Just(pool("fd00:10:244::/60", 64)),
        Just(pool("fd00:10:244::/56", 64)),
    ]
}

fn any_taken() -> impl Strategy<Value = BTreeSet<Cidr>> {
    let v4 = (any::<u16>(), 14u8..=32)
        .prop_map(|(low, length)| (IpAddr::from((0x0af4_0000 + u32::from(low)).to_be_bytes()), length));
    let v6 = (any::<u16>(), 50u8..=80)
        .prop_map(|(low, length)| (IpAddr::from([0xfd00, 0x10, 0x244, low & 0xff, low, 0, 0, 0]), length));
    let range = prop_oneof![v4, v6].prop_map(|(address, length)| Cidr::containing(address, length).unwrap());
    prop::collection::btree_set(range, 0..12)
}

proptest! {
    #[test]
    fn block_counts_match_a_brute_force_count(pool in any_pool(), taken in any_taken()) {
        let all = (0..pool.blocks()).filter_map(|at| pool.cidr().part(pool.block_size(), at));
        let held = all.filter(|block| taken.iter().any(|range| range.overlaps(block))).count() as u128;
        prop_assert_eq!(count_blocks(&pool, &taken), BlockCount { blocks: pool.blocks(), held });
        prop_assert_eq!(count_free_blocks(&pool, taken.iter()), pool.blocks() - held);
    }

    #[test]
    fn blocks_never_overlap(
        pool in any_pool(),
        share in 1u128..=100,
        seeds in prop::collection::vec(any::<u64>(), 256),
        schedule in prop::collection::vec(any::<Index>(), 0..600),
    ) {
        let count = (pool.blocks() * share / 100).max(1) as usize;
        let mut store = BTreeSet::new();
        let mut racers: Vec<Racer> =
            seeds.iter().take(count).map(|seed| Racer { seed: *seed, lost: 0, about: None, block: None }).collect();
        for index in schedule {
            step(index.get_mut(&mut racers), &pool, &mut store);
        }
        // Then run all nodes in lockstep, which is the worst contention. At least one node wins in every second round.
        for _ in 0..2 * count {
            racers.iter_mut().for_each(|racer| step(racer, &pool, &mut store));
        }
        let won: BTreeMap<Cidr, u64> =
            racers.iter().filter_map(|racer| Some((racer.block?, racer.seed))).collect();
        prop_assert_eq!(won.len(), count);
        let blocks: Vec<Cidr> = won.into_keys().collect();
        prop_assert!(blocks.iter().all(|block| pool.has_block(block)));
        prop_assert!(blocks.windows(2).all(|pair| !pair[0].overlaps(&pair[1])));
    }

    #[test]
    fn the_chosen_block_is_one_of_the_lowest_free(
        pool in any_pool(), taken in any_taken(), seed in any::<u64>(), attempt in prop_oneof![0u32..6, any::<u32>()],
    ) {
        let parts = (0..pool.blocks()).map(|position| pool.cidr().part(pool.block_size(), position).unwrap());
        let free: Vec<Cidr> = parts.filter(|part| !taken.iter().any(|range| range.overlaps(part))).collect();
        let choices = [1, 3, 7, 15, 31, 63, 127, 255].get(attempt as usize).map_or(free.len(), |some| free.len().min(*some));
        let expected = seed.checked_rem(choices as u64).map(|at| free[at as usize]);
        prop_assert_eq!(choose_block(&pool, &taken, seed, attempt), expected);
    }
}

/// A named node that competes for a block, and tries the blocks reserved for it first.
struct NamedRacer {
    name: NodeName,
    racer: Racer,
}

fn step_named(node: &mut NamedRacer, pool: &Pool, store: &mut BTreeSet<Cidr>) {
    let reserved = reserved_block(pool, &node.name, store.iter());
    match (node.racer.about, reserved) {
        (None, Some(block)) if node.racer.block.is_none() => node.racer.about = Some(block),
        _ => step(&mut node.racer, pool, store),
    }
}

proptest! {
    /// Reservations are respected in any interleaving of the nodes' steps, including lockstep.
    #[test]
    fn a_reserved_block_goes_to_its_node_and_bounds_are_kept(
        seeds in prop::collection::vec(any::<u64>(), 6),
        reserved in prop::collection::vec((0usize..8, 0u128..16), 0..6),
        bounds in (0u128..16, 0u128..16),
        schedule in prop::collection::vec(any::<Index>(), 0..60),
    ) {
        let range = cidr("10.244.0.0/24");
        let block = |position: u128| range.part(28, position).unwrap();
        let name = |at: usize| format!("n{at}").parse::<NodeName>().unwrap();
        let reserved: BTreeMap<Cidr, usize> = reserved.into_iter().map(|(node, at)| (block(at), node)).collect();
        let list = reserved.iter().map(|(block, node)| Reservation { node: name(*node), block: *block }).collect();
        let (first, last) = (block(bounds.0.min(bounds.1)), block(bounds.0.max(bounds.1)));
        let pool = pool("10.244.0.0/24", 28).between(Some(first), Some(last)).unwrap().reserving(list).unwrap();
        let mut store = BTreeSet::new();
        let mut nodes: Vec<NamedRacer> = seeds.iter().enumerate().map(|(at, seed)| {
            NamedRacer { name: name(at), racer: Racer { seed: *seed, lost: 0, about: None, block: None } }
        }).collect();
        for index in schedule {
            step_named(index.get_mut(&mut nodes), &pool, &mut store);
        }
        for _ in 0..20 {
            nodes.iter_mut().for_each(|node| step_named(node, &pool, &mut store));
        }
        for (at, node) in nodes.iter().enumerate() {
            let own: Vec<&Cidr> = reserved.iter().filter(|(_, node)| **node == at).map(|(block, _)| block).collect();
            let Some(block) = node.racer.block else {
                prop_assert!(own.is_empty(), "{} did not get its reserved block", node.name);
                continue;
            };
            prop_assert!(pool.serves(&block, &node.name), "{} has {block}", node.name);
            prop_assert!(own.is_empty() || own.contains(&&block), "{} has {block} instead of its reserved block", node.name);
        }
        // A node may be left without a block only if all unreserved blocks within the bounds are taken.
        let common = (0..16).map(block).filter(|block| *block >= first && *block <= last && !reserved.contains_key(block));
        if nodes.iter().any(|node| node.racer.block.is_none()) {
            prop_assert!(common.into_iter().all(|block| store.contains(&block)));
        }
    }
}

#[test]
fn allocation_starts_at_the_lowest_block_and_address() {
    let pool = pool("10.244.0.0/16", 24);
    let first = choose_block(&pool, &BTreeSet::new(), 99, 0).unwrap();
    let second = choose_block(&pool, &BTreeSet::from([first]), 99, 0).unwrap();
    assert_eq!((first, second), (cidr("10.244.0.0/24"), cidr("10.244.1.0/24")));
    let mut addresses = BlockAddresses::new(second);
    let given: Vec<String> = (0..2).filter_map(|_| addresses.allocate(&[])).map(|a| a.to_string()).collect();
    assert_eq!(given, ["10.244.1.2", "10.244.1.3"]);
    assert_eq!(own_address(&second).to_string(), "10.244.1.0");
    assert_eq!(gateway(&second).to_string(), "10.244.1.1");
    assert_eq!(capacity(&second), 253);
}

#[test]
fn five_thousand_nodes_fill_the_front_of_a_pool_of_two_to_the_64_blocks() {
    let pool = pool("fd00:10:244::/48", 112);
    assert_eq!(pool.blocks(), 1 << 64);
    let mut taken = BTreeSet::new();
    for position in 0..5000 {
        let block = choose_block(&pool, &taken, u64::MAX, 0).unwrap();
        assert_eq!(Some(block), pool.cidr().part(112, position));
        taken.insert(block);
    }
    let far = choose_block(&pool, &taken, 6, 2).unwrap();
    assert_eq!(Some(far), pool.cidr().part(112, 5006));
}

#[test]
fn a_pool_that_is_covered_or_full_has_no_block() {
    let pool = pool("10.244.0.0/24", 26);
    assert_eq!(choose_block(&pool, &BTreeSet::from([cidr("10.0.0.0/8")]), 0, 0), None);
    let halves = BTreeSet::from([cidr("10.244.0.0/25"), cidr("10.244.0.128/25")]);
    assert_eq!(choose_block(&pool, &halves, 7, 9), None);
    let other_family = BTreeSet::from([Cidr::everything(tartan_model::Family::Ipv6)]);
    assert_eq!(choose_block(&pool, &other_family, 0, 0), Some(cidr("10.244.0.0/26")));
}

#[test]
fn a_fully_reserved_block_is_reported_as_useless() {
    let pool = pool("10.244.0.0/24", 28);
    let reserved = ["10.244.0.0/27", "10.244.0.48/29", "10.244.0.56/29", "10.244.0.64/29", "fd00::/8"];
    let useless = useless_blocks(&pool, &reserved.map(cidr));
    assert_eq!(useless, BTreeSet::from(["10.244.0.0/27", "10.244.0.48/28"].map(cidr)));
}

#[test]
fn the_widest_pool_is_one_block() {
    let pool = pool("::/0", 0);
    assert_eq!(choose_block(&pool, &BTreeSet::new(), 5, 5), Some(cidr("::/0")));
    assert_eq!(choose_block(&pool, &BTreeSet::from([cidr("8000::/1")]), 5, 5), None);
}

#[test]
fn small_blocks_give_all_their_addresses() {
    for text in ["10.0.0.0/32", "10.0.0.0/31", "fd00::/127", "fd00::1/128"] {
        let block = cidr(text);
        let mut addresses = BlockAddresses::new(block);
        let given: Vec<_> = std::iter::from_fn(|| addresses.allocate(&[])).collect();
        assert_eq!((given.len() as u128, capacity(&block)), (block.size(), block.size()), "{text}");
        assert_eq!((given.first(), given.last()), (Some(&block.first()), Some(&block.last())));
        assert!(addresses.release(block.first()).was_used);
    }
}

#[test]
fn an_address_of_another_block_is_refused() {
    let block = cidr("10.244.1.0/24");
    let mut addresses = BlockAddresses::new(block);
    for text in ["10.244.2.5", "fd00::5"] {
        let address: IpAddr = text.parse().unwrap();
        assert_eq!(addresses.claim(address), Err(IpamError::Outside { address, block }));
        assert!(!addresses.release(address).was_used);
    }
}

/// Allocates every address of a block, then releases them all, highest first. Returns the block's state, its addresses and its
/// records.
fn all_released(block: Cidr) -> (BlockAddresses, Vec<IpAddr>, Records) {
    let mut addresses = BlockAddresses::new(block);
    let all: Vec<IpAddr> = std::iter::from_fn(|| addresses.allocate(&[])).collect();
    assert_eq!(all.len() as u128, capacity(&block));
    let mut records = Records::default();
    let mut forgotten = Vec::new();
    for address in all.iter().rev() {
        let released = addresses.release(*address);
        assert!(released.was_used);
        forgotten.extend(released.forgotten);
        records.release(*address, released.forgotten);
    }
    assert!(
        forgotten.iter().eq(all[MAX_RELEASED..].iter().rev()),
        "the oldest released address is forgotten first"
    );
    (addresses, all, records)
}

#[test]
fn addresses_evicted_from_the_release_queue_are_reused_last() {
    let (mut addresses, all, _) = all_released(cidr("10.240.0.0/19"));
    let again: Vec<IpAddr> = std::iter::from_fn(|| addresses.allocate(&[])).collect();
    assert!(again[..MAX_RELEASED].iter().eq(all[..MAX_RELEASED].iter().rev()));
    assert_eq!(again[MAX_RELEASED..], all[MAX_RELEASED..]);
}

#[test]
fn addresses_evicted_from_the_release_queue_count_as_unused_after_a_restart() {
    let block = cidr("10.240.0.0/19");
    let (_, all, records) = all_released(block);
    assert_eq!(records.released.len(), MAX_RELEASED);
    let mut rebuilt = records.rebuilt(block);
    let again: Vec<IpAddr> = std::iter::from_fn(|| rebuilt.allocate(&[])).collect();
    let (fresh, remembered) = again.split_at(all.len() - MAX_RELEASED);
    assert_eq!(fresh, &all[MAX_RELEASED..]);
    assert!(remembered.iter().eq(all[..MAX_RELEASED].iter().rev()));
}

#[test]
fn the_largest_block_works_as_a_small_one_does() {
    let mut addresses = BlockAddresses::new(cidr("::/0"));
    assert_eq!(addresses.allocate(&[]), Some("::2".parse().unwrap()));
    addresses.claim("8000::".parse().unwrap()).unwrap();
    assert_eq!(addresses.allocate(&[]), Some("::3".parse().unwrap()));
    assert!(addresses.claim("ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff".parse().unwrap()).is_err());
}
