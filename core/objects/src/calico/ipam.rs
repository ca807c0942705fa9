//! IPReservation and IPAMConfiguration: which addresses pods never get, and how nodes get blocks.

use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tartan_model::{AddressError, Cidr, InterfaceAddress};

use super::check::Checked;
use super::{GLOBAL, Resource};
use crate::meta::nullable;
use crate::written::Ignored;

/// The longest time that a released address may rest, in seconds.
const MAX_COOLDOWN: u16 = 1200;

/// An IPReservation.
pub type IpReservation = Resource<IpReservationKind, IpReservationSpec>;

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpReservationKind {
    /// Addresses that pods do not get.
    #[serde(rename = "IPReservation")]
    IpReservation,
}

/// Addresses that pods do not get.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IpReservationSpec {
    /// These ranges.
    #[serde(rename = "reservedCIDRs", deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub reserved_cidrs: Vec<ReservedRange>,
}

/// A range, also written as a single address.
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

/// An IPAMConfiguration.
pub type IpamConfiguration = Resource<IpamConfigurationKind, IpamConfigurationSpec>;

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpamConfigurationKind {
    /// How nodes get blocks, and pods addresses.
    #[serde(rename = "IPAMConfiguration")]
    IpamConfiguration,
}

/// How nodes get blocks, and pods addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct IpamConfigurationSpec {
    /// Whether pods get addresses only from blocks of their own node. Otherwise nodes borrow addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strict_affinity: Option<bool>,
    /// Whether nodes get new blocks when they need them; they do unless given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_allocate_blocks: Option<bool>,
    /// The most blocks of a family that a node gets; 0 stands for any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_blocks_per_host: Option<u32>,
    /// For how many seconds no pod gets an address that another has released.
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
