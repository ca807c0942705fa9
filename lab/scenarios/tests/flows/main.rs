//! Tests of the flow log: its records, its limits, the commands that read it, and the web UI.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod archive;
mod browser;
mod changes;
mod commands;
mod default_deny;
mod incident;
mod load;
mod mock_agent;
mod outcomes;
mod page;
mod records;
mod screenshots;
mod suggestions;
mod testbed;
