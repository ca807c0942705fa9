//! Tests of events in an agent's long-term operation: upgrades and downgrades, full or lost disks, bursts of netlink events,
//! resource limits and clock changes.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod clock;
mod defaults;
mod disk;
mod harness;
mod limits;
mod lost;
mod stored;
mod storm;
mod upgrade;
