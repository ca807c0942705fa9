//! Collects the backends of Services from EndpointSlices, for policy rules that refer to Services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tartan_decide::Update;
use tartan_model::{Cidr, Name, ObjectName};
use tartan_objects::calico::{CalicoPolicySpec, CalicoRule};
use tartan_objects::object::PolicyObject;
use tartan_services::{Catalog, Endpoint, EndpointSlice};

/// The backends of all Services. Only those of Services that policies refer to are reported to the agent.
#[derive(Default)]
pub(super) struct Backends {
    catalog: Catalog,
    /// The Services that any policy has referred to since the agent started.
    named: BTreeSet<ObjectName>,
    /// The Services without a selector. They count as named once the cluster has a waypoint, which may forward to their backends.
    without_selector: BTreeSet<ObjectName>,
    /// The Services whose slices have changed. Beside a waypoint, they count as named if an endpoint is outside the pools.
    unchecked: BTreeSet<ObjectName>,
    /// By network.
    pools: BTreeMap<String, Vec<Cidr>>,
    has_waypoint: bool,
}

impl Backends {
    /// Records the Services that a policy refers to. Returns updates with the backends of the newly referenced ones.
    pub(super) fn note_object(&mut self, object: &PolicyObject) -> Vec<Update> {
        if let PolicyObject::Service(service) = object
            && service.spec.selector.is_empty()
        {
            self.without_selector.insert(service.metadata.object_name());
        }
        self.name(named_by(object).collect())
    }

    /// Records that the cluster has a waypoint. Returns updates with the backends that have become relevant.
    pub(super) fn note_waypoint(&mut self) -> Vec<Update> {
        self.has_waypoint = true;
        self.name(BTreeSet::new())
    }

    /// Records a network's pools. Returns updates with the backends that have become relevant.
    pub(super) fn note_pools(&mut self, network: &str, pools: Vec<Cidr>) -> Vec<Update> {
        self.pools.insert(network.into(), pools);
        self.name(BTreeSet::new())
    }

    fn name(&mut self, mut services: BTreeSet<ObjectName>) -> Vec<Update> {
        if self.has_waypoint {
            services.append(&mut self.without_selector);
        }
        if self.has_waypoint && !self.pools.is_empty() {
            for service in std::mem::take(&mut self.unchecked) {
                let is_pod = |endpoint: &Endpoint| {
                    self.pools.values().flatten().any(|pool| pool.contains(endpoint.address))
                };
                if !self.catalog.endpoints(&service).all(is_pod) {
                    services.insert(service);
                }
            }
        }
        services.retain(|service| self.named.insert(service.clone()));
        services.into_iter().map(|service| self.update(service)).collect()
    }

    /// Returns true if any policy has referred to a Service.
    pub(super) fn are_needed(&self) -> bool {
        !self.named.is_empty()
    }

    /// Records an EndpointSlice, or its deletion. Returns updates for the affected Services that policies refer to.
    pub(super) fn take(&mut self, slice: &str, endpoints: Option<Arc<EndpointSlice>>) -> Vec<Update> {
        let mut updates = Vec::new();
        for service in self.catalog.set_slice(slice, endpoints) {
            if self.named.contains(&service) {
                updates.push(self.update(service));
            } else if self.catalog.slices(&service).next().is_some() {
                self.unchecked.insert(service);
            } else {
                self.unchecked.remove(&service);
            }
        }
        updates.extend(self.name(BTreeSet::new()));
        updates
    }

    fn update(&self, service: ObjectName) -> Update {
        let backends = self.catalog.backends(&service);
        Update::ServiceBackends(service, backends)
    }
}

