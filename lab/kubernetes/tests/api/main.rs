//! Agents on API servers of several versions, whose answers a proxy changes. Kubelets are not needed for that.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod addresses;
mod answers;
mod changes;
mod flannel;
mod identity;
mod leftovers;
mod pods;
mod policies;
mod stage;
mod store;
mod validation;
