//! The stories about NetworkPolicies that labs play, told to Kubernetes: policies and labels come by `kubectl`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

#[path = "../common/mod.rs"]
mod common;
mod stage;
mod stories;
