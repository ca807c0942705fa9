//! HostEndpoint: one or all of a node's network interfaces, as an endpoint that policies can select.

use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};
use tartan_model::{IfName, Name, NameError, ProtocolNumber};

use super::check::{Checked, Mistake};
use super::form::protocol;
use super::{Resource, ValueError, kind};
use crate::core_v1::NamedPort;
use crate::meta::nullable;
use crate::policy::Protocol;
use crate::written::unless_empty;

kind!(HostEndpointKind { HostEndpoint });

pub type HostEndpoint = Resource<HostEndpointKind, HostEndpointSpec>;

/// The node and interfaces that a HostEndpoint represents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct HostEndpointSpec {
    pub node: Name,
    /// The interface name, or `*` for all. If unset, the endpoint is the interface that has one of `expected_ips`.
    #[serde(default, deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub interface_name: Option<HostInterface>,
    /// The addresses that a rule matches when its selector selects this endpoint.
    #[serde(
        rename = "expectedIPs",
        default,
        deserialize_with = "nullable",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub expected_ips: Vec<IpAddr>,
    /// The Profiles that are evaluated after all policies, in this order.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub profiles: Vec<Name>,
    /// Named ports that rules can refer to.
    #[serde(default, deserialize_with = "named_ports", skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<NamedPort>,
}

/// The interfaces that a HostEndpoint covers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "String")]
pub enum HostInterface {
    /// All interfaces of the node, written as `*`.
    Every,
    Named(IfName),
}

impl FromStr for HostInterface {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        if text == "*" { Ok(HostInterface::Every) } else { text.parse().map(HostInterface::Named) }
    }
}

impl From<HostInterface> for String {
    fn from(interface: HostInterface) -> String {
        match interface {
            HostInterface::Every => "*".into(),
            HostInterface::Named(name) => name.into(),
        }
    }
}

#[derive(Deserialize)]
#[serde(try_from = "WrittenPort")]
struct Port(NamedPort);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenPort {
    name: String,
    #[serde(deserialize_with = "protocol::deserialize")]
    protocol: Option<ProtocolNumber>,
    port: u16,
}

impl TryFrom<WrittenPort> for Port {
    type Error = ValueError;
    fn try_from(written: WrittenPort) -> Result<Self, ValueError> {
        let protocol = match written.protocol {
            Some(ProtocolNumber(6)) => Protocol::Tcp,
            Some(ProtocolNumber(17)) => Protocol::Udp,
            Some(ProtocolNumber(132)) => Protocol::Sctp,
            other => {
                return Err(ValueError::WithoutPorts(other.map(ProtocolNumber::word).unwrap_or_default()));
            }
        };
        Ok(Port(NamedPort { name: written.name, protocol, port: written.port }))
    }
}

fn named_ports<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<NamedPort>, D::Error> {
    let ports: Option<Vec<Port>> = Option::deserialize(from)?;
    Ok(ports.unwrap_or_default().into_iter().map(|Port(port)| port).collect())
}

impl Checked for HostEndpoint {
    fn mistake(&self) -> Mistake {
        let has_no_interface = self.spec.interface_name.is_none() && self.spec.expected_ips.is_empty();
        has_no_interface
            .then(|| ("node", "no interface is selected: set interfaceName or expectedIPs".into()))
    }
}
