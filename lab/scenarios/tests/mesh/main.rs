//! Tests of meshes, in which nodes share state without a central store, and one Ethernet segment spans all nodes.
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

/// Starts a mesh of `nodes` nodes with the preset `weave`. The first node creates the mesh.
#[track_caller]
pub(crate) fn mesh(nodes: u32, more: &[&str]) -> Lab {
    let nodes = nodes.to_string();
    let mesh = ["--preset", "weave", "--store", "gossip", "--nodes", &nodes];
    Lab::up("t-mesh", &[&mesh[..], more].concat())
}
