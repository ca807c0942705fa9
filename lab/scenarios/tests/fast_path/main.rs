//! Tests of the fast path: cached flows behave like flows that the kernel forwards, and keep the same guarantees.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod churn;
mod conntrack;
mod debian;
mod differential;
mod foreign_rules;
mod forwarding;
mod host;
mod operation;
mod packets;
mod pair;
mod reports;
mod safety;
mod short;
mod testbed;
mod virtio;
