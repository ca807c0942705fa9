//! What keeps a network from being served: it contradicts the underlay or another network.

use tartan_model::{Cidr, InterfaceAddress, NetworkName, Path, Pool, Vni};
use tartan_objects::calico::IpPool;
use tartan_objects::network::Network;
use thiserror::Error;

use crate::World;
use crate::networks::pools::{ip_pools, overlap};

/// The most pools of all networks together: each pair of pools of two networks is looked out for.
pub const MOST_POOLS: usize = 128;

/// A contradiction between a network and what is there.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Conflict {
    /// A pool holds addresses of the nodes' own network.
    #[error(
        "pool {pool} overlaps the underlay: nodes stand in {underlay}; choose a pool that no node's own network touches"
    )]
    Underlay {
        /// The pool.
        pool: Cidr,
        /// The network of nodes that it meets.
        underlay: Cidr,
    },
    /// A pool holds addresses of another network.
    #[error("pool {pool} overlaps pool {other} of network {network}; give each network ranges of its own")]
    Pool {
        /// The pool.
        pool: Cidr,
        /// The other network's pool.
        other: Cidr,
        /// The other network.
        network: NetworkName,
    },
    /// A pool holds addresses that pods of another network may still have.
    #[error(
        "pool {pool} overlaps block {block}, which network {network} still holds; choose another pool, or wait until its pods are gone"
    )]
    Block {
        /// The pool.
        pool: Cidr,
        /// The block.
        block: Cidr,
        /// The network that holds it.
        network: NetworkName,
    },
    /// More pools than can be kept apart.
    #[error(
        "all networks together have {0} pools, and this release serves {MOST_POOLS}; give networks fewer and larger ones"
    )]
    Pools(usize),
    /// Two IPPools share addresses.
    #[error("IPPools {one} and {other} overlap; give each a range of its own")]
    IpPools {
        /// One of them, with its range and where it was written.
        one: String,
        /// The other.
        other: String,
    },
    /// A node speaks BGP as one autonomous system.
    #[error("spec.bgp.asNumber is another one than that of network {network}; give both the same")]
    AsNumber {
        /// The other network.
        network: NetworkName,
    },
    /// Another network has the same identifier.
    #[error(
        "VXLAN identifier {vni} is that of network {network}; give each network its own (spec.vxlan.vni)"
    )]
    Vni {
        /// The identifier.
        vni: Vni,
        /// The other network.
        network: NetworkName,
    },
    /// Only one program of the kernel can take VXLAN's packets from a port.
    #[error(
        "UDP port {port} is that of network {network}, which has another vxlan.driver; set another spec.vxlan.port"
    )]
    DriverPort {
        /// The port.
        port: u16,
        /// The other network.
        network: NetworkName,
    },
    /// The sleeve carries the frames of one segment.
    #[error(
        "network {network} is one segment over all nodes already, and there can be one; set attachment: routed"
    )]
    SecondSegment {
        /// The other network.
        network: NetworkName,
    },
    /// A route carries no frames.
    #[error(
        "path direct carries no Ethernet frames, and the network is one segment over all nodes; take it out of spec.paths, or set attachment: routed"
    )]
    DirectInSegment,
}

/// The first network that these objects would have contradict something if all of them were applied: the underlay of any
/// node, or any other network. Pools that a network has already are its own: nodes that came after them must move.
pub fn conflicts(world: &World, networks: &[Network], pools: &[IpPool]) -> Option<(NetworkName, Conflict)> {
    let mut objects = ip_pools(&world.objects);
    objects.extend(pools.iter().map(|pool| (&pool.metadata.name, pool)));
    let after = world.networks.compose(networks, &objects, &world.local, &world.objects);
    let has_pools = |network: &Network| !pools.is_empty() && !network.pool_options.is_empty();
    let is_applied = |network: &Network| networks.iter().any(|applied| applied.name == network.name);
    let mut concerned = after.values().filter(|network| is_applied(network) || has_pools(network));
    concerned.find_map(|network| {
        let others = after.values().filter(|other| other.name != network.name);
        let between = || overlap(&objects, pools).filter(|_| has_pools(network));
        let conflict = conflict_beside(world, network, others).or_else(between)?;
        Some((network.name.clone(), conflict))
    })
}

