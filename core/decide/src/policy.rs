//! Network policy: connects the World to the policy compiler in `tartan-policy`, and converts the compiler's output
//! into kernel rows.
//!
//! Start with [`state`], which feeds the compiler, and [`table`], which reads its output. The documentation of
//! `tartan-policy` explains the terms identity, port class and peer set.

pub(crate) mod aliases;
pub(crate) mod endpoints;
pub(crate) mod failsafe;
pub(crate) mod host_links;
pub(crate) mod host_rows;
pub(crate) mod hosts;
pub(crate) mod inputs;
pub(crate) mod proxies;
pub(crate) mod remote_rows;
pub(crate) mod state;
pub(crate) mod table;
pub(crate) mod warnings;
