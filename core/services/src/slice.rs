//! EndpointSlices, and the Endpoints objects of older API servers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Deserialize;
use tartan_model::ObjectName;
use tartan_objects::apiserver::KubeMeta;
use tartan_objects::policy::Protocol;
use tartan_objects::service::Backend;

/// The label with the name of the Service that an EndpointSlice belongs to.
const SERVICE: &str = "kubernetes.io/service-name";

/// Some of a Service's endpoints. It is deserialized from an EndpointSlice or Endpoints object.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "Served")]
pub struct EndpointSlice {
    pub service: Option<ObjectName>,
    pub groups: Vec<EndpointGroup>,
}

/// Endpoints that have the same ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointGroup {
    pub ports: Vec<EndpointPort>,
    pub endpoints: Vec<Endpoint>,
}

/// The port on which endpoints serve the Service's port of the same name and protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub struct EndpointPort {
    pub name: Option<String>,
    pub protocol: Option<Protocol>,
    /// `None` stands for all ports. Only policies support that.
    pub port: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub address: IpAddr,
    pub readiness: Readiness,
    pub node: Option<Box<str>>,
    pub pod: Option<Box<str>>,
    /// The nodes that should prefer this endpoint.
    pub for_nodes: Box<[String]>,
    /// The zones that should prefer this endpoint.
    pub for_zones: Box<[String]>,
}

impl Endpoint {
    pub fn is_ready_on(&self, node: &str) -> bool {
        self.readiness == Readiness::Ready && self.node.as_deref() == Some(node)
    }
}

/// Whether an endpoint gets connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Readiness {
    Ready,
    /// The endpoint is shutting down but still works. It gets new connections only if no endpoint is ready.
    Terminating,
    /// The endpoint keeps its UDP flows, but gets no new connections.
    Serving,
    NotReady,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Served {
    metadata: KubeMeta,
    address_type: Option<String>,
    endpoints: Option<Vec<ServedEndpoint>>,
    ports: Option<Vec<EndpointPort>>,
    subsets: Option<Vec<Subset>>,
}

/// An endpoint of an EndpointSlice, or an address of an Endpoints object.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServedEndpoint {
    addresses: Option<Vec<String>>,
    ip: Option<String>,
    node_name: Option<Box<str>>,
    target_ref: Option<Named>,
    conditions: Conditions,
    hints: Option<Hints>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Named {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Hints {
    for_zones: Option<Vec<Named>>,
    for_nodes: Option<Vec<Named>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Subset {
    addresses: Option<Vec<ServedEndpoint>>,
    not_ready_addresses: Option<Vec<ServedEndpoint>>,
    ports: Option<Vec<EndpointPort>>,
}

impl From<Served> for EndpointSlice {
    fn from(served: Served) -> EndpointSlice {
        let KubeMeta { namespace, name, labels, .. } = &served.metadata;
        // An Endpoints object has the same name as its Service, whereas an EndpointSlice names it in a label.
        let labeled = labels.get(SERVICE).filter(|_| served.subsets.is_none());
        let service = labeled.or(served.address_type.is_none().then_some(name));
        let service = service.and_then(|service| format!("{namespace}/{service}").parse().ok());
        let own = Subset { addresses: served.endpoints, not_ready_addresses: None, ports: served.ports };
        let group = |subset: Subset| {
            let mut endpoints = Vec::new();
            for (all, is_listed_ready) in [(subset.addresses, true), (subset.not_ready_addresses, false)] {
                all.into_iter()
                    .flatten()
                    .for_each(|endpoint| endpoint.add_to(&mut endpoints, is_listed_ready));
            }
            endpoints.shrink_to_fit();
            EndpointGroup { ports: subset.ports.unwrap_or_default(), endpoints }
        };
        let groups = served.subsets.into_iter().flatten().chain([own]).map(group);
        let mut groups: Vec<EndpointGroup> = groups.filter(|group| !group.endpoints.is_empty()).collect();
        groups.shrink_to_fit();
        EndpointSlice { service, groups }
    }
}

impl ServedEndpoint {
    fn add_to(self, endpoints: &mut Vec<Endpoint>, is_listed_ready: bool) {
        let Conditions { ready, serving, terminating } = self.conditions;
        let mut readiness = match (ready != Some(false), serving != Some(false), terminating == Some(true)) {
            _ if !is_listed_ready => Readiness::NotReady,
            (true, ..) => Readiness::Ready,
            (false, true, true) => Readiness::Terminating,
            (false, true, false) => Readiness::Serving,
            (false, false, _) => Readiness::NotReady,
        };
        let Hints { for_zones, for_nodes } = self.hints.unwrap_or_default();
        let [for_zones, for_nodes]: [Box<[String]>; 2] =
            [for_zones, for_nodes].map(|all| all.into_iter().flatten().map(|it| it.name).collect());
        for address in self.addresses.into_iter().flatten().chain(self.ip).filter_map(|it| it.parse().ok()) {
            endpoints.push(Endpoint {
                address,
                // Only an endpoint's first address gets connections.
                readiness: std::mem::replace(&mut readiness, Readiness::NotReady),
                node: self.node_name.clone(),
                pod: self.target_ref.as_ref().map(|target| target.name.as_str().into()),
                for_nodes: for_nodes.clone(),
                for_zones: for_zones.clone(),
            });
        }
    }
}

impl EndpointSlice {
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.groups.iter().flat_map(|group| &group.endpoints)
    }

    /// Returns every combination of an address and a port. Endpoints that are not ready count, because policy rules match them.
    pub fn backends(&self) -> BTreeSet<Backend> {
        let mut all = BTreeSet::new();
        for EndpointGroup { ports, endpoints } in &self.groups {
            let numbers = ports.iter().map(|port| (port.protocol.unwrap_or_default().number(), port.port));
            for (protocol, port) in numbers.chain(ports.is_empty().then_some((0, None))) {
                all.extend(endpoints.iter().map(|endpoint| Backend {
                    address: endpoint.address,
                    protocol,
                    port,
                }));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn older_servers_have_endpoints_instead_of_slices() {
        let ports = json!([{"port": 53, "protocol": "UDP"}]);
        let subset = json!({
            "addresses": [{"ip": "10.244.1.2", "nodeName": "n1"}], "notReadyAddresses": [{"ip": "10.244.1.3"}], "ports": ports,
        });
        let object = json!({"metadata": {"name": "web", "namespace": "shop"}, "subsets": [subset]});
        let slice: EndpointSlice = serde_json::from_value(object).unwrap();
        assert_eq!(slice.service, "shop/web".parse().ok());
        let found: Vec<_> = slice.endpoints().map(|it| (it.readiness, it.node.as_deref())).collect();
        assert_eq!(found, [(Readiness::Ready, Some("n1")), (Readiness::NotReady, None)]);
        assert!(slice.backends().iter().map(|it| (it.protocol, it.port)).eq([(17, Some(53)); 2]));
    }

    #[test]
    fn a_slice_without_the_label_belongs_to_no_service() {
        let object = json!({"metadata": {"name": "web", "namespace": "shop"}, "addressType": "IPv4"});
        assert_eq!(serde_json::from_value::<EndpointSlice>(object).unwrap().service, None);
    }
}
