//! The gossip mesh, in which nodes discover each other and share their state without a central store.
//!
//! This crate does no I/O and reads no clock. It takes messages, the time and a random seed, and returns messages, disk writes
//! and answers.
//!
//! - `members`: tracks which nodes are alive. Pod traffic never depends on it.
//! - `records`: the data that other backends keep in a store. The later of two versions wins, and a lost write is reported.
//! - `ring`: decides which node may allocate which addresses, even during a network partition.
//! - `nat`: how members behind NAT are recognized and reached.
//! - `rumor` and `compare`: spread changes to all members.
//!
//! A node must save its state to disk before it announces that state, so always carry out the outputs of each call in order.

mod anti_entropy;
mod barrier;
mod doubts;
mod env;
mod exchange;
mod hash;
mod life;
mod members;
mod mesh;
mod nat;
mod post;
mod records;
mod reports;
mod ring;
mod rumor;
mod saved;
mod seal;
mod status;
mod wire;

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tartan_model::{NodeId, NodeName};

pub use exchange::{Answer, Drops, Input, Output, Refusal, Sighting};
pub use members::MemberState;
pub use mesh::Mesh;
pub use nat::published_addresses;
pub use records::SAVED as SAVED_RECORDS;
pub use saved::SavedError;
pub use seal::Sealer;
pub use status::{MemberStatus, Note, Status};

/// The size of the ring, whose numbers start at 0. Each number stands for one block in each pool of each network.
pub const NUMBERS: u16 = 4096;
/// Maximum size in bytes of a message sent over UDP. Longer messages use TCP.
pub const MAX_DATAGRAM: usize = 1200;
/// Maximum size of a record's value in bytes.
pub const MAX_VALUE: usize = 256 << 10;

/// A random ID for a long message that is waiting to be fetched.
pub type Token = [u8; 16];

/// The time since the machine started.
pub type Moment = Duration;

/// The current time, as passed to each call of the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The monotonic time, used for all timers.
    pub moment: Moment,
    /// The wall clock time in milliseconds since 1970. It is used to order versions, and may be wrong.
    pub wall_ms: u64,
}

/// The unique ID of a mesh: 128 random bits, written as 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MeshId(pub [u8; 16]);

impl fmt::Display for MeshId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// The identity of a mesh, which it also shows to nodes that are not members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Charter {
    pub id: MeshId,
    /// The node that created the mesh.
    pub founder: NodeName,
    /// The creation time in milliseconds since 1970.
    pub founded_ms: u64,
}

/// The identity of the local node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Own {
    pub node: NodeId,
    /// The node's name. If two machines use the same name, the second one is refused.
    pub name: NodeName,
    /// A value that distinguishes this machine from other machines.
    pub machine: u64,
}

/// The ways in which a node can start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// The node creates a new mesh.
    Found(Charter),
    /// The node was admitted to an existing mesh.
    Join(Charter),
    /// The node resumes from its saved state.
    Resume {
        /// All entries that the node saved.
        entries: Vec<(String, Vec<u8>)>,
        /// True if the machine has not rebooted since, so that the entries are the last ones saved. After a reboot, the pods
        /// are gone and the entries may be outdated.
        is_same_boot: bool,
    },
}
