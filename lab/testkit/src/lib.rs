//! Test helpers that several crates share.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "test code reports failures by panicking"
)]

pub mod api_server;
pub mod authz_client;
mod skip;
pub mod store_suite;
mod wait;

pub use skip::{lacks_host_users, lacks_namespaces, lacks_program, skip};
pub use wait::{holds_within, wait_until, wait_until_traced};
