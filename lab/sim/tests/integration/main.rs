//! Integration tests that simulate many nodes in one process.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod absence;
mod costs;
mod health;
mod many_nodes;
mod mesh;
mod reboots;
