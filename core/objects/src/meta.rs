//! The metadata fields of Kubernetes objects that Tartan uses. The command line checks the other fields of files.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};
use tartan_model::{Name, NetworkName, ObjectName};
use thiserror::Error;

use crate::label::{LabelError, Labels, MAX_LABELS};

/// Maximum length in bytes of a recorded file name. Longer names lose their beginning.
const MAX_FILE: usize = 1024;

/// The metadata of a namespaced object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectMeta {
    pub name: Name,
    /// Defaults to `default`.
    #[serde(default = "default_namespace", deserialize_with = "namespace")]
    pub namespace: Name,
    #[serde(default, deserialize_with = "labels", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Annotations::is_empty")]
    pub annotations: Annotations,
}

/// The metadata of a Namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceMeta {
    /// The name, which Kubernetes requires to be an RFC 1123 label.
    #[serde(deserialize_with = "label")]
    pub name: Name,
    #[serde(default, deserialize_with = "labels", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Annotations::is_empty")]
    pub annotations: Annotations,
}

/// The metadata of a cluster-scoped object other than a Namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMeta {
    pub name: Name,
    #[serde(default, deserialize_with = "labels", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Annotations::is_empty")]
    pub annotations: Annotations,
}

/// Annotations that Tartan reads; all others are ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotations {
    /// The file and line that the object was applied from.
    #[serde(
        rename = "tartan.dev/applied-from",
        default,
        deserialize_with = "lenient",
        skip_serializing_if = "Option::is_none"
    )]
    pub applied_from: Option<Source>,
    /// The change that last wrote the policy, as a [`crate::change::ChangeMark`].
    #[serde(rename = "tartan.dev/change", default, skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
    /// The metadata that the user wrote, in an object that Calico has stored. Parsing a Calico object removes it.
    #[serde(rename = "projectcalico.org/metadata", default, skip_serializing_if = "Option::is_none")]
    pub calico_metadata: Option<String>,
    /// The name of a policy in Calico's CRDs, by which Felix sorts policies of equal order. Default: the object's name.
    #[serde(rename = "tartan.dev/stored-name", default, skip_serializing_if = "Option::is_none")]
    pub stored_name: Option<Name>,
    /// The pools from which pods get IPv4 addresses, in Calico's format: a JSON list.
    #[serde(rename = "cni.projectcalico.org/ipv4pools", default, skip_serializing_if = "Option::is_none")]
    pub ipv4_pools: Option<String>,
    /// The pools from which pods get IPv6 addresses, as a JSON list.
    #[serde(rename = "cni.projectcalico.org/ipv6pools", default, skip_serializing_if = "Option::is_none")]
    pub ipv6_pools: Option<String>,
    /// The fixed addresses that a pod requests, as a JSON list.
    #[serde(rename = "cni.projectcalico.org/ipAddrs", default, skip_serializing_if = "Option::is_none")]
    pub ip_addrs: Option<String>,
    /// Set by Istio when it injects a sidecar into a pod.
    #[serde(rename = "sidecar.istio.io/status", default, skip_serializing_if = "Option::is_none")]
    pub istio_sidecar: Option<String>,
    /// Whether Istio only logs what a policy would do.
    #[serde(rename = "istio.io/dry-run", default, skip_serializing_if = "Option::is_none")]
    pub istio_dry_run: Option<String>,
    /// The LoadBalancer addresses that a Service requests, as a JSON list.
    #[serde(rename = "projectcalico.org/loadBalancerIPs", default, skip_serializing_if = "Option::is_none")]
    pub load_balancer_ips: Option<String>,
    /// The pools from which a Service gets its IPv4 LoadBalancer address, as a JSON list.
    #[serde(rename = "projectcalico.org/ipv4pools", default, skip_serializing_if = "Option::is_none")]
    pub load_balancer_ipv4_pools: Option<String>,
    #[serde(rename = "projectcalico.org/ipv6pools", default, skip_serializing_if = "Option::is_none")]
    pub load_balancer_ipv6_pools: Option<String>,
    /// The older form of a Service's `loadBalancerSourceRanges`. Parsing a Service moves it there.
    #[serde(rename = "service.beta.kubernetes.io/load-balancer-source-ranges", default, skip_serializing)]
    pub source_ranges: Option<Box<str>>,
    /// MetalLB's annotations of a Service, under its current and its former prefix.
    #[serde(rename = "metallb.io/loadBalancerIPs", default, skip_serializing_if = "Option::is_none")]
    pub metallb_addresses: Option<Box<str>>,
    #[serde(rename = "metallb.io/address-pool", default, skip_serializing_if = "Option::is_none")]
    pub metallb_pool: Option<Box<str>>,
    #[serde(rename = "metallb.io/allow-shared-ip", default, skip_serializing_if = "Option::is_none")]
    pub metallb_sharing_key: Option<Box<str>>,
    #[serde(
        rename = "metallb.universe.tf/loadBalancerIPs",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub old_metallb_addresses: Option<Box<str>>,
    #[serde(rename = "metallb.universe.tf/address-pool", default, skip_serializing_if = "Option::is_none")]
    pub old_metallb_pool: Option<Box<str>>,
    #[serde(
        rename = "metallb.universe.tf/allow-shared-ip",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub old_metallb_sharing_key: Option<Box<str>>,
    /// A further name by which Services can request an IPPool. Several pools can have the same.
    #[serde(rename = "tartan.dev/pool-group", default, skip_serializing_if = "Option::is_none")]
    pub pool_group: Option<Box<str>>,
    /// The interfaces on which an IPPool's LoadBalancer addresses are announced, separated by commas, or `none`.
    #[serde(rename = "tartan.dev/announce-on", default, skip_serializing_if = "Option::is_none")]
    pub announce_on: Option<Box<str>>,
    /// A selector of the nodes that announce an IPPool's LoadBalancer addresses.
    #[serde(rename = "tartan.dev/announce-from", default, skip_serializing_if = "Option::is_none")]
    pub announce_from: Option<Box<str>>,
    /// When a Service was first applied, in RFC 3339 format. The agent writes it.
    #[serde(rename = "tartan.dev/created", default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// The LoadBalancer addresses that a Service has got, as a JSON list. The agent writes it.
    #[serde(rename = "tartan.dev/load-balancer-addresses", default, skip_serializing_if = "Option::is_none")]
    pub load_balancer_addresses: Option<String>,
}

