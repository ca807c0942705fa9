//! Parses Services and their endpoints, and computes the Service addresses that this node announces individually over
//! BGP. With `externalTrafficPolicy: Local`, only nodes with a ready endpoint accept external traffic, so only they
//! announce the Service's addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;
use tartan_decide::ServiceAddresses;
use tartan_model::{Family, ProtocolNumber};
use tartan_objects::apiserver::KubeMeta;
use tartan_objects::policy::Protocol;
use tartan_objects::service::Backend;

/// The label with the name of the Service that an EndpointSlice belongs to.
const SERVICE: &str = "kubernetes.io/service-name";

/// The fields of a Service that Tartan uses.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    metadata: KubeMeta,
    spec: ServiceSpec,
    status: ServiceStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceSpec {
    #[serde(rename = "type")]
    kind: Option<String>,
    load_balancer_class: Option<String>,
    #[serde(rename = "loadBalancerIP")]
    load_balancer_ip: Option<String>,
    ip_families: Option<Vec<String>>,
    external_traffic_policy: Option<String>,
    /// The fallback for API servers before 1.20, which lack `clusterIPs`.
    #[serde(rename = "clusterIP")]
    cluster_ip: Option<String>,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Option<Vec<String>>,
    #[serde(rename = "externalIPs")]
    external_ips: Option<Vec<String>>,
    ports: Option<Vec<ServicePort>>,
}

/// A port of a Service. It maps to the endpoint port with the same name. The name can be empty or missing if the
/// Service has only one port.
#[derive(Deserialize)]
struct ServicePort {
    #[serde(default)]
    name: Option<String>,
    #[serde(default)]
    protocol: Option<Protocol>,
    port: u16,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: LoadBalancer,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Option<Vec<Ingress>>,
}

#[derive(Deserialize)]
struct Ingress {
    #[serde(default)]
    ip: Option<String>,
}

/// An EndpointSlice, or an Endpoints object from an older API server.
#[derive(Deserialize)]
pub(super) struct ServiceEndpoints {
    metadata: KubeMeta,
    #[serde(default)]
    endpoints: Option<Vec<SliceEndpoint>>,
    #[serde(default)]
    ports: Option<Vec<EndpointPort>>,
    #[serde(default)]
    subsets: Option<Vec<Subset>>,
}

/// A port that applies to all endpoints of a slice or subset. If `port` is `None`, it stands for all ports.
#[derive(Deserialize)]
struct EndpointPort {
    #[serde(default)]
    name: Option<String>,
    #[serde(default)]
    port: Option<u16>,
    #[serde(default)]
    protocol: Option<Protocol>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SliceEndpoint {
    #[serde(default)]
    addresses: Option<Vec<String>>,
    #[serde(default)]
    node_name: Option<String>,
    #[serde(default)]
    conditions: EndpointConditions,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EndpointConditions {
    /// `None` means ready.
    ready: Option<bool>,
}

/// A subset of an Endpoints object. `addresses` has the ready endpoints.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subset {
    #[serde(default)]
    addresses: Option<Vec<SubsetAddress>>,
    #[serde(default)]
    not_ready_addresses: Option<Vec<SubsetAddress>>,
    #[serde(default)]
    ports: Option<Vec<EndpointPort>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SubsetAddress {
    #[serde(default)]
    ip: String,
    #[serde(default)]
    node_name: Option<String>,
}

impl Service {
    /// Returns the Service's namespace and name.
    pub(super) fn name(&self) -> (&str, &str) {
        (&self.metadata.namespace, &self.metadata.name)
    }

    pub(super) fn uid(&self) -> &str {
        &self.metadata.uid
    }

    pub(super) fn version(&self) -> &str {
        &self.metadata.resource_version
    }

    /// Returns the creation time in RFC 3339 format.
    pub(super) fn created(&self) -> &str {
        &self.metadata.creation_timestamp
    }

    /// Returns the value of an annotation, or `None` if it is missing or empty.
    pub(super) fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(super) fn is_load_balancer(&self) -> bool {
        self.spec.kind.as_deref() == Some("LoadBalancer")
    }

    pub(super) fn class(&self) -> Option<&str> {
        self.spec.load_balancer_class.as_deref()
    }

    pub(super) fn requested_address(&self) -> Option<&str> {
        self.spec.load_balancer_ip.as_deref().filter(|address| !address.is_empty())
    }

