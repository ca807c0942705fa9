//! The stories about NetworkPolicies that labs play, told to Kubernetes: policies and labels come by `kubectl`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

#[path = "../common/mod.rs"]
mod common;
#[path = "../../../scenarios/tests/policy/listeners.rs"]
mod listeners;
#[path = "../../../scenarios/tests/policy/messages.rs"]
mod messages;
#[path = "../../../scenarios/tests/policy/questions.rs"]
mod questions;
mod stage;
mod stories;