/// Returns the Services that a policy's rules refer to.
fn named_by(object: &PolicyObject) -> impl Iterator<Item = ObjectName> {
    let (spec, namespace): (Option<&CalicoPolicySpec>, Option<&Name>) = match object {
        PolicyObject::CalicoNetworkPolicy(policy) => (Some(&policy.spec), Some(&policy.metadata.namespace)),
        PolicyObject::StagedNetworkPolicy(policy) => (Some(&policy.spec), Some(&policy.metadata.namespace)),
        PolicyObject::GlobalNetworkPolicy(policy) => (Some(&policy.spec), None),
        PolicyObject::StagedGlobalNetworkPolicy(policy) => (Some(&policy.spec), None),
        _ => (None, None),
    };
    let rules = spec.into_iter().flat_map(|spec| spec.ingress.iter().chain(&spec.egress));
    rules.flat_map(services_of).flatten().filter_map(move |service| {
        let namespace = service.namespace.as_ref().or(namespace)?.clone();
        Some(ObjectName { namespace: Some(namespace), name: service.name.clone() })
    })
}

fn services_of(rule: &CalicoRule) -> [&Option<ObjectName>; 2] {
    [&rule.source.services, &rule.destination.services]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tartan_objects::object::PolicyObjectKind;
    use tartan_objects::service::Backend;

    use super::*;

    fn slice(address: &str, port: Value) -> Arc<EndpointSlice> {
        let metadata = json!({
            "name": "web-x7", "namespace": "shop", "labels": {"kubernetes.io/service-name": "web"},
        });
        let endpoints = json!([{"addresses": [address], "conditions": {"ready": false}}]);
        let slice = json!({"metadata": metadata, "endpoints": endpoints, "ports": [port]});
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    fn policy(service: &str) -> PolicyObject {
        let rule = json!({"action": "Allow", "destination": {"services": {"name": service}}});
        let object = json!({
            "apiVersion": "projectcalico.org/v3", "kind": "NetworkPolicy",
            "metadata": {"name": "p", "namespace": "shop"}, "spec": {"egress": [rule]},
        });
        PolicyObject::from_stored(PolicyObjectKind::CalicoNetworkPolicy, object.to_string().as_bytes())
            .unwrap()
    }

    #[test]
    fn a_waypoint_needs_the_backends_of_services_with_endpoints_outside_the_pools() {
        let mut backends = Backends::default();
        let port = || json!({"port": 9100});
        assert_eq!(backends.take("shop/web-x7", Some(slice("10.244.1.2", port()))), []);
        assert_eq!(backends.note_waypoint(), []);
        assert_eq!(backends.note_pools("default", vec!["10.244.0.0/16".parse().unwrap()]), []);
        let updates = backends.take("shop/web-x7", Some(slice("172.30.0.2", port())));
        let backend = Backend { address: "172.30.0.2".parse().unwrap(), protocol: 6, port: Some(9100) };
        assert_eq!(updates, [Update::ServiceBackends("shop/web".parse().unwrap(), Some(vec![backend]))]);
    }

    #[test]
    fn backends_are_reported_for_services_that_policies_refer_to() {
        let mut backends = Backends::default();
        let web: ObjectName = "shop/web".parse().unwrap();
        let backend = |address: &str, port| Backend { address: address.parse().unwrap(), protocol: 6, port };
        let first = slice("10.244.1.2", json!({"port": 8080}));
        assert_eq!(backends.take("shop/web-x7", Some(first)), [], "nobody asks");
        assert!(!backends.are_needed());
        let expected = Some(vec![backend("10.244.1.2", Some(8080))]);
        assert_eq!(backends.note_object(&policy("web")), [Update::ServiceBackends(web.clone(), expected)]);
        assert_eq!(backends.note_object(&policy("web")), [], "that is known");
        let second = slice("10.244.1.3", json!({"port": null, "protocol": "TCP"}));
        let changed = backends.take("shop/web-y8", Some(second));
        let expected = vec![backend("10.244.1.2", Some(8080)), backend("10.244.1.3", None)];
        assert_eq!(changed, [Update::ServiceBackends(web.clone(), Some(expected))]);
        backends.take("shop/web-x7", None);
        assert_eq!(backends.take("shop/web-y8", None), [Update::ServiceBackends(web, None)]);
        let unknown: ObjectName = "shop/db".parse().unwrap();
        assert_eq!(backends.note_object(&policy("db")), [Update::ServiceBackends(unknown, None)]);
    }
}
