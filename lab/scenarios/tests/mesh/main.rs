//! Meshes: nodes that share their state without a store, and one Ethernet segment over all of them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod forgotten;
mod kills;
mod moves;
mod nat;
mod openvswitch;
mod partition;
mod policy;
mod relay;
mod robustness;
mod segment;

use tartan_scenarios::Lab;

/// A lab of so many nodes with the preset `weave`, which the first of them founds.
#[track_caller]
pub(crate) fn mesh(nodes: u32, more: &[&str]) -> Lab {
    let nodes = nodes.to_string();
    let mesh = ["--preset", "weave", "--store", "gossip", "--nodes", &nodes];
    Lab::up("t-mesh", &[&mesh[..], more].concat())
}
