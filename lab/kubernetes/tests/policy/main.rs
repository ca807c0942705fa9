//! Runs the lab's NetworkPolicy scenarios ("stories") on Kubernetes, applying policies and labels with `kubectl`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

#[path = "../common/mod.rs"]
mod common;
mod stage;
mod stories;
