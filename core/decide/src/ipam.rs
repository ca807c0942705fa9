//! IP address management: which blocks this node claims and returns, and which addresses its pods may get.

pub(crate) mod blocks;
pub(crate) mod borrowing;
pub(crate) mod calico;
pub(crate) mod fixed;
pub(crate) mod loans;
pub(crate) mod previous;
pub(crate) mod request;
pub(crate) mod state;

/// Returns true if the first two addresses of a block belong to its node. Otherwise the node publishes a single address of its own.
pub(crate) fn reserves_addresses(node: &tartan_model::NodeId, block: &tartan_model::Cidr) -> bool {
    !tartan_ipam::is_small(block) && !node.runs_calico()
}
