//! Tests of Services on real clusters: running without kube-proxy, comparing with kube-proxy, and taking over from it.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod absent;
#[path = "../common/mod.rs"]
mod common;
mod differential;
mod switch;
