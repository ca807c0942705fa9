//! The ring: which node may hand out the addresses of which block, without a store and in a partition, too.
//!
//! It has [`crate::NUMBERS`] numbers. A number belongs to one node, with one block of each pool of each network. The right to use
//! it is on that node's disk only; gossip merely says whom to ask.
//!
//! - A node gives numbers away: it erases its right, then sends the gift, which answers one question that the receiver has open.
//! - One number, its home, is never given away. It is certain when the machine starts again.
//! - What nobody has any more comes back by a recount: every member says for good what it has, and the rest belongs to the
//!   node that asked.
//! - Before it gets anything, a node is on record at two members, or at all there are. So a recount finds it.
//!
//! Whatever a message depends on is on the disk before it leaves: see [`crate::env::Writes`].

mod claim;
mod gift;
mod leave;
mod loan;
pub(crate) mod message;
mod numbers;
mod recount;
mod register;
pub(crate) mod rights;
mod state;
pub(crate) mod table;

pub(crate) use claim::Claim;
pub(crate) use state::Ring;
