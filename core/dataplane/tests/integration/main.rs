//! The kernel as data: rows, the steps between them, and the guard.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod firewall;
mod laws;
mod rows;
mod segment;
mod steps;
mod wants;
mod xfrm;
