//! Services outside Kubernetes, with real agents and packets.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod announcing;
mod changes;
mod compose;
mod explained;
mod floating;
mod holders;
mod metallb;
mod other_hosts;
mod planned;
mod random_policies;
mod replies;
mod reports;
mod switches;
mod testbed;
mod translation;
