//! What goes into the mesh and comes out of it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::Token;
use tartan_model::{NetworkName, NodeId, NodeName};
use thiserror::Error;

/// What a mesh takes in. A ticket is any number that the agent knows the answer by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A message that was opened, and where it came from. The port is 0 if it came by TCP.
    Message(SocketAddr, Vec<u8>),
    /// Where this node takes messages; all addresses. Before it has one it does not join.
    Addresses(Vec<SocketAddr>),
    /// Where other nodes of this mesh take messages, to begin with.
    Contacts(Vec<SocketAddr>),
    /// Writes an object, or an entry of this node, or deletes it.
    Put {
        /// The record's key.
        key: String,
        /// At most [`crate::MAX_VALUE`] bytes.
        value: Option<Vec<u8>>,
    },
    /// Asks for a number to use. It is answered when there is one.
    Claim {
        /// The answer's ticket.
        ticket: u64,
        /// This one, if this node has it. Otherwise one that it does not use yet.
        wanted: u16,
        /// One below this.
        below: u16,
    },
    /// A number is not used any more.
    Release(u16),
    /// The addresses that pods of this node have in numbers of others; all of them.
    Guests(BTreeSet<(u16, IpAddr)>),
    /// Asks for an address in a number of another node, for a pod that moves here.
    Borrow {
        /// The answer's ticket.
        ticket: u64,
        /// The number that the address belongs to.
        number: u16,
        /// The network.
        network: NetworkName,
        /// The address.
        address: IpAddr,
    },
    /// The pod with such an address is gone.
    Return {
        /// The number that the address belongs to.
        number: u16,
        /// The network.
        network: NetworkName,
        /// The address.
        address: IpAddr,
    },
    /// The answer to [`Output::LoanAsked`].
    Lend {
        /// The loan.
        loan: u64,
        /// False if the address is in use here.
        is_granted: bool,
    },
    /// Asks all members that live whether their kernels have everything.
    Barrier {
        /// The answer's ticket.
        ticket: u64,
    },
    /// The answer to [`Output::BarrierAsked`].
    Settled {
        /// The barrier.
        barrier: u64,
        /// Why the kernel has not everything, or nothing.
        reasons: Vec<String>,
    },
    /// Replaces this node's report, which is sent only to members that ask for it.
    Report(Vec<u8>),
    /// Asks other nodes for their reports. Older releases do not answer.
    AskReports {
        /// The answer's ticket.
        ticket: u64,
        /// The nodes to ask. Failed members are skipped.
        nodes: BTreeSet<NodeId>,
    },
    /// Forgets another node: others may have its numbers then.
    Forget {
        /// The answer's ticket.
        ticket: u64,
        /// The node.
        node: NodeName,
        /// Even if it answers somebody.
        is_forced: bool,
    },
    /// Takes this node out of the mesh. After the answer it does nothing any more, and its state can be deleted.
    Leave {
        /// The answer's ticket.
        ticket: u64,
    },
}

/// What a mesh wants done, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Writes entries to the disk, or deletes them, all or none. What follows depends on it.
    Save {
        /// The entries by key.
        entries: Vec<(String, Option<Vec<u8>>)>,
        /// They have to survive a loss of power.
        is_durable: bool,
    },
    /// Sends a message: by UDP if it has at most [`crate::MAX_DATAGRAM`] bytes, otherwise by TCP. It may get lost.
    Send(SocketAddr, Vec<u8>),
    /// Keeps a long message until a node behind NAT collects it.
    Offer(Token, Vec<u8>),
    /// Collects the message that the node at this address offers, and passes it in as [`Input::Message`].
    Fetch(SocketAddr, Token),
    /// Another member reports the address that this node's messages come from.
    Seen(Sighting),
    /// A record is this now, or deleted. Records that this node writes are reported, too. Its entries below `block/` are deleted
    /// here when it loses its numbers.
    Record(String, Option<Vec<u8>>),
    /// Everything was reported.
    Synced,
    /// Another machine has this node's name, and how that is known.
    NameTaken(String),
    /// A pod moves to another node with an address of this one. After a start, loans that stand are reported again, and need no
    /// answer.
    LoanAsked {
        /// Names the loan.
        loan: u64,
        /// The network.
        network: NetworkName,
        /// The address.
        address: IpAddr,
    },
    /// An address is this node's own again.
    LoanEnded {
        /// The network.
        network: NetworkName,
        /// The address.
        address: IpAddr,
    },
    /// A node wants to know when this one's kernel has everything that was reported before.
    BarrierAsked(u64),
    /// The answer to an input.
    Answered {
        /// The input's ticket.
        ticket: u64,
        /// What came of it.
        answer: Result<Answer, Refusal>,
    },
}

/// The source address of this node's messages, as another member sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sighting {
    /// The member.
    pub by: NodeId,
    /// The address that the member sees now.
    pub address: IpAddr,
    /// The address that the same member saw earlier, if it has changed.
    pub before: Option<IpAddr>,
    /// True if the member could open a connection to this node at `address`.
    pub is_forwarded: bool,
}

/// What came of an input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The number may be used now.
    Number(u16),
    /// It is done.
    Done,
    /// The report of each running node that was requested, or `None` if it has not answered in time.
    Reports(BTreeMap<NodeId, Option<Vec<u8>>>),
    /// Some members have not confirmed that their kernels have every object.
    Unsettled {
        /// The members that are alive, each with its reason.
        late: Vec<String>,
        /// The members that count as dead.
        absent: Vec<NodeId>,
    },
}

/// Why nothing came of an input, in words for people.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Refusal {
    /// There is no such node.
    #[error("{0}")]
    Unknown(String),
    /// The node lives.
    #[error("{0}")]
    Alive(String),
    /// Something uses it.
    #[error("{0}")]
    InUse(String),
    /// Nobody has answered.
    #[error("{0}")]
    NoAnswer(String),
}

/// How many messages, or parts of them, were dropped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Drops {
    /// They made no sense.
    pub malformed: u64,
    /// They were more than a mesh may have.
    pub limit: u64,
}
