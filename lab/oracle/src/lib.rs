//! Expected results for tests of network policy, shared by the policy compiler's tests and the tests with real packets.
//!
//! - [`reference`] evaluates policies directly from their documentation, without the compiler.
//! - [`cases`] reads the scenarios in this crate's `cases` directory, each with its expected verdicts.
//! - [`generate`] makes random clusters, policies and flows.
//! - [`crowd`] fills the compiler with many policies and endpoints, for tests of scale.
#![allow(missing_docs, reason = "many fields of test data only repeat their names")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "only tests use this crate, and a test fails by panicking"
)]

pub mod cases;
pub mod crowd;
pub mod generate;
pub mod reference;
