//! Uses the `openvswitch` kernel module as the fast path of a layer 2 segment that spans all nodes. No Open vSwitch userspace
//! program is needed.
//!
//! A datapath has ports and a flow table, which maps frames to output ports. Frames that match no flow are dropped instead of
//! being sent to the agent, so the datapath keeps working without the agent. Pods stay on the node's Linux bridge. A veth pair
//! connects the bridge to the datapath, whose other port encapsulates frames in VXLAN.
//!
//! Constants and message formats come from include/uapi/linux/openvswitch.h.

mod datapath;
mod flows;
mod message;
mod socket;

use std::io;

use nix::errno::Errno;
use tartan_kernel::KernelError;
use tartan_kernel::netns::NetnsError;
use thiserror::Error;

pub use datapath::Datapath;

/// Maximum number of nodes that a broadcast or multicast frame is copied to. A flow's actions are limited to 32 KiB
/// (`MAX_ACTIONS_BUFSIZE`).
pub const MAX_FLOODS: usize = 500;

/// An error from configuring the datapath.
#[derive(Debug, Error)]
pub enum OvsError {
    /// The kernel has no `openvswitch` module.
    #[error("the kernel has no module openvswitch; install it, or remove spec.vxlan.driver")]
    NoModule,
    /// The kernel rejected a request.
    #[error("the kernel module openvswitch refuses to {action}: {reason}{}", hint(reason))]
    Refused {
        /// The operation that failed.
        action: &'static str,
        /// The kernel's error.
        reason: io::Error,
    },
    /// The veth pair between the datapath and the bridge cannot be created.
    #[error("cannot attach the datapath to the bridge")]
    Link(#[from] KernelError),
    /// The node's own network namespace cannot be opened.
    #[error("cannot open the network namespace of this node")]
    Namespace(#[from] NetnsError),
    /// The number of flood targets exceeds [`MAX_FLOODS`].
    #[error(
        "a broadcast would go to {0} nodes, and the kernel module openvswitch supports at most {MAX_FLOODS}; remove \
         spec.vxlan.driver"
    )]
    TooManyNodes(usize),
}

fn hint(error: &io::Error) -> &'static str {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EADDRINUSE) => {
            "; a VXLAN device or another program is using the UDP port: set another spec.vxlan.port"
        }
        Some(Errno::EINVAL) => "; see the kernel log: dmesg",
        _ => "",
    }
}
