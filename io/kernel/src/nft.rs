//! An nftables client that speaks netlink (`NETLINK_NETFILTER`) directly and never runs the `nft` program.
//!
//! Tartan has two groups of tables. `ruleset` maintains the `tartan` tables and those of features, and
//! `policy` maintains the `tartan-policy` table (network policy). The other modules encode messages, receive
//! notifications, and read the rules of other programs.

pub(crate) mod docker;
mod elements;
mod encode;
mod eviction;
mod fields;
mod foreign;
mod foreign_nat;
mod inspection;
pub(crate) mod ip_sets;
mod listen;
mod policy;
pub(crate) mod previous_network;
mod ruleset;
mod set_types;
mod socket;
mod support;
mod tables;
mod temporary;
pub(crate) mod uapi;
mod writer;
mod xtables;

pub(crate) use elements::{addresses, read as read_set};
pub(crate) use eviction::EvictionTables;
pub use foreign::{dropping_input_chains, is_own_table};
pub(crate) use foreign::{flowtables, read as foreign_chains};
pub(crate) use foreign_nat::read as foreign_nat;
pub(crate) use inspection::Inspection;
pub(crate) use listen::{Changes, Listener};
pub(crate) use policy::Policy;
pub(crate) use ruleset::{HostState, Ruleset};
pub use socket::{Batch, Nftables};
pub use temporary::TemporaryTable;
