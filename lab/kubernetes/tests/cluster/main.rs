//! Tartan on a cluster with real kubelets, as people run it. The tests share the cluster and leave it healthy, with the same preset.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod absence;
mod admission;
mod apps;
#[path = "../common/mod.rs"]
mod common;
mod default_deny;
mod degraded;
mod envoy;
mod manual;
mod metrics;
mod names;
mod outage;
mod restarts;
mod rights;
mod runtime_files;
mod sandboxes;
mod static_pods;
mod upgrades;
