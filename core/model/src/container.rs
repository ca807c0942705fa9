//! Containers whose runtimes ask for interfaces without CNI.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::{Cidr, Name, ServiceRole, ServiceState};

/// The addresses at which each node answers questions for containers' names, one a family: link-local (RFC 3927) and unique
/// local (RFC 4193).
pub const NAME_SERVERS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 1, 53)),
    IpAddr::V6(Ipv6Addr::new(0xfd74, 0x6172, 0x7461, 0x6e, 0, 0, 0, 0x53)),
];

/// The most names of a container beside that of its pod.
pub const MAX_NAMES: usize = 16;
/// Maximum number of extra addresses and ranges of one interface.
pub const MAX_EXTRA_ADDRESSES: usize = 256;

/// A container runtime that asks for interfaces without CNI.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// Docker, by its network driver.
    Docker,
    /// podman from release 5 on, by its netavark plugin.
    Podman,
}

/// What is known of a container beside its pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Container {
    /// Its runtime.
    pub runtime: Runtime,
    /// Its other names, at most [`MAX_NAMES`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<Name>,
    /// Its runtime has not told its labels yet, by which policies select it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_labels: bool,
    /// True if the container has a health check that has failed, or has not passed yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unhealthy: bool,
    /// True if the interface exchanges packets only within its network (`--internal`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_internal: bool,
    /// Ranges from which the container may send in addition to its assigned addresses. They do not overlap.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extra_addresses: Vec<Cidr>,
    /// Distinguishes the interfaces of one container, whose gateways and route metrics must differ. The agent assigns it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ordinal: u8,
    #[serde(default, skip_serializing_if = "ServiceRole::is_unknown")]
    pub role: ServiceRole,
}

impl Container {
    /// Returns a container without further names or options.
    pub const fn new(runtime: Runtime) -> Container {
        Container {
            runtime,
            names: Vec::new(),
            awaits_labels: false,
            is_unhealthy: false,
            is_internal: false,
            extra_addresses: Vec::new(),
            ordinal: 0,
            role: ServiceRole { state: ServiceState::Unknown, inherited: Vec::new(), declaration: None },
        }
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u8) -> bool {
    *number == 0
}
