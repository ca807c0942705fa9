//! An nftables client that speaks netlink (`NETLINK_NETFILTER`) directly and never runs the `nft` program.
//!
//! Tartan has two groups of tables. `ruleset` maintains the `tartan` tables (anti-spoofing, NAT, host ports), and
//! `policy` maintains the `tartan-policy` table (network policy). The other modules encode messages, receive
//! notifications, and read the rules of other programs.

pub(crate) mod docker;
mod elements;
mod encode;
mod foreign;
mod foreign_nat;
mod limits;
mod listen;
mod policy;
pub(crate) mod previous_network;
mod ruleset;
mod socket;
mod temporary;
pub(crate) mod uapi;
mod xtables;

pub use foreign::dropping_input_chains;
pub(crate) use foreign::read as foreign_chains;
pub use limits::ForeignLimit;
pub(crate) use listen::{Changes, Listener, OwnPortIds};
pub(crate) use policy::{LOG_GROUP, Policy, log_prefix};
pub(crate) use ruleset::Ruleset;
pub use socket::{Batch, Nftables};
pub use temporary::TemporaryTable;
