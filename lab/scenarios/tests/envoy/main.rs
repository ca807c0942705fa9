//! Tests of HTTP and certificate rules, with unmodified Envoy builds in pods. `cargo xtask envoy` downloads the builds.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod changes;
mod closed;
mod paths;
mod requests;
mod service_mesh;
mod waypoint;
