//! Kubernetes Services and their backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tartan_model::{Cidr, Family};

use crate::calico::{Checked, NamespacedResource, Version, kind};
use crate::core_v1::CoreVersion;
use crate::label::{Labels, shorten};
use crate::meta::{Annotations, nullable};
use crate::policy::{PolicyError, Ports, Protocol, is_port_name, port_number};
use crate::written::{NumberOrText, Whole};

kind!(ServiceKind { Service });

pub type Service = NamespacedResource<ServiceKind, ServiceSpec, CoreVersion>;

/// The older form of `loadBalancerSourceRanges`, with commas between the ranges.
pub const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The affinity timeout if none is set, and the longest that Kubernetes allows, in seconds.
const DEFAULT_AFFINITY_SECONDS: u32 = 10_800;
const MAX_AFFINITY_SECONDS: u32 = 86_400;

/// The fields of a Service that Tartan uses. Other keys are ignored. Enumerations are kept as text, so that a value from
/// a later release of Kubernetes does not make the Service unreadable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "camelCase", default)]
pub struct ServiceSpec {
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The labels that select the backend pods. If empty, the Service's endpoints are managed externally.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub selector: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<ServicePort>,
    /// The cluster IPs. Empty for a headless Service.
    #[serde(rename = "clusterIPs", deserialize_with = "addresses", skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// `clusterIP`, if it is not an address. `None` is Kubernetes' word for a headless Service.
    #[serde(rename = "clusterIP", skip_serializing_if = "Option::is_none")]
    pub no_address: Option<String>,
    #[serde(rename = "externalIPs", deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub external_ips: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub ip_families: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip_family_policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub internal_traffic_policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_traffic_policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_affinity: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_affinity_config: Option<AffinityConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_check_node_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allocate_load_balancer_node_ports: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publish_not_ready_addresses: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_balancer_class: Option<String>,
    #[serde(rename = "loadBalancerIP", skip_serializing_if = "Option::is_none")]
    pub load_balancer_ip: Option<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub load_balancer_source_ranges: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AffinityConfig {
    #[serde(rename = "clientIP", deserialize_with = "nullable")]
    client_ip: ClientIpConfig,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClientIpConfig {
    timeout_seconds: Option<u32>,
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "WrittenPort", into = "WrittenPort")]
pub struct ServicePort {
    /// The name by which EndpointSlices refer to the port. It may be empty.
    pub name: String,
    pub protocol: Protocol,
    /// The port on the Service's own addresses. It is 0 in objects that were stored before this field existed.
    pub port: u16,
    /// The port on the addresses of nodes, or 0.
    pub node_port: u16,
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

fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpAddr>, D::Error> {
    let texts: Vec<String> = nullable(deserializer)?;
    Ok(texts.iter().filter_map(|address| address.parse().ok()).collect())
}

impl Serialize for ServiceSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        ServiceSpec::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for ServiceSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ServiceSpec, D::Error> {
        let mut spec = ServiceSpec::deserialize(deserializer)?;
        // Files, and API servers before 1.20, may have only `clusterIP`.
        let first = spec.no_address.as_ref().and_then(|text| text.parse::<IpAddr>().ok());
        spec.no_address.take_if(|text| text.is_empty() || first.is_some());
        spec.addresses.extend(first.filter(|_| spec.addresses.is_empty()));
        Ok(spec)
    }
}

impl Version<ServiceSpec> for CoreVersion {
    fn convert(
        &mut self,
        spec: &mut ServiceSpec,
        _: &mut Labels,
        annotations: &mut Annotations,
    ) -> Result<(), String> {
        if let Some(ranges) = annotations.source_ranges.take() {
            spec.add_annotated_ranges(&ranges);
        }
        Ok(())
    }
}

impl ServiceSpec {
    /// Takes the value of [`SOURCE_RANGES_ANNOTATION`]. As in Kubernetes (`GetLoadBalancerSourceRanges`), the field wins.
    pub fn add_annotated_ranges(&mut self, ranges: &str) {
        if self.load_balancer_source_ranges.is_empty() && !ranges.trim().is_empty() {
            self.load_balancer_source_ranges =
                ranges.split(',').map(|range| range.trim().to_owned()).collect();
        }
    }

    /// Returns true if `served` differs only by the values that an API server fills in.
    pub fn is_served_as(&self, served: &ServiceSpec) -> bool {
        let mut served = served.clone();
        for (own, filled, default) in [
            (&self.kind, &mut served.kind, "ClusterIP"),
            (&self.ip_family_policy, &mut served.ip_family_policy, "SingleStack"),
            (&self.internal_traffic_policy, &mut served.internal_traffic_policy, "Cluster"),
            (&self.external_traffic_policy, &mut served.external_traffic_policy, "Cluster"),
            (&self.session_affinity, &mut served.session_affinity, "None"),
        ] {
            filled.take_if(|value| own.is_none() && value == default);
        }
        served
            .allocate_load_balancer_node_ports
            .take_if(|is_on| *is_on && self.allocate_load_balancer_node_ports.is_none());
        served.health_check_node_port.take_if(|_| self.health_check_node_port.is_none());
        served.session_affinity_config.take_if(|_| self.session_affinity_config.is_none());
        if self.addresses.is_empty() {
            served.addresses.clear();
        }
        if self.ip_families.is_empty() {
            served.ip_families.clear();
        }
        for (own, filled) in self.ports.iter().zip(&mut served.ports) {
            if own.node_port == 0 {
                filled.node_port = 0;
            }
        }
        *self == served
    }

