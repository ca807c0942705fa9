//! Tests that the CRDs match the Rust types that parse the objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tartan_docs::{blocks, keys_named_by};
use tartan_model::{AttachmentKey, KNOWN_KINDS, Mtu, Node, Pool, PublicKey, Reservation, SleeveEnd};
use tartan_objects::apiserver::{
    AddressBlock, AddressBlockSpec, KubeMeta, NodeEndpoints, NodeState, NodeStateSpec,
};
use tartan_objects::calico::{
    BgpConfigurationSpec, BgpFilterSpec, BgpPeerSpec, CalicoPolicySpec, CalicoRule, CommunityMatch,
    EntityRule, FilterOperation, FilterRule, HostEndpointSpec, HttpMatch, IcmpMatch, IpPoolSpec,
    IpReservationSpec, IpamConfigurationSpec, NamedCommunity, NetworkSetSpec, PrefixAdvertisement,
    PrefixLength, ProfileSpec, ServiceAccountMatch, ServiceRange, StagedKubernetesSpec, TierSpec,
};
use tartan_objects::cluster_policy::ClusterPolicySpec;
use tartan_objects::core_v1::NamedPort;
use tartan_objects::egress::EgressGatewaySpec;
use tartan_objects::endpoint::{PublishedEndpoint, valid_labels};
use tartan_objects::network::{Bgp, BgpRouter, Spec, Vxlan};
use tartan_objects::object::options;
use tartan_objects::policy::{EgressRule, IngressRule, Protocol};
use tartan_objects::secret::{PasswordSource, SecretKeyRef};

use super::manifest::{CALICO_CRDS, OWN_CRDS};

/// Returns the OpenAPI schema of each CRD, keyed by `GROUP/KIND`.
pub(super) fn schemas() -> BTreeMap<String, Value> {
    let texts = OWN_CRDS.into_iter().chain([CALICO_CRDS]);
    let definitions = texts.flat_map(objects);
    let schema = |definition: Value| {
        let spec = &definition["spec"];
        let name = format!("{}/{}", spec["group"].as_str().unwrap(), spec["names"]["kind"].as_str().unwrap());
        (name, spec["versions"][0]["schema"]["openAPIV3Schema"].clone())
    };
    definitions.map(schema).collect()
}

fn objects(text: &str) -> Vec<Value> {
    serde_saphyr::from_multiple_with_options(text, options()).unwrap()
}

/// Returns the part of a kind's schema at a path such as `spec.pools.*`.
fn part(kind: &str, path: &str) -> Value {
    let step = |key: &str| if key == "*" { "/items".to_owned() } else { format!("/properties/{key}") };
    let pointer: String = path.split('.').map(step).collect();
    let schemas = schemas();
    schemas[kind].pointer(&pointer).unwrap_or_else(|| panic!("{kind}: {path}")).clone()
}

fn keys(schema: &Value) -> BTreeSet<String> {
    schema["properties"].as_object().unwrap().keys().cloned().collect()
}

