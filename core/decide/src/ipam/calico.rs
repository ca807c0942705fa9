//! The address blocks that Calico has claimed, while a cluster migrates.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Cidr, Name, Names, NodeName, PoolAccess};
use tartan_objects::network::Network;

use crate::World;
use crate::maps::put;
use crate::networks::pools::ip_pools;

/// The Nodes that run no agent, and the blocks that Calico has given to any Node.
#[derive(Debug, Clone, Default)]
pub(crate) struct CalicoBlocks {
    /// The labels of each Node without an agent.
    unmigrated: BTreeMap<NodeName, BTreeMap<String, String>>,
    /// The block and the Node of each IPAMBlock, by the object's name.
    affinities: BTreeMap<String, (Cidr, Option<NodeName>)>,
}

impl CalicoBlocks {
    /// Returns true if the set of blocks may have changed.
    pub(crate) fn set_node(&mut self, node: NodeName, labels: Option<BTreeMap<String, String>>) -> bool {
        put(&mut self.unmigrated, node, labels) && !self.affinities.is_empty()
    }

    /// Returns true if the set of blocks may have changed.
    pub(crate) fn set_affinity(&mut self, name: String, affinity: Option<(Cidr, Option<NodeName>)>) -> bool {
        put(&mut self.affinities, name, affinity)
    }

    /// Returns the blocks that this node must not claim. A network that shares Calico's records can claim none of them. For other
    /// networks, the blocks of migrated nodes are leftovers.
    pub(crate) fn in_use<'a>(&'a self, network: &'a Network) -> impl Iterator<Item = &'a Cidr> {
        let is_unmigrated = |node: &NodeName| self.unmigrated.contains_key(node);
        self.affinities
            .values()
            .filter(move |(_, node)| network.ignore_pod_cidrs || node.as_ref().is_none_or(is_unmigrated))
            .map(|(block, _)| block)
    }
}

/// Returns the IPPools from which both this node and some nodes of Calico take blocks without sharing their records,
/// each with those nodes.
pub fn pools_shared_with_calico(world: &World) -> Vec<(Name, Names)> {
    let CalicoBlocks { unmigrated, affinities } = &world.ipam.calico;
    let with_blocks: BTreeSet<&NodeName> =
        affinities.values().filter_map(|(_, node)| node.as_ref()).collect();
    let own =
        world.networks.iter().filter(|network| !network.ignore_pod_cidrs).flat_map(|network| &network.pools);
    let own: Vec<Cidr> = own
        .filter(|pool| matches!(pool.access(), PoolAccess::All | PoolAccess::Selected))
        .map(|pool| pool.cidr())
        .collect();
    let mut shared = Vec::new();
    for (name, pool) in ip_pools(&world.objects) {
        let is_used = pool.spec.cidr.is_some_and(|range| own.iter().any(|own| own.overlaps(&range)));
        let selects = |labels: &BTreeMap<String, String>| {
            pool.spec.node_selector.as_ref().is_none_or(|selector| selector.matches(labels))
        };
        let nodes = unmigrated.iter().filter(|(node, labels)| with_blocks.contains(node) && selects(labels));
        let nodes = Names::of(nodes.map(|(node, _)| node));
        if is_used && !pool.spec.disabled && nodes.count() > 0 {
            shared.push((name.clone(), nodes));
        }
    }
    shared
}
