//! What container runtimes ask for.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

use tartan_api::cni::{Add, Added, Check};
use tartan_decide::{Description, Reservation};
use tartan_model::{AttachmentKey, HostPort, InterfaceAddress, ListName};

use crate::pods::RuntimeReport;
use crate::reply::Reply;

/// A request of a container runtime.
#[allow(clippy::large_enum_variant, reason = "most are as large")]
pub enum PodRequest {
    /// Add an interface to a pod.
    Add {
        /// What is wanted.
        add: Add,
        /// The pod's network namespace.
        netns: Option<OwnedFd>,
        /// Whether nobody waits for the answer any more.
        is_abandoned: Box<dyn Fn() -> bool + Send>,
        /// Where the answer goes.
        reply: Reply<Added>,
    },
    /// Remove an interface.
    Del {
        /// Which one.
        key: AttachmentKey,
        /// Where the answer goes.
        reply: Reply<()>,
    },
    /// Remove the interfaces of a network that the runtime does not list any more.
    Gc {
        /// What the runtime calls the network.
        list: ListName,
        /// Those that stay.
        valid: BTreeSet<AttachmentKey>,
        /// Where the answer goes.
        reply: Reply<()>,
    },
    /// Keep an address for a container that Docker is about to add. Until then nobody else gets it who does not ask for it.
    Reserve {
        /// What is wanted.
        wanted: Reservation,
        /// Where the address goes, as the container's interface will carry it.
        reply: Reply<InterfaceAddress>,
    },
    /// Replace the host ports of an interface. The reply comes once the kernel forwards them.
    Publish {
        /// The interface.
        key: AttachmentKey,
        /// The ports.
        ports: Vec<HostPort>,
        /// Where the answer goes.
        reply: Reply<()>,
    },
    /// Take note of what a runtime tells of a container that runs.
    Describe {
        /// Its interface.
        key: AttachmentKey,
        /// What is told.
        about: Description,
    },
    /// Take note of how dealing with a runtime goes.
    Report(RuntimeReport),
    /// Compare an interface with what it should be.
    Check {
        /// Which one, and what the runtime knows of it.
        check: Check,
        /// The pod's network namespace.
        netns: Option<OwnedFd>,
        /// Where the answer goes.
        reply: Reply<()>,
    },
}
