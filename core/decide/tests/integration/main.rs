//! Integration tests for `tartan-decide`. The tests apply updates to a `World`, then check its decisions and queries.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod attach;
mod bgp;
mod checks;
mod containers;
mod coverage;
mod denials;
mod forecast;
mod gateways;
mod generators;
mod hosts;
mod paths;
mod pools;
mod properties;
mod requests;
mod segment;
mod service_generators;
mod stub_routes;
