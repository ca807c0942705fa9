//! In-memory tests of BGP and BFD, with a simulated clock.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod bfd;
mod recorded;
mod speakers;
