//! Checks the policy engine against the reference evaluator, and the reference evaluator against the upstream
//! documentation.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod analysis;
mod calls;
mod case_runner;
mod engine;
mod paths;
mod real_istio;
mod real_routes;
mod reference;
mod reference_calls;
mod reference_properties;
mod rulebook;
mod scale;
mod selectors;
mod service_mesh;
mod tables;
mod tunnels;
