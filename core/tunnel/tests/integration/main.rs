//! Tests of the sleeve tunnel between two nodes, through relays, and on lossy links.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod common;
mod properties;
mod relays;
mod simulation;