    /// Returns the Service's address families, the primary one first.
    pub(super) fn families(&self) -> Vec<Family> {
        let of = |is_ipv6| if is_ipv6 { Family::Ipv6 } else { Family::Ipv4 };
        match &self.spec.ip_families {
            Some(families) => families.iter().map(|family| of(family == "IPv6")).collect(),
            // API servers before 1.20 have no `ipFamilies`.
            None => vec![of(self.spec.cluster_ip.as_ref().is_some_and(|address| address.contains(':')))],
        }
    }

    /// Returns the addresses in `status.loadBalancer.ingress`, with `None` for each entry that is a host name.
    pub(super) fn ingress(&self) -> impl Iterator<Item = Option<IpAddr>> {
        self.status.load_balancer.ingress.iter().flatten().map(|ingress| ingress.ip.as_ref()?.parse().ok())
    }

    /// Returns the Service's ports, formatted like `tcp port 80`.
    pub(super) fn ports(&self) -> Vec<String> {
        let ports = self.spec.ports.iter().flatten();
        ports.map(|port| format!("{} port {}", port.protocol(), port.port)).collect()
    }

    pub(super) fn has_port(&self, protocol: ProtocolNumber, port: u16) -> bool {
        self.port(protocol, port).is_some()
    }

    fn port(&self, protocol: ProtocolNumber, port: u16) -> Option<&ServicePort> {
        let mut ports = self.spec.ports.iter().flatten();
        ports.find(|own| own.port == port && own.protocol() == protocol)
    }

    /// Returns the ready endpoints behind this address and port, or `None` if the Service has no such port.
    pub(super) fn targets(
        &self,
        (address, port): (IpAddr, u16),
        protocol: ProtocolNumber,
        endpoints: &[ServiceEndpoints],
    ) -> Option<BTreeSet<SocketAddr>> {
        let own = self.port(protocol, port)?;
        let (namespace, name) = self.name();
        let service = format!("{namespace}/{name}");
        let endpoints = endpoints.iter().filter(|endpoints| endpoints.service() == service);
        let own = own.name.as_deref().unwrap_or_default();
        let ready = endpoints.flat_map(|endpoints| endpoints.ready(own));
        let same_family = ready.filter(|target| target.address.is_ipv4() == address.is_ipv4());
        let target = |target: Backend| SocketAddr::new(target.address, target.port.unwrap_or(port));
        Some(same_family.map(target).collect())
    }

    /// Returns the addresses that nodes may announce individually: all addresses of a Service with
    /// `externalTrafficPolicy: Local`, and only the load balancer addresses of any other.
    fn announced_addresses(&self) -> ServiceAddresses {
        match self.spec.external_traffic_policy.as_deref() {
            Some("Local") => ServiceAddresses { local: self.addresses(), ..ServiceAddresses::default() },
            _ => ServiceAddresses {
                load_balancers: self.ingress().flatten().collect(),
                ..ServiceAddresses::default()
            },
        }
    }

    /// Returns the Service's cluster IPs, external IPs and load balancer addresses.
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        let ServiceSpec { cluster_ip, cluster_ips, external_ips, .. } = &self.spec;
        let ingress = self.status.load_balancer.ingress.iter().flatten().filter_map(|it| it.ip.as_ref());
        let of_cluster = cluster_ip.iter().chain(cluster_ips.iter().flatten());
        let all = of_cluster.chain(external_ips.iter().flatten()).chain(ingress);
        all.filter_map(|address| address.parse().ok()).collect()
    }
}

impl ServicePort {
    fn protocol(&self) -> ProtocolNumber {
        ProtocolNumber(self.protocol.unwrap_or_default().number())
    }
}

impl EndpointPort {
    /// Returns the IP protocol number and the port number.
    fn numbers(&self) -> (u8, Option<u16>) {
        (self.protocol.unwrap_or_default().number(), self.port)
    }
}

impl SliceEndpoint {
    fn is_ready(&self) -> bool {
        self.conditions.ready != Some(false)
    }
}

impl ServiceEndpoints {
    /// Returns the Service that these endpoints belong to, as `NAMESPACE/NAME`.
    pub(super) fn service(&self) -> String {
        let KubeMeta { namespace, name, labels, .. } = &self.metadata;
        // An Endpoints object has the same name as its Service, whereas an EndpointSlice names it in a label.
        let service = if self.subsets.is_some() { name } else { labels.get(SERVICE).unwrap_or(name) };
        format!("{namespace}/{service}")
    }

