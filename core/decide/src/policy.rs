//! Network policy: the connection between the World and the policy compiler in `tartan-policy`, and the kernel rows that result.

pub(crate) mod aliases;
pub(crate) mod endpoints;
pub(crate) mod failsafe;
pub(crate) mod host_links;
pub(crate) mod host_rows;
pub(crate) mod hosts;
pub(crate) mod proxies;
pub(crate) mod state;
pub(crate) mod table;
pub(crate) mod warnings;
