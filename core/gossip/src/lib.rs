//! The mesh: nodes that find each other and share their state without a store.
//!
//! An engine: messages, time and random numbers come in; messages, writes for the disk and answers go out. It has no socket, no
//! clock and no file.
//!
//! - `members`: who lives. Packets of pods never depend on it.
//! - `records`: what other backends keep in a store. Of two versions the later one is kept; whoever loses by that is named.
//! - `ring`: which node may hand out which addresses, in a partition, too.
//! - `nat`: how members behind NAT are recognized and reached.
//! - `rumor` and `compare`: how everybody hears of it.
//!
//! What a node says is on its disk first: carry out the outputs of each call in their order.

mod barrier;
mod compare;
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

/// The numbers of the ring, from 0 on. A number stands for one block of each pool of each network.
pub const NUMBERS: u16 = 4096;
/// A message that is longer, in bytes, goes by TCP.
pub const MAX_DATAGRAM: usize = 1200;
/// The longest value of a record in bytes.
pub const MAX_VALUE: usize = 256 << 10;

/// A random name for a long message that waits to be collected.
pub type Token = [u8; 16];

/// The time since the machine started.
pub type Moment = Duration;

/// The time of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The time that everything is measured by.
    pub moment: Moment,
    /// Milliseconds since 1970 by the machine's clock. It orders versions, and may be wrong.
    pub wall_ms: u64,
}

/// Tells a mesh from all others: 128 random bits, written as 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MeshId(pub [u8; 16]);

impl fmt::Display for MeshId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// What a mesh tells strangers of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Charter {
    /// The mesh.
    pub id: MeshId,
    /// The node that founded it.
    pub founder: NodeName,
    /// When, in milliseconds since 1970.
    pub founded_ms: u64,
}

/// This node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Own {
    /// Its id.
    pub node: NodeId,
    /// Its name. Of two machines with one name the second is refused.
    pub name: NodeName,
    /// Tells its machine from others.
    pub machine: u64,
}

/// How a node begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// It founds a mesh.
    Found(Charter),
    /// It was let into one.
    Join(Charter),
    /// It goes on where it was.
    Resume {
        /// Everything that it saved.
        entries: Vec<(String, Vec<u8>)>,
        /// Whether the machine has run since, and the entries are the last that were saved. Otherwise pods are gone, and the
        /// entries may be old.
        is_same_boot: bool,
    },
}
