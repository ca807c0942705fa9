//! nftables in-process (netlink, NETLINK_NETFILTER): transactions, dumps and notices. `nft` is never started.

pub(crate) mod docker;
mod elements;
mod encode;
mod foreign;
mod listen;
mod policy;
mod ruleset;
mod socket;
pub(crate) mod uapi;

pub use foreign::dropping_input_chains;
pub(crate) use listen::{Heard, Listener, Ports};
pub(crate) use policy::{LOG_GROUP, Policy, log_prefix};
pub(crate) use ruleset::Ruleset;
pub use socket::{Batch, Nftables};
