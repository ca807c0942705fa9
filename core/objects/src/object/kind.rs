//! The kinds of objects, and the words for them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tartan_model::PolicyObjectKind;
use thiserror::Error;

use crate::label::shorten;
use crate::network::API_VERSION;

const CALICO: &str = "projectcalico.org/v3";
/// The group under which Kubernetes stores Calico's objects.
const CALICO_STORED: &str = "crd.projectcalico.org";

/// The kinds of objects that people write. As text it is the kind's name; that of Calico's NetworkPolicy has its group behind it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum ObjectKind {
    /// A network of the cluster.
    ClusterNetwork,
    /// What pods of a namespace may receive and send.
    NetworkPolicy,
    /// A namespace.
    Namespace,
    /// A pod.
    Pod,
    /// A service account.
    ServiceAccount,
    /// How nodes speak BGP.
    BgpConfiguration,
    /// BGP sessions of nodes.
    BgpPeer,
    /// Rules for routes of BGP.
    BgpFilter,
    /// A node's labels, and its part in BGP.
    Node,
    /// A range that pods get addresses from.
    IpPool,
    /// Addresses that pods do not get.
    IpReservation,
    /// How nodes get blocks, and pods addresses.
    IpamConfiguration,
    /// What else policies are made of.
    Policy(PolicyObjectKind),
}

/// A text that is no kind of objects.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0:?} is no kind of objects that this release knows")]
pub struct NoKind(String);

impl ObjectKind {
    /// Every kind.
    pub const ALL: [ObjectKind; 27] = [
        ObjectKind::ClusterNetwork,
        ObjectKind::NetworkPolicy,
        ObjectKind::Namespace,
        ObjectKind::Pod,
        ObjectKind::ServiceAccount,
        ObjectKind::BgpConfiguration,
        ObjectKind::BgpPeer,
        ObjectKind::BgpFilter,
        ObjectKind::Node,
        ObjectKind::IpPool,
        ObjectKind::IpReservation,
        ObjectKind::IpamConfiguration,
        ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy),
        ObjectKind::Policy(PolicyObjectKind::GlobalNetworkPolicy),
        ObjectKind::Policy(PolicyObjectKind::StagedNetworkPolicy),
        ObjectKind::Policy(PolicyObjectKind::StagedGlobalNetworkPolicy),
        ObjectKind::Policy(PolicyObjectKind::StagedKubernetesNetworkPolicy),
        ObjectKind::Policy(PolicyObjectKind::Tier),
        ObjectKind::Policy(PolicyObjectKind::NetworkSet),
        ObjectKind::Policy(PolicyObjectKind::GlobalNetworkSet),
        ObjectKind::Policy(PolicyObjectKind::HostEndpoint),
        ObjectKind::Policy(PolicyObjectKind::Profile),
        ObjectKind::Policy(PolicyObjectKind::ClusterNetworkPolicy),
        ObjectKind::Policy(PolicyObjectKind::Service),
        ObjectKind::Policy(PolicyObjectKind::FelixConfiguration),
        ObjectKind::Policy(PolicyObjectKind::KubeControllersConfiguration),
        ObjectKind::Policy(PolicyObjectKind::AuthorizationPolicy),
    ];

    /// The kind that a word on the command line means: its name, its plural or what kubectl shortens it to, in any case, also
    /// with a dot and the group behind it.
    pub fn from_word(word: &str) -> Option<ObjectKind> {
        let word = word.to_ascii_lowercase();
        let has = |kind: &ObjectKind, word: &str| kind.words().contains(&word);
        let with_group = || {
            let (word, group) = word.split_once('.')?;
            let is_it = |kind: &ObjectKind| kind.is_of(group) && (has(kind, word) || kind.is_called(word));
            ObjectKind::ALL.into_iter().find(is_it)
        };
        ObjectKind::ALL.into_iter().find(|kind| has(kind, &word)).or_else(with_group)
    }

    /// The kind of an object by its `apiVersion`, as far as it names one, and its `kind`. Kinds of other groups are none, though
    /// they may have the same names.
    pub fn of(api_version: Option<&str>, kind: &str) -> Option<ObjectKind> {
        let group = api_version.map(group);
        let is_of_group = |known: &ObjectKind| group.is_none_or(|group| known.is_of(group));
        ObjectKind::ALL.into_iter().find(|known| known.name() == kind && is_of_group(known))
    }

    /// The words for it on the command line, the usual one first, and then its plural.
    pub const fn words(self) -> &'static [&'static str] {
        match self {
            ObjectKind::ClusterNetwork => &["clusternetwork", "clusternetworks"],
            ObjectKind::NetworkPolicy => &["networkpolicy", "networkpolicies", "netpol"],
            ObjectKind::Namespace => &["namespace", "namespaces", "ns"],
            ObjectKind::Pod => &["pod", "pods", "po"],
            ObjectKind::ServiceAccount => &["serviceaccount", "serviceaccounts", "sa"],
            ObjectKind::BgpConfiguration => {
                &["bgpconfiguration", "bgpconfigurations", "bgpconfig", "bgpconfigs"]
            }
            ObjectKind::BgpPeer => &["bgppeer", "bgppeers", "bgpp"],
            ObjectKind::BgpFilter => &["bgpfilter", "bgpfilters"],
            ObjectKind::Node => &["node", "nodes", "no"],
            ObjectKind::IpPool => &["ippool", "ippools"],
            ObjectKind::IpReservation => &["ipreservation", "ipreservations"],
            ObjectKind::IpamConfiguration => {
                &["ipamconfiguration", "ipamconfigurations", "ipamconfig", "ipamconfigs"]
            }
            ObjectKind::Policy(kind) => kind.words(),
        }
    }

    /// Whether objects of this kind live in namespaces.
    pub const fn is_namespaced(self) -> bool {
        match self {
            ObjectKind::ClusterNetwork
            | ObjectKind::Namespace
            | ObjectKind::BgpConfiguration
            | ObjectKind::BgpPeer
            | ObjectKind::BgpFilter
            | ObjectKind::Node
            | ObjectKind::IpPool
            | ObjectKind::IpReservation
            | ObjectKind::IpamConfiguration => false,
            ObjectKind::NetworkPolicy | ObjectKind::Pod | ObjectKind::ServiceAccount => true,
            ObjectKind::Policy(kind) => kind.is_namespaced(),
        }
    }

    /// The value of `kind` in its objects.
    pub const fn name(self) -> &'static str {
        match self {
            ObjectKind::ClusterNetwork => "ClusterNetwork",
            ObjectKind::NetworkPolicy => "NetworkPolicy",
            ObjectKind::Namespace => "Namespace",
            ObjectKind::Pod => "Pod",
            ObjectKind::ServiceAccount => "ServiceAccount",
            ObjectKind::BgpConfiguration => "BGPConfiguration",
            ObjectKind::BgpPeer => "BGPPeer",
            ObjectKind::BgpFilter => "BGPFilter",
            ObjectKind::Node => "Node",
            ObjectKind::IpPool => "IPPool",
            ObjectKind::IpReservation => "IPReservation",
            ObjectKind::IpamConfiguration => "IPAMConfiguration",
            ObjectKind::Policy(kind) => kind.kind(),
        }
    }

    /// The value of `apiVersion` in its objects.
    pub const fn api_version(self) -> &'static str {
        match self {
            ObjectKind::ClusterNetwork => API_VERSION,
            ObjectKind::NetworkPolicy => "networking.k8s.io/v1",
            ObjectKind::Namespace | ObjectKind::Pod | ObjectKind::ServiceAccount => "v1",
            ObjectKind::BgpConfiguration
            | ObjectKind::BgpPeer
            | ObjectKind::BgpFilter
            | ObjectKind::Node
            | ObjectKind::IpPool
            | ObjectKind::IpReservation
            | ObjectKind::IpamConfiguration => CALICO,
            ObjectKind::Policy(kind) => kind.api_version(),
        }
    }

    /// The generation of kinds that it belongs to. Agents that publish a lower one leave its objects alone.
    pub const fn generation(self) -> u32 {
        match self {
            ObjectKind::Policy(PolicyObjectKind::AuthorizationPolicy) => 2,
            ObjectKind::Policy(_) => 1,
            _ => 0,
        }
    }

    fn is_of(self, other: &str) -> bool {
        let own = group(self.api_version());
        own == other || own == group(CALICO) && other == CALICO_STORED
    }

    /// Whether it has this name in its group, in lower case, as one or as many.
    fn is_called(self, word: &str) -> bool {
        let plural = matches!(self, ObjectKind::Policy(kind) if kind.plural() == word);
        plural || self.name().eq_ignore_ascii_case(word)
    }
}

