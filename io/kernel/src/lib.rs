//! The kernel driver: rtnetlink, nftables, sysctl files and network namespaces.
//!
//! It makes no choices. It takes [`tartan_dataplane::Step`]s, tells what the kernel has as [`tartan_dataplane::Row`]s, and knows
//! ours from others by their [`Marks`]. It starts no program and needs no async runtime: all sockets block but those
//! that the kernel tells by.

mod announce;
mod apply;
mod conntrack;
mod denials;
mod echo;
mod events;
mod host_ports;
mod kernel;
mod lookup;
mod marks;
mod message;
pub mod netns;
pub mod nft;
mod packet;
mod plain;
mod programs;
mod qdisc;
mod read;
mod remains;
mod route_dependencies;
mod routes;
mod rtnl;
mod sockets;
#[allow(unsafe_code, reason = "system calls that no library wraps")]
mod sys;
pub mod sysctl;
mod tables;
mod tcp;
mod uplink;
mod usage;
mod wire;
mod write;
mod xfrm;

use std::io;

use thiserror::Error;

pub use conntrack::ClientLookup;
pub use denials::DenialLog;
pub use echo::{EchoSockets, Heard};
pub use events::KernelEvents;
pub use kernel::Kernel;
pub use lookup::RouteMatch;
pub use marks::{Marks, PROTOCOL, keeps_marks_of_addresses};
pub use netns::NetnsError;
pub use nft::{Batch, Nftables, dropping_input_chains};
pub use packet::PacketSocket;
pub use remains::{Remain, Remains};
pub use rtnl::{Dump, Message, Messages, Refused, Request, Rtnl};
pub use tartan_bpf::{BpfError, Denied, FOLDER as PROGRAMS, Pins};
pub use tcp::TcpConnection;
pub use usage::Used;

/// Has all threads take memory from one arena, so that what one has freed another can use, and wait for each other where
/// several allocate at once. To be called before there are several. With another C library than glibc nothing changes.
pub fn use_one_arena() {
    sys::use_one_arena();
}

/// Gives memory that a burst has left free back to the kernel; takes some milliseconds.
pub fn trim_heap() {
    sys::trim_memory();
}

/// Why the kernel could not be talked to or read. What it says to single steps is a [`tartan_dataplane::StepError`].
#[derive(Debug, Error)]
pub enum KernelError {
    /// No netlink socket.
    #[error("cannot open a netlink socket")]
    Socket(#[source] io::Error),
    /// Sending or receiving failed.
    #[error("cannot talk to the kernel by netlink")]
    Talk(#[source] io::Error),
    /// The kernel said no.
    #[error("the kernel refused to {action} {object}")]
    Refused {
        /// What was asked.
        action: &'static str,
        /// Of what.
        object: String,
        /// What it said.
        #[source]
        source: Refused,
    },
    /// A dump was interrupted by changes each time.
    #[error("the kernel's tables change too fast to be read")]
    Restless,
    /// The kernel's answer makes no sense.
    #[error("the kernel's answer about a {what} cannot be read")]
    Garbled {
        /// What it was about.
        what: &'static str,
    },
    /// A namespace cannot be had.
    #[error(transparent)]
    Netns(#[from] NetnsError),
    /// The guards' programs cannot be asked.
    #[error(transparent)]
    Programs(#[from] BpfError),
}
