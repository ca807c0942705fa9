//! Tests of agents against real API servers of several versions, behind a proxy that injects faults. These tests need no
//! kubelets.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod addresses;
mod answers;
mod calico;
#[path = "../common/calico_kinds.rs"]
mod calico_kinds;
mod change_feed;
mod changes;
mod flannel;
mod identity;
mod leftovers;
mod lost_state;
mod pods;
mod policies;
mod releases;
mod services;
mod settings;
mod stage;
mod store;
mod stored;
mod validation;
