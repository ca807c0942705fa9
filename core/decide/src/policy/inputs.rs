//! The parts of the World that policy depends on.

use crate::{Allocations, LocalNode, Networks, Objects, Peers, Workloads};

#[derive(Clone, Copy)]
pub(crate) struct PolicyInputs<'a> {
    pub(crate) local: &'a LocalNode,
    pub(crate) peers: &'a Peers,
    pub(crate) objects: &'a Objects,
    pub(crate) networks: &'a Networks,
    pub(crate) ipam: &'a Allocations,
    pub(crate) workloads: &'a Workloads,
}
