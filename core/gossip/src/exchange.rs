//! The inputs and outputs of the mesh engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::Token;
use tartan_model::{NetworkName, NodeId, NodeName};
use thiserror::Error;

/// An input to the mesh. A ticket is any number that the agent chooses to match a request with its answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A decrypted message and its source address. The port is 0 if the message arrived over TCP.
    Message(SocketAddr, Vec<u8>),
    /// The complete list of addresses on which this node receives gossip. The node does not join until it has one.
    Addresses(Vec<SocketAddr>),
    /// Gossip addresses of other nodes in this mesh, used for the first contact.
    Contacts(Vec<SocketAddr>),
    /// Writes or deletes a record, which is either an object or one of this node's entries.
    Put {
        /// The record's key.
        key: String,
        /// The new value, of at most [`crate::MAX_VALUE`] bytes. `None` deletes the record.
        value: Option<Vec<u8>>,
    },
    /// Writes or deletes objects as one change, which other nodes receive in one message. Writes nothing if a record exceeds
    /// a limit.
    PutAll(BTreeMap<String, Option<Vec<u8>>>),
    /// Requests a ring number, which stands for one address block in each pool. The answer comes when a number is available.
    Claim {
        /// Identifies the answer to this request.
        ticket: u64,
        /// The preferred number. If this node does not own it, the node takes one of its unused numbers.
        wanted: u16,
        /// The exclusive upper bound for the number.
        below: u16,
    },
    /// Releases a ring number that the agent no longer uses.
    Release(u16),
    /// The complete set of local pod addresses that lie in other nodes' blocks, each with the block's ring number.
    Guests(BTreeSet<(u16, IpAddr)>),
    /// Asks to borrow an address from another node's block, for a pod that moves to this node.
    Borrow {
        /// Identifies the answer to this request.
        ticket: u64,
        /// The ring number of the block that contains the address.
        number: u16,
        network: NetworkName,
        address: IpAddr,
    },
    /// Returns a borrowed address after its pod was removed.
    Return {
        /// The ring number of the block that contains the address.
        number: u16,
        network: NetworkName,
        address: IpAddr,
    },
    /// Reports the loans in these blocks that a recount has discovered, so that the blocks can be claimed.
    AdoptLoans { network: NetworkName, blocks: Vec<tartan_model::Cidr> },
    /// The answer to [`Output::LoanAsked`].
    Lend {
        /// The loan ID from the request.
        loan: u64,
        /// False if the address is in use here.
        is_granted: bool,
    },
    /// Asks all live members to confirm that they have applied every object to their kernels.
    Barrier {
        /// Identifies the answer to this request.
        ticket: u64,
    },
    /// The answer to [`Output::BarrierAsked`].
    Settled {
        /// The barrier ID from the request.
        barrier: u64,
        /// The reasons why the kernel is not up to date. Empty if it is.
        reasons: Vec<String>,
    },
    /// Replaces this node's report, which is sent only to members that ask for it.
    Report(Vec<u8>),
    /// Asks other nodes for their reports.
    AskReports {
        /// Identifies the answer to this request.
        ticket: u64,
        /// The nodes to ask. Failed members are skipped.
        nodes: BTreeSet<NodeId>,
    },
    /// Removes another node from the mesh, so that the remaining nodes can reuse its ring numbers.
    Forget {
        /// Identifies the answer to this request.
        ticket: u64,
        /// The node to remove.
        node: NodeName,
        /// If true, the node is removed even if it is still alive.
        is_forced: bool,
    },
    /// Removes this node from the mesh. After the answer, the engine is inactive and its saved state can be deleted.
    Leave {
        /// Identifies the answer to this request.
        ticket: u64,
    },
}

/// An action that the mesh requests, or an event that it reports. Outputs must be handled in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Atomically writes or deletes entries on disk. This must complete before later outputs are handled.
    Save {
        /// The entries by key.
        entries: Vec<(String, Option<Vec<u8>>)>,
        /// True if the entries must survive a power failure.
        is_durable: bool,
    },
    /// Sends a message: by UDP if it has at most [`crate::MAX_DATAGRAM`] bytes, otherwise by TCP. It may get lost.
    Send(SocketAddr, Vec<u8>),
    /// Stores a long message until a node behind NAT fetches it.
    Offer(Token, Vec<u8>),
    /// Fetches the message that the node at this address offers, and passes it in as [`Input::Message`].
    Fetch(SocketAddr, Token),
    /// Another member reports the address that this node's messages come from.
    Seen(Sighting),
    /// A record has a new value, or was deleted (`None`). This node's own writes are reported too. When the node loses its ring
    /// numbers, its entries under `block/` are reported as deleted.
    Record(String, Option<Vec<u8>>),
    /// The initial synchronization is complete, and all records have been reported.
    Synced,
    /// Another machine uses this node's name. The text explains how that was detected.
    NameTaken(String),
    /// Another node asks to borrow one of this node's addresses, for a pod that moves there. After a restart, existing loans
    /// are reported again and need no answer.
    LoanAsked {
        /// The ID of the loan.
        loan: u64,
        network: NetworkName,
        address: IpAddr,
    },
    /// A loan has ended, so this node can use the address again.
    LoanEnded { network: NetworkName, address: IpAddr },
    /// A node asks for confirmation that this node's kernel has applied all previously reported records.
    BarrierAsked(u64),
    /// The answer to an input.
    Answered {
        /// The input's ticket.
        ticket: u64,
        /// The result of the request.
        answer: Result<Answer, Refusal>,
    },
}

/// The source address of this node's messages, as another member sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sighting {
    /// The member that observed the address.
    pub by: NodeId,
    /// The address that the member sees now.
    pub address: IpAddr,
    /// The address that the same member saw earlier, if it has changed.
    pub before: Option<IpAddr>,
    /// True if the member could open a connection to this node at `address`.
    pub is_forwarded: bool,
}

/// The successful result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The claimed ring number, which the agent may now use.
    Number(u16),
    /// The request has completed.
    Done,
    /// The report of each running node that was requested, or `None` if it has not answered in time.
    Reports(BTreeMap<NodeId, Option<Vec<u8>>>),
    /// Some members have not confirmed that their kernels have every object.
    Unsettled {
        /// The live members that have not confirmed, each with the reason.
        late: Vec<String>,
        /// The members that are considered dead.
        absent: Vec<NodeId>,
    },
}

/// The reason why a request failed, with a message for the user.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Refusal {
    /// There is no such node.
    #[error("{0}")]
    Unknown(String),
    /// The node to be removed is still alive.
    #[error("{0}")]
    Alive(String),
    /// The requested address is in use, or the node to be removed is the local node.
    #[error("{0}")]
    InUse(String),
    /// No member answered in time.
    #[error("{0}")]
    NoAnswer(String),
}

/// Counters of dropped messages and parts of messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Drops {
    /// Number dropped because they were malformed.
    pub malformed: u64,
    /// Number dropped because they exceeded one of the mesh's limits.
    pub limit: u64,
}
