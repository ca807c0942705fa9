//! Tests how ambiguous YAML values are parsed, and at which position errors are reported.

use serde_json::json;
use tartan_model::Encryption;
use tartan_objects::core_v1::Pod;
use tartan_objects::istio::AuthorizationPolicy;
use tartan_objects::network::{ClusterNetwork, MtuChoice};
use tartan_objects::object::{Object, PolicyObject, from_yaml, parse};

const NETWORK: &str =
    "apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {name: default}\nspec:\n";
const POLICY: &str =
    "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: web}\nspec:\n";

fn one(text: &str) -> Object {
    parse("v.yaml", text).unwrap_or_else(|error| panic!("{error}")).remove(0)
}

fn network(spec: &str) -> ClusterNetwork {
    let Object::ClusterNetwork(network) = one(&format!("{NETWORK}{spec}")) else { panic!("{spec}") };
    network
}

fn policy(spec: &str) -> AuthorizationPolicy {
    let Object::Policy(PolicyObject::AuthorizationPolicy(policy)) = one(&format!("{POLICY}{spec}")) else {
        panic!("{spec}")
    };
    policy
}

fn pod(rest: &str) -> Pod {
    let Object::Pod(pod) = one(&format!("apiVersion: v1\nkind: Pod\n{rest}")) else { panic!("{rest}") };
    pod
}

fn labels(pod: &Pod) -> Vec<(&str, &str)> {
    pod.metadata.labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()
}

#[test]
fn label_values_keep_their_literal_text() {
    let pod =
        pod("metadata: {name: web, labels: {a: 1.10, b: 0120, c: yes, d: ~, e: '8', f: 1e3, g: 'null'}}");
    let expected =
        [("a", "1.10"), ("b", "0120"), ("c", "yes"), ("d", ""), ("e", "8"), ("f", "1e3"), ("g", "null")];
    assert_eq!(labels(&pod), expected);
}

#[test]
fn numbers_may_be_octal_or_quoted() {
    let ports = "[{containerPort: 80}, {containerPort: '80'}, {containerPort: 80.0}, {containerPort: 0120}]";
    let pod = pod(&format!("metadata: {{name: web}}\nspec: {{containers: [{{ports: {ports}}}]}}"));
    let ports = &pod.spec.containers.0[0].ports.0;
    assert_eq!(ports.iter().map(|port| port.container_port).collect::<Vec<_>>(), [80; 4]);
    let spec = network("  vxlan: {port: '4789'}\n  mtu: 02734\n").spec;
    assert_eq!(spec.vxlan.unwrap().port.get(), 4789);
    assert_eq!(spec.mtu, Some(MtuChoice::Bytes(1500.try_into().unwrap())));
}

#[test]
fn no_and_off_are_false() {
    let spec = network("  masquerade: no\n  policy: on\n  encryption: off\n").spec;
    assert_eq!((spec.masquerade, spec.policy), (Some(false), Some(true)));
    assert_eq!(spec.encryption, Some(Encryption::Off));
}

#[test]
fn unknown_istio_keys_keep_their_values() {
    let policy =
        policy("  rules: [{newer: {a: [1, no, ~, 1.5, '2'], b: !seal x, c: 100000000000000000000}}]");
    let expected = json!({"a": [1, false, null, 1.5, "2"], "b": "x", "c": 1e20});
    assert_eq!(policy.spec.rules[0].others["newer"], expected);
}

#[test]
fn aliases_expand_to_their_anchors() {
    let labelled = "labels:\n    <<: *all\n    tier: &tier a\n    zone: *tier\n";
    let pod = pod(&format!("metadata:\n  name: web\n  annotations: &all {{app: web}}\n  {labelled}"));
    assert_eq!(labels(&pod), [("app", "web"), ("tier", "a"), ("zone", "a")]);
    let text = format!("{NETWORK}  preset: &word canal\n  fabric: *word\n");
    let wrong = parse("v.yaml", &text).expect_err("a mistake").to_string();
    assert!(wrong.starts_with("v.yaml:6:11: fabric canal is not supported"), "{wrong}");
}

/// The input resembles the output of `kubectl get pods` for a large cluster.
#[test]
fn a_long_list_does_not_hit_the_alias_limit() {
    let conditions = "{type: Ready, status: 'True'}, ".repeat(100);
    let pods = format!("- {{status: [{conditions}]}}\n").repeat(1_000);
    let pods: Vec<serde_json::Value> = from_yaml(&pods).unwrap();
    assert_eq!(pods.len(), 1_000);
}
