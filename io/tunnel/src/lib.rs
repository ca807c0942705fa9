//! I/O for the userspace tunnel (sleeve): a TUN device for IP packets, a TAP device for Ethernet frames, UDP sockets, and
//! threads that move packets between them through an [`Engine`](tartan_tunnel::Engine).
//!
//! Packets never pass through the agent's event loop. One thread is enough for a single stream, and more threads help when
//! several peers are active at once. Each thread has its own device queue and sockets, and sends to the peer's thread with the
//! same number, so the packets of a flow stay in order.
//!
//! The devices, with their addresses and routes, outlive the process. Traffic resumes as soon as the next process has started
//! the tunnel and set the peers.

mod device;
mod socket;
#[allow(unsafe_code, reason = "requests to TUN and TAP devices, which no library wraps")]
mod sys;
mod tunnel;
mod worker;

use std::io;
use std::net::SocketAddr;

use tartan_kernel::KernelError;
use tartan_model::{IfName, Mtu, NodeId};
use thiserror::Error;

pub use tartan_tunnel::{DropReason, Drops, Event, TunnelPeer};
pub use tunnel::Tunnel;

/// The configuration of a tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The ID of this node.
    pub node: NodeId,
    /// The local addresses for sending and receiving datagrams, at most one per address family. They need not be assigned to an
    /// interface yet.
    pub listen: Vec<SocketAddr>,
    /// The MTU of the underlay link that carries the datagrams.
    pub mtu: Mtu,
    /// Number of threads and device queues, at least 1. Changing it requires deleting the device first.
    pub queues: u8,
    /// A random seed for the tokens that make probe replies hard to forge.
    pub random: u64,
}

/// An error that prevents the tunnel from working.
#[derive(Debug, Error)]
pub enum TunnelError {
    /// The TUN or TAP device cannot be opened or created.
    #[error("cannot open the device {name}: {source}{}", device_hint(name, source))]
    Device {
        name: IfName,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A device cannot be set up or deleted.
    #[error("cannot configure a device of the userspace tunnel (sleeve)")]
    Link(#[from] KernelError),
    /// The UDP socket cannot be opened or bound.
    #[error("cannot listen on {address} for the userspace tunnel (sleeve): {source}{}", listen_hint(source))]
    Listen {
        address: SocketAddr,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The system cannot create a worker thread or its eventfd.
    #[error("cannot start a thread for the userspace tunnel (sleeve)")]
    Start(#[source] io::Error),
}

fn device_hint(name: &IfName, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => {
            "; load the kernel module (modprobe tun), and pass /dev/net/tun to the agent's container".into()
        }
        io::ErrorKind::ResourceBusy => "; another process is using it: is another agent running?".into(),
        io::ErrorKind::InvalidInput => {
            format!(
                "; an interface of this name has a different type or number of queues: ip link delete {name}"
            )
        }
        _ => String::new(),
    }
}

fn listen_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "; another process is using the port, see: ss -lunp",
        _ => "",
    }
}
