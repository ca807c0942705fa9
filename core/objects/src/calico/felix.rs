//! What is read of Calico's own configuration: the failsafe ports of nodes, and whether every node is a host endpoint.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use tartan_model::{Cidr, ProtocolNumber};

use super::check::Checked;
use super::form::net;
use super::{Resource, kind};

kind!(FelixConfigurationKind { FelixConfiguration });
kind!(KubeControllersConfigurationKind { KubeControllersConfiguration });

/// A FelixConfiguration.
pub type FelixConfiguration = Resource<FelixConfigurationKind, FelixSpec>;
/// A KubeControllersConfiguration.
pub type KubeControllersConfiguration = Resource<KubeControllersConfigurationKind, KubeControllersSpec>;

/// The ports of host endpoints that no policy closes. Other keys are passed over.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FelixSpec {
    /// Those that others may call; Calico's unless given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failsafe_inbound_host_ports: Option<Vec<FailsafePort>>,
    /// Those that nodes may call; Calico's unless given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failsafe_outbound_host_ports: Option<Vec<FailsafePort>>,
}

/// A port that no policy closes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailsafePort {
    /// The protocol; TCP unless given.
    #[serde(default = "tcp", serialize_with = "word", deserialize_with = "protocol")]
    pub protocol: ProtocolNumber,
    /// The port.
    pub port: u16,
    /// Only for these addresses at the other end.
    #[serde(default, deserialize_with = "net", skip_serializing_if = "Option::is_none")]
    pub net: Option<Cidr>,
}

/// Whether every node is a host endpoint without an object that says so. Other keys are passed over.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Value", into = "Value")]
pub struct KubeControllersSpec {
    /// `controllers.node.hostEndpoint.autoCreate`, unless `createDefaultHostEndpoint` beside it is off.
    pub creates_host_endpoints: bool,
}

fn tcp() -> ProtocolNumber {
    ProtocolNumber(6)
}

fn word<S: Serializer>(protocol: &ProtocolNumber, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&protocol.word())
}

fn protocol<'de, D: Deserializer<'de>>(from: D) -> Result<ProtocolNumber, D::Error> {
    Ok(super::form::protocol::deserialize(from)?.unwrap_or_else(tcp))
}

impl From<Value> for KubeControllersSpec {
    fn from(written: Value) -> KubeControllersSpec {
        let says = |key: &str, word: &str| {
            let value = written.pointer(&format!("/controllers/node/hostEndpoint/{key}"));
            value.and_then(Value::as_str) == Some(word)
        };
        let creates_host_endpoints =
            says("autoCreate", "Enabled") && !says("createDefaultHostEndpoint", "Disabled");
        KubeControllersSpec { creates_host_endpoints }
    }
}

impl From<KubeControllersSpec> for Value {
    fn from(spec: KubeControllersSpec) -> Value {
        let word = if spec.creates_host_endpoints { "Enabled" } else { "Disabled" };
        json!({"controllers": {"node": {"hostEndpoint": {"autoCreate": word}}}})
    }
}

impl Checked for FelixConfiguration {}

impl Checked for KubeControllersConfiguration {}
