//! NetworkSet and GlobalNetworkSet: ranges with labels, which policies select as they select endpoints.

use serde::{Deserialize, Serialize};
use tartan_model::Cidr;

use super::check::Checked;
use super::form::nets;
use super::{NamespacedResource, Resource, kind};

kind!(NetworkSetKind { NetworkSet });
kind!(GlobalNetworkSetKind { GlobalNetworkSet });

/// A NetworkSet.
pub type NetworkSet = NamespacedResource<NetworkSetKind, NetworkSetSpec>;
/// A GlobalNetworkSet.
pub type GlobalNetworkSet = Resource<GlobalNetworkSetKind, NetworkSetSpec>;

/// Ranges of a network set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NetworkSetSpec {
    /// The ranges, which may overlap.
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub nets: Vec<Cidr>,
}

impl Checked for NetworkSet {}

impl Checked for GlobalNetworkSet {}
