//! Selects the Node annotations that an agent publishes for the previous network.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Cidr, Node, Vni};

use super::{calico, flannel};

/// The network with which this node shares its pools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    Flannel(Vni),
    Calico { has_vxlan: bool },
}

impl Sharing {
    /// Returns the annotations by which that network finds this node. `mirrored` are the blocks that Calico knows as this node's.
    pub(crate) fn annotations(self, node: &Node, mirrored: &BTreeSet<Cidr>) -> BTreeMap<String, String> {
        match self {
            Sharing::Flannel(vni) => flannel::annotations(node, vni),
            Sharing::Calico { has_vxlan } => calico::annotations(node, mirrored, has_vxlan),
        }
    }
}
