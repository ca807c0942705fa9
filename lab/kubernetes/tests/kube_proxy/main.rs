//! Services on real clusters: without kube-proxy, compared with it, and taken over from it.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod absent;
#[path = "../common/mod.rs"]
mod common;
mod differential;
mod switch;
