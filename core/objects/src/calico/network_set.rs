//! NetworkSet and GlobalNetworkSet: labeled address ranges, which policies select in the same way as endpoints.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, DomainPattern};

use super::check::Checked;
use super::form::nets;
use super::{NamespacedResource, Resource, kind};
use crate::meta::nullable;

kind!(NetworkSetKind { NetworkSet });
kind!(GlobalNetworkSetKind { GlobalNetworkSet });

pub type NetworkSet = NamespacedResource<NetworkSetKind, NetworkSetSpec>;
pub type GlobalNetworkSet = Resource<GlobalNetworkSetKind, NetworkSetSpec>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NetworkSetSpec {
    /// The set's address ranges, which may overlap.
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub nets: Vec<Cidr>,
    /// DNS names. They count only in egress rules that allow.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub allowed_egress_domains: Vec<DomainPattern>,
}

impl Checked for NetworkSet {}

impl Checked for GlobalNetworkSet {}
