//! Tests of the agent as a library. `learned_routes` uses the real kernel, and the others use simulations.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod agent;
mod authorizer;
mod docker;
mod kube;
mod learned_routes;
