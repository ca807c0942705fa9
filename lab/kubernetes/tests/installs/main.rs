//! Installation tests, each of which needs its own cluster. `cargo xtask soak` runs them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

#[path = "../common/mod.rs"]
mod common;
mod distributions;
mod everyday;
mod helm;
mod liveness;
mod load_balancers;
mod migration;
mod presets;
mod refusals;
mod releases;
