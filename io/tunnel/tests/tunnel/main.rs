//! Tests of tunnels between network namespaces, on the real kernel.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod frames;
mod lan;
mod packets;
mod restarts;
mod sizes;
