//! Installations that each need a cluster of their own. `cargo xtask soak` runs them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

#[path = "../common/mod.rs"]
mod common;
mod distributions;
mod everyday;
mod helm;
mod load_balancers;
mod migration;
mod presets;
mod refusals;
mod releases;
