//! Tests which user-written objects are accepted and which are rejected.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod calico;
mod flannel;
mod kinds;
mod objects;
mod policies;
mod policy;
mod yaml;
