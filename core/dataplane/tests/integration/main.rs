//! Tests of rows (kernel objects as values), the planning of changes, and the guard that refuses unsafe changes.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod firewall;
mod properties;
mod rows;
mod segment;
mod steps;
mod wants;
mod xfrm;
