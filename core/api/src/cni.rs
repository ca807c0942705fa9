//! The input of the CNI plugin, for versions 0.3.1 to 1.1.0 of the specification (https://www.cni.dev/docs/spec/).

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tartan_model::{Family, InterfaceAddress, ListName, NetworkName};
use tartan_objects::meta::nullable;
use thiserror::Error;

use crate::capability::{BandwidthEntry, PortMapping};
pub use crate::prev::{Dns, ListedInterface, PrevError, PrevResult};
pub use crate::request::{Add, Added, AddedIp, AddedRoute, Check, Del, Gc, Interface};

/// Maximum number of labels on a container.
pub const MAX_LABELS: usize = tartan_objects::label::MAX_LABELS;
/// Maximum length of a label key in bytes. As in Kubernetes, this allows a 253-byte prefix, a slash and a 63-byte name.
pub const MAX_LABEL_KEY: usize = 317;
/// Maximum length of a label value in bytes.
pub const MAX_LABEL_VALUE: usize = 63;
/// Maximum size of the network configuration that the plugin reads from standard input: 1 MiB.
pub const MAX_CONFIG: usize = 1 << 20;

/// A version of the CNI specification that the plugin supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Version {
    /// The oldest supported version. It has plugin chains.
    #[serde(rename = "0.3.1")]
    V0_3_1,
    /// Adds the CHECK command, and passes the previous result to the DEL command.
    #[serde(rename = "0.4.0")]
    V0_4_0,
    /// Removes the IP version field from the addresses in a result.
    #[serde(rename = "1.0.0")]
    V1_0_0,
    /// Adds the GC and STATUS commands, and the MTU of interfaces.
    #[serde(rename = "1.1.0")]
    V1_1_0,
}

impl Version {
    /// All supported versions, oldest first.
    pub const ALL: [Version; 4] = [Version::V0_3_1, Version::V0_4_0, Version::V1_0_0, Version::V1_1_0];
    pub const NEWEST: Version = Version::V1_1_0;

    pub const fn as_str(self) -> &'static str {
        match self {
            Version::V0_3_1 => "0.3.1",
            Version::V0_4_0 => "0.4.0",
            Version::V1_0_0 => "1.0.0",
            Version::V1_1_0 => "1.1.0",
        }
    }

    /// Parses a version string. Returns `None` if the plugin does not support the version.
    pub fn from_text(text: &str) -> Option<Version> {
        Version::ALL.into_iter().find(|version| version.as_str() == text)
    }
}

/// The keys of the network configuration that the plugin reads. Other keys belong to the runtime or to other plugins.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NetConf {
    /// The CNI version that the runtime uses.
    pub cni_version: Version,
    /// The name of the network in the runtime's CNI configuration.
    pub name: ListName,
    /// The name of the plugin's executable.
    #[serde(rename = "type")]
    pub plugin: String,
    /// The agent's socket.
    #[serde(default = "NetConf::default_socket")]
    pub socket: String,
    /// The ClusterNetwork to attach to.
    #[serde(default = "NetConf::default_network")]
    pub network: NetworkName,
    /// Makes the CNI STATUS command succeed regardless of the agent's state. Kubernetes evicts the running pods of a
    /// node whose plugin is not ready.
    #[serde(default)]
    pub always_ready: bool,
    /// Extra arguments, as defined by the CNI conventions.
    #[serde(default)]
    pub args: Args,
    /// The values that the runtime passes for the capabilities that the configuration declares.
    #[serde(default)]
    pub runtime_config: RuntimeConfig,
    /// The configuration of an IPAM plugin. It is rejected if set, because the agent assigns addresses itself.
    #[serde(default)]
    pub ipam: Value,
    /// The containers' DNS settings, which the plugin passes on in its result.
    #[serde(default)]
    pub dns: Option<Dns>,
    /// The result of the previous plugins in the chain.
    #[serde(default)]
    pub prev_result: Option<PrevResult>,
}

impl NetConf {
    /// Returns the default path of the agent's socket.
    pub fn default_socket() -> String {
        crate::rpc::SOCKET.into()
    }

    fn default_network() -> NetworkName {
        #[allow(clippy::unwrap_used, reason = "a constant that the tests parse")]
        "default".parse().unwrap()
    }

