//! End-to-end policy tests, from applied objects to real packets. The results are compared with the truth tables of the policy
//! compiler's test cases, and with its reference evaluator.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod atomic;
mod cast;
mod first;
mod objects;
mod predictions;
mod random;
mod stage;
mod stories;
mod tiers;
