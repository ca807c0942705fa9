//! The ring: decides which node may allocate addresses from which block. It needs no central store, and stays safe during a
//! network partition.
//!
//! The ring has [`crate::NUMBERS`] block numbers. Each number belongs to one node, and stands for one block in each pool of
//! each network. Only the owner's disk records the right to use a number. Gossip only tells other nodes whom to ask.
//!
//! - To transfer numbers, a node first gives up its ownership and then sends a *gift*, which answers one open request of the
//!   receiver.
//! - A node never transfers its *home* number, so it can rely on owning that number after a reboot. It gets another for
//!   each pool that contains none of its home numbers.
//! - A *recount* recovers numbers that have no owner. Every member durably declares which numbers it owns, and the rest go to
//!   the node that started the recount.
//! - A node gets no numbers until it is registered with two members, or with all members of a smaller mesh. This ensures that
//!   every recount includes the node.
//!
//! The state that a message depends on is written to disk before the message is sent: see [`crate::env::Writes`].

mod claim;
mod leave;
mod loan;
pub(crate) mod message;
mod numbers;
pub(crate) mod ownership;
mod recount;
mod register;
mod state;
pub(crate) mod table;
mod transfer;

pub(crate) use claim::Claim;
pub(crate) use state::Ring;