/// The file and line at which an object begins, written as `FILE:LINE`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Source {
    /// The file name as the user gave it.
    pub file: String,
    /// The line, counted from 1.
    pub line: u64,
}

/// The error for a string that is not of the form `FILE:LINE`.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("expected FILE:LINE")]
pub struct InvalidSource;

impl Source {
    /// Returns a source position. Only the end of a very long file name is kept.
    pub fn new(file: &str, line: u64) -> Source {
        let mut start = file.len().saturating_sub(MAX_FILE);
        while !file.is_char_boundary(start) {
            start += 1;
        }
        Source { file: file.get(start..).unwrap_or_default().into(), line }
    }
}

impl FromStr for Source {
    type Err = InvalidSource;
    fn from_str(text: &str) -> Result<Source, InvalidSource> {
        let (file, line) = text.rsplit_once(':').ok_or(InvalidSource)?;
        Ok(Source::new(file, line.parse().map_err(|_| InvalidSource)?))
    }
}

impl TryFrom<String> for Source {
    type Error = InvalidSource;
    fn try_from(text: String) -> Result<Source, InvalidSource> {
        text.parse()
    }
}

impl From<Source> for String {
    fn from(source: Source) -> String {
        source.to_string()
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}

impl ObjectMeta {
    /// Returns `namespace/name`.
    pub fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    pub fn object_name(&self) -> ObjectName {
        ObjectName { namespace: Some(self.namespace.clone()), name: self.name.clone() }
    }
}

impl ClusterMeta {
    pub fn object_name(&self) -> ObjectName {
        ObjectName { namespace: None, name: self.name.clone() }
    }
}

/// Access to the metadata fields that all kinds share.
pub(crate) trait CommonMeta {
    fn object_name(&self) -> ObjectName;

    fn annotations(&self) -> Option<&Annotations> {
        None
    }

    fn annotations_mut(&mut self) -> Option<&mut Annotations> {
        None
    }

    fn namespace_mut(&mut self) -> Option<&mut Name> {
        None
    }
}

impl CommonMeta for ObjectMeta {
    fn object_name(&self) -> ObjectName {
        ObjectMeta::object_name(self)
    }

    fn annotations(&self) -> Option<&Annotations> {
        Some(&self.annotations)
    }

    fn annotations_mut(&mut self) -> Option<&mut Annotations> {
        Some(&mut self.annotations)
    }

    fn namespace_mut(&mut self) -> Option<&mut Name> {
        Some(&mut self.namespace)
    }
}

impl CommonMeta for ClusterMeta {
    fn object_name(&self) -> ObjectName {
        ClusterMeta::object_name(self)
    }

    fn annotations(&self) -> Option<&Annotations> {
        Some(&self.annotations)
    }

    fn annotations_mut(&mut self) -> Option<&mut Annotations> {
        Some(&mut self.annotations)
    }
}

impl CommonMeta for NamespaceMeta {
    fn object_name(&self) -> ObjectName {
        ObjectName { namespace: None, name: self.name.clone() }
    }

    fn annotations(&self) -> Option<&Annotations> {
        Some(&self.annotations)
    }

    fn annotations_mut(&mut self) -> Option<&mut Annotations> {
        Some(&mut self.annotations)
    }
}

impl Annotations {
    fn is_empty(&self) -> bool {
        *self == Annotations::default()
    }
}

/// Returns `default`, the namespace of objects that specify none.
pub fn default_namespace() -> Name {
    const DEFAULT: &str = "default";
    match DEFAULT.parse() {
        Ok(name) => name,
        Err(_) => unreachable!("a name"),
    }
}

/// Deserializes a namespace name, which must be an RFC 1123 label (Kubernetes, "Object Names and IDs"). `null` and the
/// empty string mean `default`.
fn namespace<'de, D: Deserializer<'de>>(from: D) -> Result<Name, D::Error> {
    let text: Option<String> = Option::deserialize(from)?;
    match text.filter(|text| !text.is_empty()) {
        Some(text) => checked_label(&text),
        None => Ok(default_namespace()),
    }
}

fn label<'de, D: Deserializer<'de>>(from: D) -> Result<Name, D::Error> {
    checked_label(&String::deserialize(from)?)
}

fn checked_label<E: serde::de::Error>(text: &str) -> Result<Name, E> {
    let label: NetworkName = text.parse().map_err(E::custom)?;
    label.as_str().parse().map_err(E::custom)
}

fn labels<'de, D: Deserializer<'de>>(from: D) -> Result<Labels, D::Error> {
    let labels: Labels = nullable(from)?;
    if labels.len() > MAX_LABELS { Err(serde::de::Error::custom(LabelError::Count)) } else { Ok(labels) }
}

/// Deserializes `null` as the type's default value.
pub fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Deserializes a [`Source`]. An invalid value is ignored, because a foreign annotation is no reason to reject the
/// object.
fn lenient<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Source>, D::Error> {
    let text: Option<String> = Option::deserialize(from)?;
    Ok(text.and_then(|text| text.parse().ok()))
}
