//! A Service, with the addresses that were assigned to it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Deserialize;
use tartan_dataplane::services::{Frontend, Host};
use tartan_model::{Family, NameError, ObjectName};
use tartan_objects::apiserver::KubeMeta;
use tartan_objects::service::{self, ServicePort, ServiceSpec};

use crate::load_balancer::{ADDRESSES, POOLS, metallb};

/// The labels with which kube-proxy ignores a Service, whatever their value. The first hands the Service to another
/// implementation than the cluster's default.
const IGNORED_LABELS: [&str; 2] =
    ["service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless"];

/// A Service. It is deserialized from an object of the Kubernetes API.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Served")]
pub struct Service {
    pub name: ObjectName,
    pub uid: String,
    /// The `resourceVersion`.
    pub version: String,
    /// The creation time in RFC 3339 format. If two Services want the same address or port, the older one gets it.
    pub created: String,
    /// The annotations that request LoadBalancer addresses.
    pub annotations: BTreeMap<String, String>,
    /// True if a label tells the cluster's default proxy not to serve the Service.
    pub is_ignored: bool,
    pub spec: ServiceSpec,
    pub ingress: Vec<Ingress>,
}

/// An entry of `status.loadBalancer.ingress`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ingress {
    /// The IP address, or `None` if the entry has a host name instead.
    pub address: Option<IpAddr>,
    /// True if the load balancer opens its own connections, so that nodes must not intercept the address.
    pub is_proxy: bool,
}

