//! Tests of Tartan on a cluster with real kubelets, installed as users install it. The tests share one cluster, and each must
//! leave it healthy and with the same preset.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod absence;
mod admission;
mod apps;
#[path = "../common/mod.rs"]
mod common;
mod default_deny;
mod degraded;
mod envoy;
mod gateway;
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
