//! The fast path: cached flows behave like those that the kernel forwards, and every promise still holds for them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod churn;
mod conntrack;
mod debian;
mod differential;
mod forwarding;
mod host;
mod operation;
mod packets;
mod pair;
mod reports;
mod safety;
mod testbed;
mod virtio;