    /// Returns all endpoints, including those that are not ready, because policy rules match them too.
    pub(super) fn backends(&self) -> BTreeSet<Backend> {
        let endpoints = self.endpoints.iter().flatten();
        let in_slice = endpoints.flat_map(|endpoint| endpoint.addresses.iter().flatten());
        let in_subsets = self.subsets.iter().flatten().flat_map(|subset| {
            let addresses = subset.addresses.iter().chain(&subset.not_ready_addresses).flatten();
            combined(addresses.map(|address| &address.ip), &all(subset.ports.as_deref()))
        });
        combined(in_slice, &all(self.ports.as_deref())).into_iter().chain(in_subsets).collect()
    }

    /// Returns the ready endpoints, each with the port named `port`.
    fn ready(&self, port: &str) -> Vec<Backend> {
        let named = |ports: &Option<Vec<EndpointPort>>| {
            let is_it = |other: &&EndpointPort| other.name.as_deref().unwrap_or_default() == port;
            ports.iter().flatten().filter(is_it).map(EndpointPort::numbers).collect::<Vec<_>>()
        };
        let endpoints = self.endpoints.iter().flatten().filter(|endpoint| endpoint.is_ready());
        let in_slice = endpoints.flat_map(|endpoint| endpoint.addresses.iter().flatten());
        let in_subsets = self.subsets.iter().flatten().flat_map(|subset| {
            let addresses = subset.addresses.iter().flatten();
            combined(addresses.map(|address| &address.ip), &named(&subset.ports))
        });
        combined(in_slice, &named(&self.ports)).into_iter().chain(in_subsets).collect()
    }

    fn has_ready_one_on(&self, node: &str) -> bool {
        let of_slice = self.endpoints.iter().flatten().filter(|endpoint| endpoint.is_ready());
        let of_slice = of_slice.map(|endpoint| &endpoint.node_name);
        let addresses = self.subsets.iter().flatten().flat_map(|subset| subset.addresses.iter().flatten());
        let mut nodes = of_slice.chain(addresses.map(|address| &address.node_name));
        nodes.any(|name| name.as_deref() == Some(node))
    }
}

/// Returns the protocol and port numbers of `ports`. An empty list becomes one entry for any protocol and port.
fn all(ports: Option<&[EndpointPort]>) -> Vec<(u8, Option<u16>)> {
    match ports.unwrap_or_default() {
        [] => vec![(0, None)],
        ports => ports.iter().map(EndpointPort::numbers).collect(),
    }
}

/// Returns a backend for every combination of an address and a port.
fn combined<'a>(addresses: impl Iterator<Item = &'a String>, ports: &[(u8, Option<u16>)]) -> Vec<Backend> {
    let addresses = addresses.filter_map(|address| address.parse::<IpAddr>().ok());
    let with_ports = |address: IpAddr| {
        ports.iter().map(move |(protocol, port)| Backend { address, protocol: *protocol, port: *port })
    };
    addresses.flat_map(with_ports).collect()
}

/// The Services whose addresses are announced individually, and which of them have a ready endpoint on this node.
#[derive(Default)]
pub(super) struct LocalServices {
    /// The addresses that may be announced, by Service name.
    addresses: BTreeMap<String, ServiceAddresses>,
    /// Maps each EndpointSlice or Endpoints object with a ready endpoint on this node to the name of its Service.
    here: BTreeMap<String, String>,
    announced: ServiceAddresses,
}

impl LocalServices {
    /// Records a Service, or its deletion. Returns the addresses that this node must announce, if they have changed.
    pub(super) fn take_service(&mut self, name: &str, service: Option<&Service>) -> Option<ServiceAddresses> {
        let addresses = service.map(Service::announced_addresses).unwrap_or_default();
        if addresses == ServiceAddresses::default() {
            self.addresses.remove(name);
        } else {
            self.addresses.insert(name.into(), addresses);
        }
        self.change()
    }

    /// Records a Service's endpoints, or their deletion. Returns the addresses to announce, if they have changed.
    pub(super) fn take_endpoints(
        &mut self,
        name: &str,
        endpoints: Option<&ServiceEndpoints>,
        node: &str,
    ) -> Option<ServiceAddresses> {
        match endpoints.filter(|endpoints| endpoints.has_ready_one_on(node)) {
            Some(endpoints) => self.here.insert(name.into(), endpoints.service()),
            None => self.here.remove(name),
        };
        self.change()
    }

