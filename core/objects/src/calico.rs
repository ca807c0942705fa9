//! Objects of Calico's API, `projectcalico.org/v3`, which Calico stores in Kubernetes as `crd.projectcalico.org/v1`.
//! Complete objects that were exported from a cluster are accepted.

mod addresses;
mod check;
mod configuration;
mod felix;
mod felix_settings;
mod filter;
mod form;
mod host_endpoint;
mod ipam;
mod network_set;
mod node;
mod peer;
mod policy;
mod pool;
mod profile;
mod rule;
mod stored;
mod tier;
mod value;

use serde::{Deserialize, Serialize};

use crate::meta::{ClusterMeta, ObjectMeta};
use crate::written::{Ignored, OrEmpty};

pub use addresses::AddressAnnotations;
pub(crate) use check::{Checked, Mistake, refusal, refusal_in_file};
pub use check::{Diagnostic, Treatment, difference, warnings};
pub use configuration::{
    Aggregation, BgpConfiguration, BgpConfigurationKind, BgpConfigurationSpec, GLOBAL, NODE_PREFIX,
    NamedCommunity, PrefixAdvertisement, ServiceRange,
};
pub use felix::{
    DEFAULT_INBOUND, DEFAULT_OUTBOUND, FailsafePort, FelixConfiguration, FelixConfigurationKind, FelixSpec,
    KubeControllersConfiguration, KubeControllersConfigurationKind, KubeControllersSpec,
};
pub use felix_settings::is_felix_default;
pub use filter::{
    BgpFilter, BgpFilterKind, BgpFilterSpec, CommunityMatch, FilterAction, FilterOperation, FilterRule,
    MatchOperator, PeerType, PrefixLength, RouteSource,
};
pub(crate) use form::nets;
pub use host_endpoint::{HostEndpoint, HostEndpointKind, HostEndpointSpec, HostInterface};
pub use ipam::{
    IpReservation, IpReservationKind, IpReservationSpec, IpamConfiguration, IpamConfigurationKind,
    IpamConfigurationSpec, ReservedRange,
};
pub use network_set::{GlobalNetworkSet, GlobalNetworkSetKind, NetworkSet, NetworkSetKind, NetworkSetSpec};
pub use node::{CalicoNode, CalicoNodeKind, CalicoNodeSpec, NodeBgp};
pub use peer::{BgpPeer, BgpPeerKind, BgpPeerSpec, NextHopMode, ReversePeering};
pub use policy::{
    CalicoNetworkPolicy, CalicoNetworkPolicyKind, CalicoPolicySpec, GlobalNetworkPolicy,
    GlobalNetworkPolicyKind, OmitsTypes, StagedAction, StagedGlobalNetworkPolicy,
    StagedGlobalNetworkPolicyKind, StagedKubernetesNetworkPolicy, StagedKubernetesNetworkPolicyKind,
    StagedKubernetesSpec, StagedNetworkPolicy, StagedNetworkPolicyKind,
};
pub use pool::{AllowedUse, AssignmentMode, IpPool, IpPoolKind, IpPoolSpec, LoadBalancerPool, TunnelMode};
pub use profile::{Profile, ProfileKind, ProfileSpec};
pub use rule::{
    CalicoRule, EntityRule, HttpMatch, HttpPath, IcmpMatch, RuleAction, RuleMetadata, ServiceAccountMatch,
};
pub use stored::{METADATA_ANNOTATION, PolicyVersion, STORED_VERSION, StoredMetadata, Version};
pub use tier::{Tier, TierKind, TierSpec};
pub use value::{AsNumber, CommunityValue, ObjectSelector, PeerAddress, RestartTime, ValueError};

/// The API version of Calico's kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CalicoVersion {
    /// Also accepts the name under which Kubernetes stores the objects.
    #[serde(rename = "projectcalico.org/v3", alias = "crd.projectcalico.org/v1")]
    V3,
}

/// A cluster-scoped object with kind `K`, spec `S` and API version `V`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    rename_all = "camelCase",
    try_from = "Written<K, S, V, ClusterMeta>",
    bound(deserialize = "K: Deserialize<'de>, S: Deserialize<'de>, V: Deserialize<'de> + Version<S>")
)]
pub struct Resource<K, S, V = CalicoVersion> {
    pub api_version: V,
    pub kind: K,
    pub metadata: ClusterMeta,
    pub spec: S,
}

/// A namespaced object with kind `K`, spec `S` and API version `V`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    rename_all = "camelCase",
    try_from = "Written<K, S, V, ObjectMeta>",
    bound(deserialize = "K: Deserialize<'de>, S: Deserialize<'de>, V: Deserialize<'de> + Version<S>")
)]
pub struct NamespacedResource<K, S, V = CalicoVersion> {
    pub api_version: V,
    pub kind: K,
    pub metadata: ObjectMeta,
    pub spec: S,
}

#[derive(Deserialize)]
#[serde(
    rename_all = "camelCase",
    deny_unknown_fields,
    bound(
        deserialize = "K: Deserialize<'de>, S: Deserialize<'de>, V: Deserialize<'de>, M: Deserialize<'de>"
    )
)]
struct Written<K, S, V, M> {
    api_version: V,
    kind: K,
    metadata: M,
    /// A missing or `null` spec is parsed as an empty one.
    spec: OrEmpty<S>,
    /// Ignored. API servers add this field.
    #[serde(default, rename = "status")]
    _status: Ignored,
}

impl<K, S, V: Version<S>> TryFrom<Written<K, S, V, ClusterMeta>> for Resource<K, S, V> {
    type Error = String;
    fn try_from(written: Written<K, S, V, ClusterMeta>) -> Result<Self, String> {
        let Written { mut api_version, kind, mut metadata, spec: OrEmpty(mut spec), .. } = written;
        api_version.convert(&mut spec, &mut metadata.labels, &mut metadata.annotations)?;
        Ok(Resource { api_version, kind, metadata, spec })
    }
}

impl<K, S, V: Version<S>> TryFrom<Written<K, S, V, ObjectMeta>> for NamespacedResource<K, S, V> {
    type Error = String;
    fn try_from(written: Written<K, S, V, ObjectMeta>) -> Result<Self, String> {
        let Written { mut api_version, kind, mut metadata, spec: OrEmpty(mut spec), .. } = written;
        api_version.convert(&mut spec, &mut metadata.labels, &mut metadata.annotations)?;
        Ok(NamespacedResource { api_version, kind, metadata, spec })
    }
}

/// Defines the type of an object's `kind` field: an enum that accepts only one value.
macro_rules! kind {
    ($name:ident { $kind:ident }) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $name {
            $kind,
        }
    };
}
pub(crate) use kind;