    /// Returns the families that `ipFamilies` lists, the primary one first.
    pub fn families(&self) -> Vec<Family> {
        self.ip_families.iter().map(|name| if name == "IPv6" { Family::Ipv6 } else { Family::Ipv4 }).collect()
    }

    /// Returns true if the Service is meant to have no address.
    pub fn is_headless(&self) -> bool {
        self.no_address.as_deref() == Some("None") || self.kind.as_deref() == Some("ExternalName")
    }

    pub fn is_load_balancer(&self) -> bool {
        self.kind.as_deref() == Some("LoadBalancer")
    }

    /// Returns true if each port gets a node port, even if it requests none.
    pub fn needs_node_ports(&self) -> bool {
        (self.is_load_balancer() || self.kind.as_deref() == Some("NodePort"))
            && self.allocate_load_balancer_node_ports != Some(false)
    }

    pub fn is_internally_local(&self) -> bool {
        self.internal_traffic_policy.as_deref() == Some("Local")
    }

    pub fn is_externally_local(&self) -> bool {
        self.external_traffic_policy.as_deref() == Some("Local")
    }

    /// Returns the timeout of session affinity, or `None` if the Service has none.
    pub fn affinity_seconds(&self) -> Option<u32> {
        let configured = self.session_affinity_config.and_then(|config| config.client_ip.timeout_seconds);
        (self.session_affinity.as_deref() == Some("ClientIP"))
            .then(|| configured.unwrap_or(DEFAULT_AFFINITY_SECONDS))
    }

    /// Returns the valid ranges of `loadBalancerSourceRanges`.
    pub fn source_ranges(&self) -> impl Iterator<Item = Cidr> {
        self.load_balancer_source_ranges.iter().filter_map(|text| source_range(text))
    }

