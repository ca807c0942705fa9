//! The input of the election for one address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_dataplane::services::stable_hash;
use tartan_model::NodeId;

/// A node's own assessment of how well it can serve an address, from worst to best. Beacons carry the number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// The node is no longer a candidate, and only waits for a successor.
    Ineligible = 0,
    /// The node reaches none of the endpoints, or cannot answer on the link.
    CutOff = 1,
    /// The node may have missed changes.
    Detached = 2,
    Fit = 3,
}

/// One node's knowledge about an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ballot {
    /// The nodes that may claim the address, in the order in which they do so.
    pub(super) candidates: Vec<NodeId>,
    /// True if this node may keep the address. A node that is no candidate may still have connections to finish.
    pub may_keep: bool,
    /// True if this node reaches none of the endpoints, or cannot answer on the link.
    pub is_cut_off: bool,
    /// A hash of the state that a holder needs. A holder that lacks the current one is stale.
    pub revision: u32,
}

impl Ballot {
    /// Ranks the candidates, which are given with their names. Agents that send no beacons use the same order.
    pub fn new(address: IpAddr, own: NodeId, mut candidates: Vec<(NodeId, &str)>) -> Ballot {
        let address = address.to_string();
        candidates
            .sort_by_cached_key(|(_, name)| (stable_hash(&[address.as_bytes(), name.as_bytes()]), *name));
        let candidates: Vec<NodeId> = candidates.into_iter().map(|(node, _)| node).collect();
        Ballot { may_keep: candidates.contains(&own), candidates, is_cut_off: false, revision: 0 }
    }

    pub fn has_candidates(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Adds the ballot of another user of the address. If no node suits both users, the first user that has candidates decides.
    pub fn merge(&mut self, other: &Ballot) {
        let revision = self.revision.wrapping_add(other.revision);
        let others: BTreeSet<&NodeId> = other.candidates.iter().collect();
        if !self.has_candidates() && other.has_candidates() {
            self.clone_from(other);
        } else if self.candidates.iter().any(|node| others.contains(node)) {
            self.candidates.retain(|node| others.contains(node));
            self.may_keep &= other.may_keep;
            self.is_cut_off |= other.is_cut_off;
        }
        self.revision = revision;
    }

    pub(super) fn rank(&self, node: NodeId) -> Option<usize> {
        self.candidates.iter().position(|candidate| *candidate == node)
    }

    pub(super) fn fitness(&self, is_current: bool) -> Fitness {
        if !self.may_keep {
            Fitness::Ineligible
        } else if self.is_cut_off {
            Fitness::CutOff
        } else if is_current {
            Fitness::Fit
        } else {
            Fitness::Detached
        }
    }
}