fn conflict_beside<'a>(
    world: &World,
    network: &Network,
    mut others: impl Iterator<Item = &'a Network> + Clone,
) -> Option<Conflict> {
    let had = world.networks.get(&network.name).map(|had| had.pools.as_slice()).unwrap_or_default();
    let is_had = |pool: &Pool| had.iter().any(|had| had.cidr() == pool.cidr());
    let new = network.pools.iter().filter(|pool| !is_had(pool)).cloned().collect::<Vec<_>>();
    let nodes = world.peers.all().flat_map(|node| &node.addresses).chain(world.local.uplink_addresses());
    let underlay = under(&new, nodes.map(InterfaceAddress::network));
    let count = network.pools.len() + others.clone().map(|other| other.pools.len()).sum::<usize>();
    underlay
        .or_else(|| within(network))
        .or_else(|| others.find_map(|other| between(network, other)))
        .or_else(|| block_conflict(world, network))
        .or_else(|| (count > MOST_POOLS).then_some(Conflict::Pools(count)))
}

/// Blocks outlive the pools that they are from as long as pods have addresses from them.
fn block_conflict(world: &World, network: &Network) -> Option<Conflict> {
    let mut blocks = world.ipam.blocks().filter(|(name, ..)| **name != network.name);
    blocks.find_map(|(name, block, _)| {
        let pool = network.pools.iter().find(|pool| pool.cidr().overlaps(block))?;
        Some(Conflict::Block { pool: pool.cidr(), block: *block, network: name.clone() })
    })
}

pub(crate) fn under(pools: &[Pool], mut underlays: impl Iterator<Item = Cidr>) -> Option<Conflict> {
    underlays.find_map(|underlay| {
        let pool = pools.iter().find(|pool| pool.cidr().overlaps(&underlay))?;
        Some(Conflict::Underlay { pool: pool.cidr(), underlay })
    })
}

/// What a network has against itself.
pub(crate) fn within(network: &Network) -> Option<Conflict> {
    let is_contradicted = network.is_segment() && network.paths.contains(&Path::Direct);
    is_contradicted.then_some(Conflict::DirectInSegment)
}

pub(crate) fn between(network: &Network, other: &Network) -> Option<Conflict> {
    let pools = network.pools.iter().find_map(|pool| {
        let met = other.pools.iter().find(|theirs| theirs.cidr().overlaps(&pool.cidr()))?;
        Some(Conflict::Pool { pool: pool.cidr(), other: met.cidr(), network: other.name.clone() })
    });
    let as_number = || {
        let (ours, theirs) = network.bgp.as_ref().zip(other.bgp.as_ref())?;
        (ours.as_number != theirs.as_number).then(|| Conflict::AsNumber { network: other.name.clone() })
    };
    let (ours, theirs) = (&network.vxlan, &other.vxlan);
    let name = || other.name.clone();
    pools
        .or_else(as_number)
        .or_else(|| (ours.vni == theirs.vni).then(|| Conflict::Vni { vni: ours.vni, network: name() }))
        .or_else(|| {
            let are_used = [network, other].iter().all(|it| it.paths.contains(&Path::Vxlan));
            let is_torn = are_used && ours.port == theirs.port && ours.driver != theirs.driver;
            is_torn.then(|| Conflict::DriverPort { port: ours.port.get(), network: name() })
        })
        .or_else(|| {
            let are_both = network.is_segment() && other.is_segment();
            are_both.then(|| Conflict::SecondSegment { network: name() })
        })
}
