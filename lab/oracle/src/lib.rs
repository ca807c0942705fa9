//! Expected results for network policy tests, shared by the policy compiler's tests and the tests with real packets.
//!
//! - [`mod@reference`] evaluates policies as their documentation describes them, without the compiler.
//! - [`cases`] reads the scenarios in this crate's `cases` directory, each with its expected verdicts.
//! - [`generate`] generates random clusters, policies and flows.
//! - [`large_cluster`] fills the compiler with many policies and endpoints, for scale tests.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "only tests use this crate, and a test fails by panicking"
)]

pub mod cases;
pub mod generate;
pub mod large_cluster;
pub mod reference;
