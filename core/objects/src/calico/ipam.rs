//! IPReservation and IPAMConfiguration: reserved addresses, and the settings for allocating address blocks to nodes.

use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tartan_model::{AddressError, Cidr, InterfaceAddress};

use super::check::Checked;
use super::{GLOBAL, Resource};
use crate::meta::nullable;
use crate::written::Ignored;

/// Maximum value of `ipCooldownSeconds`.
const MAX_COOLDOWN: u16 = 1200;

pub type IpReservation = Resource<IpReservationKind, IpReservationSpec>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpReservationKind {
    #[serde(rename = "IPReservation")]
    IpReservation,
}

/// Addresses that are not assigned to pods automatically.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IpReservationSpec {
    #[serde(rename = "reservedCIDRs", deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub reserved_cidrs: Vec<ReservedRange>,
}

/// A reserved CIDR, which may also be written as a single address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ReservedRange(pub Cidr);

impl FromStr for ReservedRange {
    type Err = AddressError;
    fn from_str(text: &str) -> Result<Self, AddressError> {
        match text.parse::<IpAddr>() {
            Ok(address) => Ok(ReservedRange(Cidr::host(address))),
            Err(_) => Ok(ReservedRange(text.parse::<InterfaceAddress>()?.network())),
        }
    }
}

impl TryFrom<String> for ReservedRange {
    type Error = AddressError;
    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

pub type IpamConfiguration = Resource<IpamConfigurationKind, IpamConfigurationSpec>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpamConfigurationKind {
    #[serde(rename = "IPAMConfiguration", alias = "IPAMConfig")]
    IpamConfiguration,
}

/// Settings for allocating blocks to nodes and addresses to pods.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct IpamConfigurationSpec {
    /// Whether pods get addresses only from blocks of their own node. Otherwise nodes borrow addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strict_affinity: Option<bool>,
    /// Whether nodes claim new blocks when they need them. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_allocate_blocks: Option<bool>,
    /// Maximum number of blocks per node and address family. 0 means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_blocks_per_host: Option<u32>,
    /// The number of seconds before a released address can be assigned to another pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip_cooldown_seconds: Option<u16>,
    #[serde(rename = "kubeVirtVMAddressPersistence", skip_serializing)]
    kube_virt_vm_address_persistence: Ignored,
}

impl Checked for IpReservation {}

impl Checked for IpamConfiguration {
    fn mistake(&self) -> Option<(&'static str, String)> {
        let name = self.metadata.name.as_str();
        if name != GLOBAL {
            return Some(("name", format!("the name {name:?} has no effect: use default")));
        }
        let is_long = self.spec.ip_cooldown_seconds.is_some_and(|seconds| seconds > MAX_COOLDOWN);
        is_long.then(|| ("ipCooldownSeconds", format!("expected at most {MAX_COOLDOWN} seconds")))
    }
}