    /// Returns the first mistake for which an API server would reject the Service.
    pub fn problem(&self) -> Option<String> {
        let words: [(&str, &Option<String>, &[&str]); 5] = [
            ("type", &self.kind, &["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"]),
            (
                "ipFamilyPolicy",
                &self.ip_family_policy,
                &["SingleStack", "PreferDualStack", "RequireDualStack"],
            ),
            ("internalTrafficPolicy", &self.internal_traffic_policy, &["Cluster", "Local"]),
            ("externalTrafficPolicy", &self.external_traffic_policy, &["Cluster", "Local"]),
            ("sessionAffinity", &self.session_affinity, &["None", "ClientIP"]),
        ];
        let invalid = |key: &str, value: &str, expected: &str| {
            format!("spec.{key} has {:?}; use {expected}", shorten(value))
        };
        let word = |(key, value, allowed): &(&str, &Option<String>, &[&str])| {
            value
                .as_deref()
                .filter(|value| !allowed.contains(value))
                .map(|value| invalid(key, value, &allowed.join(" or ")))
        };
        let in_list = |key: &str, all: &[String], expected: &str, is_valid: fn(&str) -> bool| {
            all.iter().find(|value| !is_valid(value)).map(|value| invalid(key, value, expected))
        };
        let distinct: BTreeSet<(Protocol, u16)> =
            self.ports.iter().map(|port| (port.protocol, port.port)).collect();
        let is_external = self.is_load_balancer() || self.kind.as_deref() == Some("NodePort");
        let node_ports = Vec::from_iter(
            self.ports.iter().filter(|it| it.node_port != 0).map(|it| (it.protocol, it.node_port)),
        );
        let rules = [
            (
                is_external && self.is_headless(),
                "a Service with clusterIP: None cannot have the type NodePort or LoadBalancer",
            ),
            (self.ports.iter().any(|port| port.port == 0), "each entry of spec.ports needs a port"),
            (
                BTreeSet::from_iter(&node_ports).len() < node_ports.len(),
                "spec.ports has the same nodePort and protocol twice",
            ),
            (self.ports.is_empty() && !self.is_headless(), "spec.ports is empty; list the Service's ports"),
            (distinct.len() < self.ports.len(), "spec.ports has the same port and protocol twice"),
            (
                !is_external && self.ports.iter().any(|port| port.node_port != 0),
                "nodePort needs the type NodePort or LoadBalancer",
            ),
            (
                self.affinity_seconds().is_some_and(|it| !(1..=MAX_AFFINITY_SECONDS).contains(&it)),
                "timeoutSeconds must be from 1 to 86400",
            ),
        ];
        (words.iter().find_map(word))
            .or_else(|| {
                in_list("clusterIP", self.no_address.as_slice(), "an IP address or None", |it| it == "None")
            })
            .or_else(|| {
                in_list("ipFamilies", &self.ip_families, "IPv4 or IPv6", |it| ["IPv4", "IPv6"].contains(&it))
            })
            .or_else(|| {
                in_list("externalIPs", &self.external_ips, "an address of other hosts", |it| {
                    it.parse::<IpAddr>()
                        .is_ok_and(|it| !it.is_loopback() && !it.is_unspecified() && !it.is_multicast())
                })
            })
            .or_else(|| {
                in_list("loadBalancerSourceRanges", &self.load_balancer_source_ranges, "a CIDR", |it| {
                    source_range(it).is_some()
                })
            })
            .or_else(|| rules.iter().find(|(is_broken, _)| *is_broken).map(|(_, message)| (*message).into()))
    }
}

/// Parses a range as Kubernetes does, which tolerates spaces and host bits.
fn source_range(text: &str) -> Option<Cidr> {
    let (address, length) = text.trim().split_once('/')?;
    Cidr::containing(address.parse().ok()?, length.parse().ok()?)
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct WrittenPort {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    protocol: Option<Protocol>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<Whole>,
    #[serde(skip_serializing_if = "Option::is_none")]
    target_port: Option<NumberOrText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    node_port: Option<Whole>,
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
        let node_port = written
            .node_port
            .filter(|Whole(port)| *port != 0)
            .map_or(Ok(0), |Whole(port)| port_number(port))?;
        let (name, protocol) = (written.name.unwrap_or_default(), written.protocol.unwrap_or_default());
        Ok(ServicePort { name, protocol, port, node_port, target })
    }
}

impl From<ServicePort> for WrittenPort {
    fn from(port: ServicePort) -> WrittenPort {
        let target_port = match port.target {
            Ports::Range(port, _) => Some(NumberOrText::Number(port.into())),
            Ports::Named(name) => Some(NumberOrText::Text(name)),
            Ports::All => None,
        };
        let number = |port: u16| (port != 0).then(|| Whole(port.into()));
        let name = Some(port.name).filter(|name| !name.is_empty());
        WrittenPort {
            name,
            protocol: Some(port.protocol),
            port: number(port.port),
            target_port,
            node_port: number(port.node_port),
        }
    }
}

impl Checked for Service {}

/// The keys that Kubernetes defines for a Service's `spec`, separated by spaces.
pub const SPEC_KEYS: &str = "allocateLoadBalancerNodePorts clusterIP clusterIPs externalIPs externalName externalTrafficPolicy \
    healthCheckNodePort internalTrafficPolicy ipFamilies ipFamilyPolicy loadBalancerClass loadBalancerIP loadBalancerSourceRanges \
    ports publishNotReadyAddresses selector sessionAffinity sessionAffinityConfig topologyKeys trafficDistribution type";
/// The keys that Kubernetes defines for a Service's port.
pub const PORT_KEYS: &str = "appProtocol name nodePort port protocol targetPort";

/// Returns the keys below one key of `spec`, or that key itself, that Kubernetes does not define either.
pub(crate) fn unknown_keys<'a>(key: &'a str, value: &'a serde_json::Value) -> Vec<&'a str> {
    let lacks = |known: &str, key: &str| known.split(' ').all(|it| it != key);
    let ports = value.as_array().filter(|_| key == "ports").into_iter().flatten();
    let of_ports =
        ports.filter_map(serde_json::Value::as_object).flat_map(|port| port.keys()).map(String::as_str);
    of_ports.filter(|key| lacks(PORT_KEYS, key)).chain(lacks(SPEC_KEYS, key).then_some(key)).collect()
}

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
    fn the_annotation_restricts_clients_unless_the_field_does() {
        let ranges = |spec: serde_json::Value| {
            let metadata = json!({"name": "web", "annotations": {SOURCE_RANGES_ANNOTATION: "192.0.2.0/24, 2001:db8::/32"}});
            let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec});
            let stored = json!(serde_json::from_value::<Service>(service).unwrap());
            stored["spec"]["loadBalancerSourceRanges"].clone()
        };
        assert_eq!(ranges(json!({})), json!(["192.0.2.0/24", "2001:db8::/32"]));
        assert_eq!(ranges(json!({"loadBalancerSourceRanges": ["10.0.0.0/8"]})), json!(["10.0.0.0/8"]));
    }

    #[test]
    fn only_the_values_of_the_api_server_may_differ_from_a_served_service() {
        let spec = |spec: serde_json::Value| serde_json::from_value::<ServiceSpec>(spec).unwrap();
        let served = spec(json!({
            "type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "nodePort": 30080}], "clusterIP": "10.96.0.7",
            "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "sessionAffinity": "None", "externalTrafficPolicy": "Cluster",
        }));
        let file = json!({"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80}]});
        assert!(spec(file.clone()).is_served_as(&served));
        for key in ["type", "selector"] {
            let mut edited = file.clone();
            edited[key].take();
            assert!(!spec(edited).is_served_as(&served), "{key}");
        }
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