    fn change(&mut self) -> Option<ServiceAddresses> {
        let here = self.here.values().filter_map(|service| self.addresses.get(service));
        let announced = ServiceAddresses {
            local: here.flat_map(|service| &service.local).copied().collect(),
            load_balancers: self
                .addresses
                .values()
                .flat_map(|service| &service.load_balancers)
                .copied()
                .collect(),
        };
        if announced == self.announced {
            return None;
        }
        self.announced.clone_from(&announced);
        Some(announced)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(policy: &str) -> Service {
        let spec = json!({
            "externalTrafficPolicy": policy,
            "clusterIP": "10.96.0.7",
            "clusterIPs": ["10.96.0.7", "fd00:96::7"],
            "externalIPs": null,
        });
        let status = json!({"loadBalancer": {"ingress": [{"ip": "198.51.100.7"}, {"hostname": "lb"}]}});
        serde_json::from_value(json!({"spec": spec, "status": status})).unwrap()
    }

    fn endpoints(of: Value) -> ServiceEndpoints {
        serde_json::from_value(of).unwrap()
    }

    #[test]
    fn a_node_announces_local_services_while_it_has_a_ready_endpoint() {
        let mut services = LocalServices::default();
        assert_eq!(services.take_service("shop/web", Some(&service("Local"))), None);
        let slice = |node: &str, ready: Option<bool>| {
            let labels = json!({"kubernetes.io/service-name": "web"});
            let endpoint = json!({"nodeName": node, "conditions": {"ready": ready}});
            let metadata = json!({"name": "web-x7", "namespace": "shop", "labels": labels});
            endpoints(json!({"metadata": metadata, "endpoints": [endpoint]}))
        };
        let mut take = |slice: &ServiceEndpoints| services.take_endpoints("shop/web-x7", Some(slice), "n1");
        assert_eq!(take(&slice("n2", None)), None);
        assert_eq!(take(&slice("n1", None)).map(|announced| announced.local.len()), Some(3));
        assert_eq!(take(&slice("n1", Some(false))), Some(ServiceAddresses::default()));
        assert!(take(&slice("n1", Some(true))).is_some());
        assert!(services.take_service("shop/web", Some(&service("Cluster"))).unwrap().local.is_empty());
    }

    #[test]
    fn a_service_port_maps_by_name_to_ready_endpoints() {
        let ports = json!([{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]);
        let metadata = json!({"name": "web", "namespace": "shop"});
        let spec = json!({"clusterIP": "10.96.0.7", "ports": ports});
        let service: Service = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
        let slice = |service: &str, addresses: [&str; 2]| {
            let labels = json!({"kubernetes.io/service-name": service});
            let metadata = json!({"name": "x7", "namespace": "shop", "labels": labels});
            let [ready, starting] = addresses.map(|address| json!([address]));
            let starting = json!({"addresses": starting, "conditions": {"ready": false}});
            let dns = json!({"name": "dns", "port": 5353, "protocol": "UDP"});
            let ports = json!([dns, {"name": "http", "port": 8080}]);
            let all = json!([{"addresses": ready}, starting]);
            endpoints(json!({"metadata": metadata, "endpoints": all, "ports": ports}))
        };
        let slices = [
            slice("web", ["10.244.1.2", "10.244.1.3"]),
            slice("web", ["fd00::2", "fd00::3"]),
            slice("db", ["10.244.1.4", "10.244.1.5"]),
        ];
        let [address] = <[IpAddr; 1]>::try_from(Vec::from_iter(service.addresses())).unwrap();
        let targets = |protocol: &str, port: u16| {
            let targets = service.targets((address, port), protocol.parse().unwrap(), &slices)?;
            Some(targets.iter().map(ToString::to_string).collect::<Vec<_>>())
        };
        assert_eq!(targets("tcp", 80), Some(vec!["10.244.1.2:8080".into()]));
        assert_eq!(targets("udp", 53), Some(vec!["10.244.1.2:5353".into()]));
        assert_eq!((targets("udp", 80), targets("icmp", 0)), (None, None));
        assert_eq!(service.ports(), ["tcp port 80", "udp port 53"]);
    }

    #[test]
    fn older_servers_have_endpoints_instead_of_slices() {
        let addresses = json!([{"ip": "10.244.1.2", "nodeName": "n1"}]);
        let ports = json!([{"port": 53, "protocol": "UDP"}]);
        let subsets = json!([{"addresses": addresses, "notReadyAddresses": null, "ports": ports}]);
        let metadata = json!({"name": "web", "namespace": "shop"});
        let of = endpoints(json!({"metadata": metadata, "subsets": subsets}));
        assert!(of.has_ready_one_on("n1") && !of.has_ready_one_on("n2"));
        assert_eq!(of.service(), "shop/web");
        let backend = Backend { address: "10.244.1.2".parse().unwrap(), protocol: 17, port: Some(53) };
        assert_eq!((of.backends(), of.ready("")), (BTreeSet::from([backend]), vec![backend]));
    }
}
