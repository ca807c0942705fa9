//! The requests that container runtimes send to the event loop.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

use tartan_api::cni::{Add, Added, Check};
use tartan_decide::{Description, Reservation};
use tartan_model::{AttachmentKey, HostPort, InterfaceAddress, ListName};

use crate::pods::RuntimeReport;
use crate::reply::Reply;

#[allow(clippy::large_enum_variant, reason = "most are as large")]
pub enum PodRequest {
    Add {
        add: Add,
        netns: Option<OwnedFd>,
        /// Returns true if the client has disconnected.
        is_abandoned: Box<dyn Fn() -> bool + Send>,
        reply: Reply<Added>,
    },
    Del {
        key: AttachmentKey,
        reply: Reply<()>,
    },
    /// Removes the interfaces of a network that the runtime no longer lists as valid.
    Gc {
        /// The network's name in the runtime's CNI configuration.
        list: ListName,
        /// The interfaces to keep.
        valid: BTreeSet<AttachmentKey>,
        reply: Reply<()>,
    },
    /// Reserves an address for a container that Docker is about to add. Only an ADD that requests the address gets it.
    Reserve {
        wanted: Reservation,
        /// Receives the address, with the prefix length that the container's interface will have.
        reply: Reply<InterfaceAddress>,
    },
    /// Replaces the host ports of an interface. The reply is sent once the kernel forwards them.
    Publish {
        key: AttachmentKey,
        ports: Vec<HostPort>,
        reply: Reply<()>,
    },
    /// Records details, such as labels, that a runtime reports about a running container.
    Describe {
        key: AttachmentKey,
        about: Description,
    },
    /// Records the state of a container's health check.
    Health {
        key: AttachmentKey,
        is_unhealthy: bool,
    },
    /// Records how a container takes part in Services.
    Role {
        key: AttachmentKey,
        role: tartan_model::ServiceRole,
    },
    /// Updates the status of Docker or podman.
    Report(RuntimeReport),
    /// Compares an interface with its desired state.
    Check {
        /// The interface, and the state that the runtime expects.
        check: Check,
        netns: Option<OwnedFd>,
        reply: Reply<()>,
    },
}
