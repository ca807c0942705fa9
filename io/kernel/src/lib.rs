//! Tartan's interface to the Linux kernel: rtnetlink, nftables, conntrack, IPsec, WireGuard, sysctls and network namespaces.
//!
//! This crate makes no decisions. It applies [`tartan_dataplane::Step`]s and reports the kernel's state as
//! [`tartan_dataplane::Row`]s. A *row* is a kernel object, such as a link or a route, as a plain value; a *step*
//! creates, changes or removes one row. [`Marks`] distinguishes the objects that Tartan owns from *foreign* ones. A
//! *guard* is an anti-spoofing filter, implemented by nftables rules or BPF programs.
//!
//! The crate runs no external programs and needs no async runtime. Request sockets block; notification sockets do not.

mod address_proxy;
mod advertisements;
mod announce;
mod apply;
pub mod buffers;
mod conntrack;
mod denials;
mod echo;
mod egress;
mod events;
mod fast_path;
pub mod features;
mod host_network;
mod host_ports;
mod kernel;
mod leftovers;
mod lookups;
mod marks;
mod mdb;
mod message;
mod neighbor_frames;
pub mod netns;
pub mod nft;
mod packet;
mod plain;
mod previous_network;
mod programs;
mod qdisc;
mod read;
mod route_dependencies;
mod route_lookup;
mod routes;
mod routing_rules;
mod rtnl;
mod services;
mod sockets;
#[allow(unsafe_code, reason = "system calls that no library wraps")]
mod sys;
pub mod sysctl;
mod tables;
mod tc;
mod tcp;
mod uplink;
mod usage;
mod wire;
mod wireguard;
mod write;
mod xfrm;

use std::io;

use thiserror::Error;

pub use address_proxy::AddressProxy;
pub use conntrack::{
    ClientLookup, ConnectionEvents, ConnectionTable, Cutoff, Flow, FlowLogError, Sweep, Translated,
    connected_pairs, forget_flows, forget_redirected, forget_translations,
};
pub use denials::DenialLog;
pub use echo::{EchoSockets, IcmpMessage, VxlanEcho};
pub use egress::{floating_egress_addresses, has_egress_table};
pub use events::KernelEvents;
pub use fast_path::{FastPathError, Obstacles};
pub use features::is_locked_down;
pub use kernel::Kernel;
pub use leftovers::{Leftover, Leftovers};
pub use lookups::{
    Messenger, PacketLog, PacketQueue, clear_learned_addresses, learned_addresses, policy_table_version,
};
pub use marks::{Marks, PROTOCOL, supports_address_protocol};
pub use neighbor_frames::{Heard, NeighborSockets};
pub use netns::NetnsError;
pub use nft::{Batch, Nftables, dropping_input_chains};
pub use packet::PacketSocket;
pub use previous_network::{HandBack, PreviousNetwork, remove_kube_proxy_rules};
pub use route_lookup::RouteMatch;
pub use rtnl::{Dump, Message, Messages, Refused, Request, Rtnl};
pub use services::{
    has_services_table, owned_service_addresses, retain_affinities, service_frontends, services_table_failure,
};
pub use tartan_bpf::{BpfError, CacheUsage, CachedBytes, Denied, FOLDER as PROGRAMS, Pins};
pub use tcp::TcpConnection;
pub use usage::FdbUsage;
pub use wireguard::{WireGuard, WireGuardState};

/// Makes all threads allocate from a single malloc arena, so that one thread can reuse memory that another has freed.
/// The cost is lock contention when threads allocate concurrently. Call this before starting any thread. It has no
/// effect with C libraries other than glibc.
pub fn use_one_arena() {
    sys::use_one_arena();
}

/// Returns free heap memory to the kernel, for example after a burst of allocations. Takes a few milliseconds.
pub fn trim_heap() {
    sys::trim_memory();
}

/// A failure to communicate with the kernel or to read its state. The failure of a single step is a
/// [`tartan_dataplane::StepError`] instead.
#[derive(Debug, Error)]
pub enum KernelError {
    /// A socket could not be opened or configured.
    #[error("cannot open a netlink socket")]
    Socket(#[source] io::Error),
    /// Sending or receiving failed.
    #[error("netlink communication with the kernel failed")]
    Io(#[source] io::Error),
    /// The kernel rejected a request.
    #[error("the kernel refused to {action} {object}")]
    Refused {
        /// The requested operation.
        action: &'static str,
        /// The object of the operation.
        object: String,
        /// The kernel's error.
        #[source]
        source: Refused,
    },
    /// Every attempt to dump a table was interrupted by concurrent changes.
    #[error("the kernel's tables change too fast to be read")]
    DumpInterrupted,
    /// The kernel's reply could not be parsed.
    #[error("cannot parse the kernel's {what} message")]
    Malformed {
        /// The kind of object that the reply describes.
        what: &'static str,
    },
    /// A network namespace could not be opened or entered.
    #[error(transparent)]
    Netns(#[from] NetnsError),
    /// An operation on BPF programs failed.
    #[error(transparent)]
    Programs(#[from] BpfError),
}
