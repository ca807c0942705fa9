//! Tests of egress rules that match DNS names, with real agents and packets.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod default_deny;
mod learning;
mod outages;
mod plans;
mod real_clients;
mod reports;
mod testbed;
mod trust;
