//! Tests of masquerading, egress gateways, host ports, Services, other programs' firewalls and isolation between networks.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod apart;
mod capabilities;
mod docker;
mod foreign;
mod gateway;
mod harness;
mod kube_proxy;
mod leave;
mod services;
