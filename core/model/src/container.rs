//! Containers whose runtimes (Docker, Podman) request interfaces without CNI.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::{Cidr, Name, ServiceRole};

/// The addresses at which each node answers DNS queries for container names, one per family: link-local (RFC 3927) and unique
/// local (RFC 4193).
pub const NAME_SERVERS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 1, 53)),
    IpAddr::V6(Ipv6Addr::new(0xfd74, 0x6172, 0x7461, 0x6e, 0, 0, 0, 0x53)),
];

/// Maximum number of names that a container can have in addition to its pod name.
pub const MAX_NAMES: usize = 16;
/// Maximum number of extra addresses and ranges of one interface.
pub const MAX_EXTRA_ADDRESSES: usize = 256;

/// A container runtime that requests interfaces without CNI.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// Docker, through Tartan's network driver.
    Docker,
    /// Podman 5 or later, through Tartan's netavark plugin.
    Podman,
}

/// The properties that a Docker or Podman container has in addition to those of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Container {
    pub runtime: Runtime,
    /// Additional names of the container, at most [`MAX_NAMES`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<Name>,
    /// True if the runtime has not yet reported the container's labels, which policies need to select the container.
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
    #[serde(default, skip_serializing_if = "OtherNetworks::is_none")]
    pub other_networks: OtherNetworks,
}

/// The networks that a container has in addition to the network of one interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OtherNetworks {
    #[default]
    None,
    /// Further networks of Tartan, or networks that the runtime has not described yet.
    Tartan,
    /// At least one network of another driver, in which no policy applies.
    Foreign,
}

impl OtherNetworks {
    /// Classifies a container that is in `all` networks, of which `of_tartan` use Tartan's driver.
    pub fn of(all: usize, of_tartan: usize) -> OtherNetworks {
        if all <= 1 {
            OtherNetworks::None
        } else if all > of_tartan {
            OtherNetworks::Foreign
        } else {
            OtherNetworks::Tartan
        }
    }

    pub fn is_none(&self) -> bool {
        *self == OtherNetworks::None
    }
}

impl Container {
    /// Returns a container without further names or options.
    pub fn new(runtime: Runtime) -> Container {
        Container {
            runtime,
            names: Vec::new(),
            awaits_labels: false,
            is_unhealthy: false,
            is_internal: false,
            extra_addresses: Vec::new(),
            ordinal: 0,
            role: ServiceRole::default(),
            other_networks: OtherNetworks::None,
        }
    }

    /// Returns the role by which all nodes select the interface for Services.
    ///
    /// An internal interface serves only the Services that its containers declare.
    pub fn effective_role(&self) -> Cow<'_, ServiceRole> {
        if !self.is_internal {
            return Cow::Borrowed(&self.role);
        }
        let mut replicas = self.role.replicas.clone();
        replicas.extend(self.role.as_replica(self.is_unhealthy));
        Cow::Owned(ServiceRole { replicas, is_internal: true, ..ServiceRole::default() })
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u8) -> bool {
    *number == 0
}