#[track_caller]
fn assert_defined<T: DeserializeOwned>(kind: &str, path: &str) {
    let Err(unknown) = serde_json::from_str::<T>(r#"{"": 1}"#) else { panic!("{path} accepts unknown keys") };
    let read: BTreeSet<String> = keys_named_by(&unknown.to_string()).into_iter().collect();
    assert_eq!(keys(&part(kind, path)), read, "{kind}: {path}");
}

#[test]
fn crd_keys_match_the_parsed_keys() {
    let network = "tartan.dev/ClusterNetwork";
    assert_defined::<Spec>(network, "spec");
    assert_defined::<Pool>(network, "spec.pools.*");
    assert_defined::<Reservation>(network, "spec.pools.*.reservations.*");
    assert_defined::<Vxlan>(network, "spec.vxlan");
    assert_defined::<Bgp>(network, "spec.bgp");
    assert_defined::<BgpRouter>(network, "spec.bgp.peers.*");
    assert_defined::<PasswordSource>(network, "spec.bgp.peers.*.password");
    assert_defined::<SecretKeyRef>(network, "spec.bgp.peers.*.password.secretKeyRef");
    assert_defined::<EgressGatewaySpec>("tartan.dev/EgressGateway", "spec");
    let configuration = "projectcalico.org/BGPConfiguration";
    assert_defined::<BgpConfigurationSpec>(configuration, "spec");
    assert_defined::<ServiceRange>(configuration, "spec.serviceClusterIPs.*");
    assert_defined::<NamedCommunity>(configuration, "spec.communities.*");
    assert_defined::<PrefixAdvertisement>(configuration, "spec.prefixAdvertisements.*");
    assert_defined::<PasswordSource>(configuration, "spec.nodeMeshPassword");
    assert_defined::<BgpPeerSpec>("projectcalico.org/BGPPeer", "spec");
    assert_defined::<PasswordSource>("projectcalico.org/BGPPeer", "spec.password");
    let filter = "projectcalico.org/BGPFilter";
    assert_defined::<BgpFilterSpec>(filter, "spec");
    for rules in ["importV4", "exportV4", "importV6", "exportV6"] {
        assert_defined::<FilterRule>(filter, &format!("spec.{rules}.*"));
        assert_defined::<FilterOperation>(filter, &format!("spec.{rules}.*.operations.*"));
        assert_defined::<PrefixLength>(filter, &format!("spec.{rules}.*.prefixLength"));
        assert_defined::<CommunityMatch>(filter, &format!("spec.{rules}.*.communities"));
    }
    assert_defined::<IpPoolSpec>("projectcalico.org/IPPool", "spec");
    assert_defined::<IpReservationSpec>("projectcalico.org/IPReservation", "spec");
    assert_defined::<IpamConfigurationSpec>("projectcalico.org/IPAMConfiguration", "spec");
}

#[test]
fn policy_crd_keys_match_the_parsed_keys() {
    let policies =
        ["NetworkPolicy", "GlobalNetworkPolicy", "StagedNetworkPolicy", "StagedGlobalNetworkPolicy"];
    for kind in policies.map(|kind| format!("projectcalico.org/{kind}")) {
        assert_defined::<CalicoPolicySpec>(&kind, "spec");
        assert_rules_defined(&kind);
    }
    assert_defined::<ProfileSpec>("projectcalico.org/Profile", "spec");
    assert_rules_defined("projectcalico.org/Profile");
    let staged = "projectcalico.org/StagedKubernetesNetworkPolicy";
    assert_defined::<StagedKubernetesSpec>(staged, "spec");
    assert_defined::<IngressRule>(staged, "spec.ingress.*");
    assert_defined::<EgressRule>(staged, "spec.egress.*");
    assert_defined::<TierSpec>("projectcalico.org/Tier", "spec");
    assert_defined::<NetworkSetSpec>("projectcalico.org/NetworkSet", "spec");
    assert_defined::<NetworkSetSpec>("projectcalico.org/GlobalNetworkSet", "spec");
    assert_defined::<HostEndpointSpec>("projectcalico.org/HostEndpoint", "spec");
    assert_defined::<ClusterPolicySpec>("policy.networking.k8s.io/ClusterNetworkPolicy", "spec");
}

#[track_caller]
fn assert_rules_defined(kind: &str) {
    for rules in ["spec.ingress.*", "spec.egress.*"] {
        assert_defined::<CalicoRule>(kind, rules);
        assert_defined::<IcmpMatch>(kind, &format!("{rules}.icmp"));
        assert_defined::<HttpMatch>(kind, &format!("{rules}.http"));
        for end in ["source", "destination"] {
            assert_defined::<EntityRule>(kind, &format!("{rules}.{end}"));
            assert_defined::<ServiceAccountMatch>(kind, &format!("{rules}.{end}.serviceAccounts"));
        }
    }
}

/// Asserts that a serialized object matches its CRD at each path in `parts`. Every field at these paths must have a value.
#[track_caller]
fn assert_written(object: impl Serialize, parts: &[&str]) {
    let object = serde_json::to_value(object).unwrap();
    let kind = format!("tartan.dev/{}", object["kind"].as_str().unwrap());
    for path in parts {
        let value = object.pointer(&format!("/{}", path.replace('.', "/").replace('*', "0"))).unwrap();
        let schema = part(&kind, path);
        assert_eq!(schema_violations(value, &schema, path), Vec::<String>::new(), "{kind}");
        assert_eq!(keys(&schema), value.as_object().unwrap().keys().cloned().collect(), "{kind}: {path}");
    }
}

#[test]
fn objects_published_by_nodes_match_their_crds() {
    let owner = KubeMeta { name: "n1".into(), uid: "u1".into(), ..KubeMeta::default() };
    let labels = BTreeMap::from([("rack".to_owned(), "r1".to_owned())]);
    let node = Node {
        id: "0123456789abcdef0123456789abcdef".parse().unwrap(),
        name: "n1".parse().unwrap(),
        addresses: vec!["192.0.2.1/24".parse().unwrap()],
        interfaces: tartan_model::Interfaces::default(),
        public_addresses: vec!["198.51.100.1".parse().unwrap()],
        nat: Vec::new(),
        mtu: Mtu::ETHERNET,
        labels: labels.clone().into(),
        sleeve: Some(SleeveEnd { port: SleeveEnd::PORT, key: Some(PublicKey::from_bytes([7; 32])) }),
        unreachable: Some(vec!["fedcba9876543210fedcba9876543210".parse().unwrap()]),
        knows: KNOWN_KINDS,
        health: None,
        loans: None,
        wireguard: None,
    };
    let block = AddressBlockSpec {
        network: "default".parse().unwrap(),
        cidr: "10.244.3.0/24".parse().unwrap(),
        node: node.id,
        node_name: node.name.clone(),
    };
    let endpoint = PublishedEndpoint {
        pod: "shop/web".parse().unwrap(),
        network: block.network.clone(),
        addresses: ["10.244.3.2".parse().unwrap()].into(),
        labels: Arc::new(valid_labels(&labels)),
        ports: [NamedPort { name: "http".into(), protocol: Protocol::Tcp, port: 8080 }].into(),
        service_account: "default".parse().ok(),
        unhealthy: false,
        foreign_network: false,
        role: None,
        names: vec!["shop".parse().unwrap()],
        mac: "02:00:5e:10:00:01".parse().ok(),
        since_ms: 1,
    };
    let key = AttachmentKey { container: "c1".parse().unwrap(), interface: "eth0".parse().unwrap() };
    let endpoints = NodeEndpoints::new(&owner, node.id, &BTreeMap::from([(key, endpoint)]));
    assert_written(endpoints, &["endpoints.*", "endpoints.*.ports.*"]);
    let bgp = json!({"asNumber": 64512, "routeReflectorClusterID": "192.0.2.1"});
    let state =
        NodeStateSpec { node, pod_cidrs: vec![block.cidr], bgp: serde_json::from_value(bgp).unwrap() };
    assert_written(NodeState::new(&owner, state), &["spec", "spec.node", "spec.node.sleeve", "spec.bgp"]);
    assert_written(AddressBlock::new(&owner, block), &["spec"]);
}

#[test]
fn examples_of_the_documentation_are_valid() {
    let schemas = schemas();
    let mut count = 0;
    for block in blocks().iter().filter(|block| block.language == "yaml" && block.text.contains("kind:")) {
        for mut object in objects(&block.text) {
            let text = |key: &str| object[key].as_str().unwrap_or_default().to_owned();
            let name = format!("{}/{}", text("apiVersion").split('/').next().unwrap(), text("kind"));
            let Some(schema) = schemas.get(&name) else { continue };
            object.as_object_mut().unwrap().retain(|key, _| key == "spec");
            assert_eq!(schema_violations(&object, schema, &block.place), Vec::<String>::new());
            count += 1;
        }
    }
    assert!(count > 7, "only {count} objects were found");
}

/// See the Kubernetes documentation, "Custom Resource Definition", section "Specifying a structural schema".
#[test]
fn definitions_are_structural_and_describe_every_field() {
    fn check(schema: &Value, at: &str) {
        let is_free = ["x-kubernetes-int-or-string", "x-kubernetes-preserve-unknown-fields"]
            .iter()
            .any(|key| schema[*key] == true);
        assert!(schema["type"].is_string() || is_free, "{at} has no type");
        for (key, inner) in schema["properties"].as_object().into_iter().flatten() {
            assert!(inner["description"].is_string(), "{at}.{key} has no description");
            check(inner, &format!("{at}.{key}"));
        }
        for key in ["items", "additionalProperties"] {
            if let Some(inner) = schema.get(key) {
                check(inner, &format!("{at}.{key}"));
            }
        }
    }
    let schemas = schemas();
    assert_eq!(schemas.len(), 24);
    for (name, schema) in schemas {
        check(&schema, &name);
    }
}

/// Validates a value against a schema. Returns a message for each part that the API server would reject or drop.
fn schema_violations(value: &Value, schema: &Value, at: &str) -> Vec<String> {
    let is_whole = value.is_i64() || value.is_u64();
    let is_right = match schema["type"].as_str() {
        Some("object") => value.is_object(),
        Some("array") => value.is_array(),
        Some("string") => value.is_string(),
        Some("boolean") => value.is_boolean(),
        Some("integer") => is_whole,
        _ if schema["x-kubernetes-int-or-string"] == true => is_whole || value.is_string(),
        _ => true,
    };
    let is_listed = schema["enum"].as_array().is_none_or(|words| words.contains(value));
    let is_within = value.as_i64().is_none_or(|number| {
        schema["minimum"].as_i64().is_none_or(|least| number >= least)
            && schema["maximum"].as_i64().is_none_or(|most| number <= most)
    });
    if !is_right || !is_listed || !is_within {
        return vec![format!("{at}: {value} does not match {schema}")];
    }
    let mut found = Vec::new();
    for key in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        found.extend(value.get(key).is_none().then(|| format!("{at}: {key} is missing")));
    }
    for (key, inner) in value.as_object().into_iter().flatten() {
        match schema["properties"].get(key).or(schema.get("additionalProperties")) {
            Some(schema) => found.extend(schema_violations(inner, schema, &format!("{at}.{key}"))),
            None if schema["x-kubernetes-preserve-unknown-fields"] == true => {}
            None => found.push(format!("{at}: {key} is not defined")),
        }
    }
    for item in value.as_array().into_iter().flatten() {
        found.extend(schema_violations(item, &schema["items"], at));
    }
    found
}