/// The way in which a frontend exposes a Service. If a frontend occurs twice, the earlier variant applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exposure {
    ClusterIp,
    NodePort,
    LoadBalancer,
    ExternalIp,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Served {
    metadata: KubeMeta,
    spec: ServiceSpec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    load_balancer: LoadBalancerStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LoadBalancerStatus {
    ingress: Option<Vec<ServedIngress>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServedIngress {
    ip: Option<String>,
    ip_mode: Option<String>,
}

impl TryFrom<Served> for Service {
    type Error = NameError;

    fn try_from(Served { metadata, mut spec, status }: Served) -> Result<Service, NameError> {
        if let Some(ranges) = metadata.annotations.get(service::SOURCE_RANGES_ANNOTATION) {
            spec.add_annotated_ranges(ranges);
        }
        let ingress = |served: ServedIngress| Ingress {
            address: served.ip.and_then(|address| address.parse().ok()),
            is_proxy: served.ip_mode.as_deref() == Some("Proxy"),
        };
        let is_read = |(key, _): &(String, String)| {
            key == ADDRESSES || metallb::is_annotation(key) || POOLS.iter().any(|(_, pools)| pools == key)
        };
        Ok(Service {
            name: format!("{}/{}", metadata.namespace, metadata.name).parse()?,
            uid: metadata.uid,
            version: metadata.resource_version,
            created: metadata.creation_timestamp,
            annotations: metadata.annotations.into_iter().filter(is_read).collect(),
            is_ignored: IGNORED_LABELS.iter().any(|label| metadata.labels.contains_key(*label)),
            spec,
            ingress: status.load_balancer.ingress.into_iter().flatten().map(ingress).collect(),
        })
    }
}

impl From<&service::Service> for Service {
    fn from(stored: &service::Service) -> Service {
        let written = &stored.metadata.annotations;
        let assigned =
            written.load_balancer_addresses.as_deref().and_then(|list| serde_json::from_str(list).ok());
        let assigned: Vec<IpAddr> = assigned.filter(|_| stored.spec.is_load_balancer()).unwrap_or_default();
        let [(_, ipv4), (_, ipv6)] = POOLS;
        let requests = [
            (ADDRESSES, &written.load_balancer_ips),
            (ipv4, &written.load_balancer_ipv4_pools),
            (ipv6, &written.load_balancer_ipv6_pools),
        ];
        Service {
            annotations: requests
                .into_iter()
                .filter_map(|(key, value)| Some((key.into(), value.clone()?)))
                .chain(metallb::stored_annotations(written))
                .collect(),
            ingress: assigned
                .into_iter()
                .map(|address| Ingress { address: Some(address), is_proxy: false })
                .collect(),
            is_ignored: IGNORED_LABELS.iter().any(|label| stored.metadata.labels.contains_key(*label)),
            ..Service::new(
                stored.metadata.object_name(),
                written.created.clone().unwrap_or_default(),
                stored.spec.clone(),
            )
        }
    }
}

impl Service {
    /// Returns a Service that does not come from Kubernetes.
    pub fn new(name: ObjectName, created: String, spec: ServiceSpec) -> Service {
        let (uid, version, annotations, ingress) = Default::default();
        Service { name, uid, version, created, annotations, is_ignored: false, spec, ingress }
    }

    pub(crate) fn is_from_kubernetes(&self) -> bool {
        !self.uid.is_empty()
    }

    pub fn namespace(&self) -> &str {
        self.name.namespace.as_ref().map_or("", |namespace| namespace.as_str())
    }

    /// Returns the value of an annotation, or `None` if it is missing or empty.
    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns the Service's address families, the primary one first.
    pub fn families(&self) -> Vec<Family> {
        // API servers before 1.20 have no `ipFamilies`.
        let of_addresses = || self.spec.addresses.iter().copied().map(Family::of).collect();
        Some(self.spec.families()).filter(|named| !named.is_empty()).unwrap_or_else(of_addresses)
    }

    /// Returns the addresses in `status.loadBalancer.ingress`.
    pub fn load_balancer_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.ingress.iter().filter_map(|ingress| ingress.address)
    }

    /// Lists the ports, as in `tcp port 80, udp port 53`.
    pub fn port_list(&self) -> String {
        let ports = self
            .spec
            .ports
            .iter()
            .map(|it| format!("{} port {}", tartan_model::Protocol::from(it.protocol), it.port));
        ports.collect::<Vec<_>>().join(", ")
    }

    pub fn external_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.spec.external_ips.iter().filter_map(|address| address.parse().ok())
    }

    /// Returns the Service's cluster IPs, external IPs and LoadBalancer addresses.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        self.spec
            .addresses
            .iter()
            .copied()
            .chain(self.external_ips())
            .chain(self.load_balancer_addresses())
            .collect()
    }

    /// Returns the frontends that nodes translate, each with the port that it leads to. A Service has frontends only in the
    /// families of its cluster IPs.
    pub fn frontends(&self) -> BTreeMap<Frontend, (Exposure, &ServicePort)> {
        let mut all = BTreeMap::new();
        if self.is_ignored {
            return all;
        }
        let has_family = |host: Host| self.spec.addresses.iter().any(|own| Family::of(*own) == host.family());
        let balanced = self.ingress.iter().filter(|it| !it.is_proxy && self.spec.is_load_balancer());
        let hosts =
            (self.spec.addresses.iter().map(|address| (Host::Address(*address), Exposure::ClusterIp)))
                .chain(Family::ALL.map(|family| (Host::Node(family), Exposure::NodePort)))
                .chain(balanced.filter_map(|it| Some((Host::Address(it.address?), Exposure::LoadBalancer))))
                .chain(self.external_ips().map(|address| (Host::Address(address), Exposure::ExternalIp)));
        for (host, exposure) in hosts.filter(|(host, _)| has_family(*host)) {
            for port in &self.spec.ports {
                let number = if exposure == Exposure::NodePort { port.node_port } else { port.port };
                if number != 0 {
                    all.entry(Frontend { host, protocol: port.protocol.into(), port: number })
                        .or_insert((exposure, port));
                }
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_service_with_a_label_that_kube_proxy_skips_has_no_frontends() {
        let count = |labels: Value| {
            let metadata = json!({"name": "web", "namespace": "shop", "labels": labels});
            let spec = json!({"clusterIP": "10.96.0.51", "ports": [{"port": 80}]});
            let object = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec});
            let served: Service = serde_json::from_value(object.clone()).unwrap();
            let stored: service::Service = serde_json::from_value(object).unwrap();
            [served.frontends().len(), Service::from(&stored).frontends().len()]
        };
        assert_eq!(count(json!({})), [1, 1]);
        assert_eq!(count(json!({"service.kubernetes.io/headless": ""})), [0, 0]);
        assert_eq!(count(json!({"service.kubernetes.io/service-proxy-name": "other"})), [0, 0]);
    }
}
