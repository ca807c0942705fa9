//! The policy engine, held against the reference evaluator, and that against the documentation.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod analysis;
mod calls;
mod engine;
mod laws;
mod paths;
mod reference;
mod reference_calls;
mod reference_laws;
mod rulebook;
mod scale;
mod service_mesh;
mod stories;
mod tables;
