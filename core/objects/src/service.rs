//! Kubernetes Services, which policy rules can refer to, and their backends.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::calico::{Checked, NamespacedResource, kind};
use crate::core_v1::CoreVersion;
use crate::meta::nullable;
use crate::policy::{PolicyError, Ports, Protocol, is_port_name, port_number};
use crate::written::{NumberOrText, Whole};

kind!(ServiceKind { Service });

pub type Service = NamespacedResource<ServiceKind, ServiceSpec, CoreVersion>;

/// The fields of a Service that policies use. Other keys are ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WrittenSpec")]
pub struct ServiceSpec {
    /// The labels that select the backend pods. If empty, the Service's endpoints are managed externally.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub selector: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<ServicePort>,
    /// The cluster IPs. Empty for a headless Service.
    #[serde(rename = "clusterIPs", skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "WrittenPort", into = "WrittenPort")]
pub struct ServicePort {
    pub protocol: Protocol,
    /// The port on the Service's own addresses. It is 0 in objects that were stored before this field existed.
    pub port: u16,
    /// The target port on the backend pods, by number or name.
    pub target: Ports,
}

/// A backend endpoint of a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backend {
    pub address: IpAddr,
    /// The IP protocol number, or 0 if the Service has no ports and only the address is known.
    pub protocol: u8,
    /// The backend's port, or `None` for all ports of the protocol.
    pub port: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WrittenSpec {
    #[serde(deserialize_with = "nullable")]
    selector: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    ports: Vec<ServicePort>,
    /// API servers before 1.20 have only this field, not `clusterIPs`. The string `None` means no address.
    #[serde(rename = "clusterIP")]
    cluster_ip: Option<String>,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Option<Vec<String>>,
}

impl From<WrittenSpec> for ServiceSpec {
    fn from(written: WrittenSpec) -> ServiceSpec {
        let WrittenSpec { selector, ports, cluster_ip, cluster_ips } = written;
        let addresses = cluster_ips.unwrap_or_else(|| cluster_ip.into_iter().collect());
        let addresses = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        ServiceSpec { selector, ports, addresses }
    }
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct WrittenPort {
    protocol: Option<Protocol>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<Whole>,
    #[serde(skip_serializing_if = "Option::is_none")]
    target_port: Option<NumberOrText>,
}

impl TryFrom<WrittenPort> for ServicePort {
    type Error = PolicyError;

    /// The target port defaults to the Service's own port.
    fn try_from(written: WrittenPort) -> Result<Self, PolicyError> {
        let number = |port: i64| port_number(port).map(|port| Ports::Range(port, port));
        let port = written.port.map_or(Ok(0), |Whole(port)| port_number(port))?;
        let target = match written.target_port {
            Some(NumberOrText::Number(port)) if port != 0 => number(port)?,
            Some(NumberOrText::Text(name)) if is_port_name(&name) => Ports::Named(name),
            Some(NumberOrText::Text(name)) if !name.is_empty() => return Err(PolicyError::port(&name)),
            _ => number(port.into())?,
        };
        Ok(ServicePort { protocol: written.protocol.unwrap_or_default(), port, target })
    }
}

impl From<ServicePort> for WrittenPort {
    fn from(port: ServicePort) -> WrittenPort {
        let target_port = match port.target {
            Ports::Range(port, _) => Some(NumberOrText::Number(port.into())),
            Ports::Named(name) => Some(NumberOrText::Text(name)),
            Ports::All => None,
        };
        let own = Some(port.port).filter(|port| *port != 0);
        WrittenPort { protocol: Some(port.protocol), port: own.map(|port| Whole(port.into())), target_port }
    }
}

impl Checked for Service {}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn service_ports_map_to_target_ports() {
        let ports = json!([
            {"name": "http", "port": 80, "targetPort": 8080, "nodePort": 30080},
            {"port": 53, "protocol": "UDP", "targetPort": "dns"},
            {"port": 443},
        ]);
        let spec = json!({"clusterIP": "10.96.0.7", "selector": {"app": "web"}, "ports": ports});
        let spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        let targets: Vec<Ports> = spec.ports.iter().map(|port| port.target.clone()).collect();
        assert_eq!(targets, [Ports::Range(8080, 8080), Ports::Named("dns".into()), Ports::Range(443, 443)]);
        assert_eq!(spec.ports.iter().map(|port| port.port).collect::<Vec<_>>(), [80, 53, 443]);
        let written = serde_json::to_value(&spec).unwrap();
        assert_eq!(serde_json::from_value::<ServiceSpec>(written).unwrap(), spec);
        assert!(serde_json::from_value::<ServicePort>(json!({"targetPort": "no port"})).is_err());
        assert!(serde_json::from_value::<ServicePort>(json!({})).is_err());
        let stored = json!({"protocol": "TCP", "targetPort": 80});
        let stored: ServicePort = serde_json::from_value(stored).unwrap();
        assert_eq!((stored.port, stored.target), (0, Ports::Range(80, 80)), "the older stored format");
    }

    #[test]
    fn a_service_has_addresses_unless_it_is_headless() {
        let addresses = |spec: serde_json::Value| {
            let spec: ServiceSpec = serde_json::from_value(spec).unwrap();
            spec.addresses.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let both = json!({"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7", "fd00:96::7"]});
        assert_eq!(addresses(both), ["10.96.0.7", "fd00:96::7"]);
        assert_eq!(addresses(json!({"clusterIP": "10.96.0.7"})), ["10.96.0.7"]);
        assert_eq!(addresses(json!({"clusterIP": "None", "clusterIPs": ["None"]})), [""; 0]);
        assert_eq!(addresses(json!({"type": "ExternalName", "clusterIP": ""})), [""; 0]);
    }
}
