//! The address blocks of nodes that still run Calico while a cluster migrates. The two networks share IPPools, but not their
//! records of blocks.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Cidr, Name, Names, NodeName, PoolAccess};

use crate::World;
use crate::maps::put;
use crate::networks::pools::ip_pools;

/// The Nodes that run no agent, and the blocks that Calico has given to any Node.
#[derive(Debug, Clone, Default)]
pub(crate) struct CalicoBlocks {
    /// The labels of each Node without an agent.
    unmigrated: BTreeMap<NodeName, BTreeMap<String, String>>,
    /// The block and the Node of each BlockAffinity, by the object's name.
    affinities: BTreeMap<String, (Cidr, NodeName)>,
}

impl CalicoBlocks {
    /// Returns true if the set of blocks may have changed.
    pub(crate) fn set_node(&mut self, node: NodeName, labels: Option<BTreeMap<String, String>>) -> bool {
        put(&mut self.unmigrated, node, labels) && !self.affinities.is_empty()
    }

    /// Returns true if the set of blocks may have changed.
    pub(crate) fn set_affinity(&mut self, name: String, affinity: Option<(Cidr, NodeName)>) -> bool {
        put(&mut self.affinities, name, affinity)
    }

    /// Returns the blocks that Calico's pods may use. The affinities of migrated nodes are leftovers.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = &Cidr> {
        self.affinities
            .values()
            .filter(|(_, node)| self.unmigrated.contains_key(node))
            .map(|(block, _)| block)
    }
}

/// Returns the IPPools from which both this node and some nodes of Calico take blocks, each with those nodes.
pub fn pools_shared_with_calico(world: &World) -> Vec<(Name, Names)> {
    let CalicoBlocks { unmigrated, affinities } = &world.ipam.calico;
    let with_blocks: BTreeSet<&NodeName> = affinities.values().map(|(_, node)| node).collect();
    let own = world.networks.iter().flat_map(|network| &network.pools);
    let own: Vec<Cidr> =
        own.filter(|pool| pool.access() != PoolAccess::Nobody).map(|pool| pool.cidr()).collect();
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
