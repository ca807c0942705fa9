//! Tests against the real kernel. Each test creates its own network namespaces.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod answers;
mod common;
mod container;
mod docker;
mod echo;
mod egress;
mod feature_table;
mod listing;
mod netns;
mod next_hops;
mod nftables;
mod notices;
mod policy;
mod programs;
mod routing_rules;
mod rows;
mod timing;
mod uplink;
mod xfrm;