    /// Returns the addresses requested in `args.cni.ips` and `runtimeConfig.ips`, at most one per IP family. A prefix
    /// length is accepted but ignored, because the agent chooses it.
    ///
    /// # Errors
    /// Fails if an address is invalid, or if two different addresses have the same family.
    pub fn ips(&self) -> Result<Vec<IpAddr>, IpsError> {
        let mut ips: BTreeMap<Family, IpAddr> = BTreeMap::new();
        for text in self.args.cni.ips.iter().chain(&self.runtime_config.ips) {
            let ip = read_ip(text).ok_or_else(|| IpsError::Invalid(text.chars().take(64).collect()))?;
            match ips.insert(Family::of(ip), ip) {
                Some(other) if other != ip => return Err(IpsError::SameFamily(other, ip)),
                _ => {}
            }
        }
        Ok(ips.into_values().collect())
    }
}

fn read_ip(text: &str) -> Option<IpAddr> {
    let with_length = |text: &str| text.parse::<InterfaceAddress>().map(|ip| ip.address()).ok();
    text.parse().ok().or_else(|| with_length(text))
}

/// An invalid request for static addresses.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum IpsError {
    #[error("ips: {0:?} is not an address; write it as in 10.244.0.9 or fd00::9")]
    Invalid(String),
    #[error("ips: {0} and {1} are requested, but an interface has one address per IP family; remove one")]
    SameFamily(IpAddr, IpAddr),
}

/// The `args` key of the network configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Args {
    /// The arguments that apply to all plugins.
    #[serde(default)]
    pub cni: CniArgs,
}

/// The `args.cni` key of the network configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct CniArgs {
    #[serde(default)]
    pub labels: Vec<Label>,
    /// The static addresses requested for the container.
    #[serde(default)]
    pub ips: Vec<String>,
}

/// The keys of `runtimeConfig` that affect the plugin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RuntimeConfig {
    /// The static addresses requested for the container (capability `ips`).
    #[serde(default)]
    pub ips: Vec<String>,
    /// The host ports to forward to the container (capability `portMappings`).
    #[serde(default, deserialize_with = "nullable")]
    pub port_mappings: Vec<PortMapping>,
    /// The bandwidth limits (capability `bandwidth`).
    #[serde(default, deserialize_with = "nullable")]
    pub bandwidth: BandwidthEntry,
    /// The MAC address requested for the container (capability `mac`).
    #[serde(default)]
    pub mac: Option<String>,
    /// The ranges to allocate addresses from. They are rejected if set, because the ClusterNetwork defines the ranges.
    #[serde(default)]
    pub ip_ranges: Value,
}

/// A label in the format of the CNI conventions.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Label {
    pub key: String,
    #[serde(default)]
    pub value: String,
}

/// A violation of the limits on the number or length of labels.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LabelError {
    #[error("args.cni.labels has {0} labels, at most {MAX_LABELS} are allowed")]
    Count(usize),
    #[error("args.cni.labels has a key of {0} bytes: expected 1 to {MAX_LABEL_KEY} bytes")]
    Key(usize),
    #[error("args.cni.labels has a value of {bytes} bytes for {key}: the maximum is {MAX_LABEL_VALUE}")]
    Value {
        /// The key of the label whose value is too long.
        key: String,
        bytes: usize,
    },
}

impl CniArgs {
    /// Returns the labels as a map. If a key occurs twice, the last value wins.
    ///
    /// # Errors
    /// Fails if there are more than [`MAX_LABELS`] labels, if a key is empty, or if a key or value is too long.
    pub fn label_map(&self) -> Result<BTreeMap<String, String>, LabelError> {
        if self.labels.len() > MAX_LABELS {
            return Err(LabelError::Count(self.labels.len()));
        }
        self.labels.iter().map(Label::checked).collect()
    }
}

impl Label {
    fn checked(&self) -> Result<(String, String), LabelError> {
        let (key, value) = (self.key.clone(), self.value.clone());
        if key.is_empty() || key.len() > MAX_LABEL_KEY {
            Err(LabelError::Key(key.len()))
        } else if value.len() > MAX_LABEL_VALUE {
            Err(LabelError::Value { key, bytes: value.len() })
        } else {
            Ok((key, value))
        }
    }
}