/// The group of an API version; empty for Kubernetes' first one.
fn group(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy) => "NetworkPolicy.projectcalico.org",
            kind => kind.name(),
        })
    }
}

impl FromStr for ObjectKind {
    type Err = NoKind;
    fn from_str(text: &str) -> Result<Self, NoKind> {
        let kind = ObjectKind::ALL.into_iter().find(|kind| kind.to_string() == text);
        kind.ok_or_else(|| NoKind(shorten(text)))
    }
}

impl TryFrom<String> for ObjectKind {
    type Error = NoKind;
    fn try_from(text: String) -> Result<Self, NoKind> {
        text.parse()
    }
}

impl From<ObjectKind> for String {
    fn from(kind: ObjectKind) -> String {
        kind.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_told_from_all_others() {
        let kinds = PolicyObjectKind::ALL.map(ObjectKind::Policy);
        assert!(kinds.iter().all(|kind| ObjectKind::ALL.contains(kind)));
        for kind in ObjectKind::ALL {
            assert_eq!(kind.to_string().parse(), Ok(kind));
            assert_eq!(ObjectKind::of(Some(kind.api_version()), kind.name()), Some(kind));
            assert!(kind.words().iter().all(|word| ObjectKind::from_word(word) == Some(kind)), "{kind}");
        }
    }

    #[test]
    fn two_groups_have_a_network_policy() {
        let calicos = Some(ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy));
        let kubernetes = Some(ObjectKind::NetworkPolicy);
        for (version, expected) in [
            (None, kubernetes),
            (Some("networking.k8s.io/v1"), kubernetes),
            (Some("projectcalico.org/v3"), calicos),
            (Some("crd.projectcalico.org/v1"), calicos),
            (Some("cilium.io/v2"), None),
        ] {
            assert_eq!(ObjectKind::of(version, "NetworkPolicy"), expected, "{version:?}");
        }
        for (word, expected) in [
            ("networkpolicy", kubernetes),
            ("networkpolicies.networking.k8s.io", kubernetes),
            ("NetworkPolicy.projectcalico.org", calicos),
            ("networkpolicy.crd.projectcalico.org", calicos),
            ("tiers.projectcalico.org", Some(ObjectKind::Policy(PolicyObjectKind::Tier))),
            ("tiers.example.com", None),
        ] {
            assert_eq!(ObjectKind::from_word(word), expected, "{word}");
        }
        assert_eq!(ObjectKind::of(Some("serving.knative.dev/v1"), "Service"), None);
        assert_eq!(ObjectKind::of(Some("v1"), "Node"), None, "that one is Kubernetes' own");
    }
}
