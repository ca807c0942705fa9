//! FelixConfiguration and KubeControllersConfiguration: the settings of Calico's own programs that Tartan reads.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use tartan_model::{Cidr, ProtocolNumber};

use super::check::Checked;
use super::form::net;
use super::{Resource, kind};

const TCP: u8 = 6;
const UDP: u8 = 17;

/// Calico's default inbound failsafe ports. A FelixConfiguration can replace them.
pub const DEFAULT_INBOUND: [(u8, u16); 9] = [
    (TCP, 22),
    (UDP, 68),
    (TCP, 179),
    (TCP, 2379),
    (TCP, 2380),
    (TCP, 5473),
    (TCP, 6443),
    (TCP, 6666),
    (TCP, 6667),
];

/// Calico's default outbound failsafe ports. A FelixConfiguration can replace them.
pub const DEFAULT_OUTBOUND: [(u8, u16); 9] = [
    (UDP, 53),
    (UDP, 67),
    (TCP, 179),
    (TCP, 2379),
    (TCP, 2380),
    (TCP, 5473),
    (TCP, 6443),
    (TCP, 6666),
    (TCP, 6667),
];

const ON_REQUEST: &str = "RequestedServicesOnly";

kind!(FelixConfigurationKind { FelixConfiguration });
kind!(KubeControllersConfigurationKind { KubeControllersConfiguration });

pub type FelixConfiguration = Resource<FelixConfigurationKind, FelixSpec>;
pub type KubeControllersConfiguration = Resource<KubeControllersConfigurationKind, KubeControllersSpec>;

/// The FelixConfiguration settings that Tartan supports. Other keys are ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FelixSpec {
    /// The failsafe ports for connections to nodes. Default: Calico's list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failsafe_inbound_host_ports: Option<Vec<FailsafePort>>,
    /// The failsafe ports for connections that nodes open. Default: Calico's list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failsafe_outbound_host_ports: Option<Vec<FailsafePort>>,
    /// `Disabled` makes nodes forward packets to unused addresses in the Service ranges that they announce.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_loop_prevention: Option<String>,
}

impl FelixSpec {
    /// Returns whether packets to unused Service addresses are dropped, or `None` if the setting is absent.
    pub fn prevents_service_loops(&self) -> Option<bool> {
        let value = self.service_loop_prevention.as_deref().filter(|value| !value.is_empty())?;
        Some(!value.eq_ignore_ascii_case("Disabled"))
    }
}

/// A node port that stays open regardless of policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailsafePort {
    /// Defaults to TCP.
    #[serde(default = "tcp", serialize_with = "word", deserialize_with = "protocol")]
    pub protocol: ProtocolNumber,
    pub port: u16,
    /// Restricts the exemption to remote addresses in this range.
    #[serde(default, deserialize_with = "net", skip_serializing_if = "Option::is_none")]
    pub net: Option<Cidr>,
}

/// The KubeControllersConfiguration settings that Tartan supports. Other keys are ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Value", into = "Value")]
pub struct KubeControllersSpec {
    /// True if `autoCreate` is enabled and `createDefaultHostEndpoint` is not disabled, both under
    /// `controllers.node.hostEndpoint`.
    pub creates_host_endpoints: bool,
    /// True if `controllers.loadBalancer.assignIPs` is `RequestedServicesOnly`. A Service then gets a LoadBalancer
    /// address only if it has Calico's `loadBalancerClass` or one of Calico's annotations.
    pub assigns_only_on_request: bool,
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
        let has_value = |key: &str, word: &str| {
            let value = written.pointer(&format!("/controllers/node/hostEndpoint/{key}"));
            value.and_then(Value::as_str) == Some(word)
        };
        let creates_host_endpoints =
            has_value("autoCreate", "Enabled") && !has_value("createDefaultHostEndpoint", "Disabled");
        let assigns = written.pointer("/controllers/loadBalancer/assignIPs").and_then(Value::as_str);
        KubeControllersSpec { creates_host_endpoints, assigns_only_on_request: assigns == Some(ON_REQUEST) }
    }
}

impl From<KubeControllersSpec> for Value {
    fn from(spec: KubeControllersSpec) -> Value {
        let word = if spec.creates_host_endpoints { "Enabled" } else { "Disabled" };
        let node = json!({"hostEndpoint": {"autoCreate": word}});
        match spec.assigns_only_on_request {
            true => json!({"controllers": {"node": node, "loadBalancer": {"assignIPs": ON_REQUEST}}}),
            false => json!({"controllers": {"node": node}}),
        }
    }
}

impl Checked for FelixConfiguration {}

impl Checked for KubeControllersConfiguration {}
