//! Objects that people write, as an API server has them.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tartan_model::{NameError, PodName};

use crate::calico::{Checked, refusal};
use crate::core_v1::PodObject;
use crate::erased;
use crate::label::MAX_LABELS;
use crate::network::{ClusterNetwork, Spec};
use crate::object::{Object, ObjectKind, ObjectReader, reason};
use crate::policy::NetworkPolicy;

/// Reads an object of a kind.
///
/// An API server keeps more in an object than people write, and leaves out version and kind where a list says them. Of an object
/// with more labels than are served the first count: whoever sets them could as well have left the others out.
///
/// # Errors
/// When the object says what this release does not serve, in words.
pub fn read(kind: ObjectKind, value: Value) -> Result<Object, String> {
    let value = completed(kind, value)?;
    match kind {
        ObjectKind::ClusterNetwork => network(value).map(Object::ClusterNetwork),
        _ => Object::read(kind, &Served(value)),
    }
}

/// An object as an API server returns it.
struct Served(Value);

impl ObjectReader for Served {
    type Error = String;
    fn read<T: DeserializeOwned + Checked>(&self) -> Result<T, String> {
        let object: T = erased::read(&self.0).map_err(|error| reason(&error.to_string()))?;
        // Only the check for unsupported keys needs the text, and objects such as network sets can be large.
        let text = if T::UNSERVED.is_empty() { String::new() } else { self.0.to_string() };
        refusal(&object, &text).map_or(Ok(object), |remark| Err(remark.message))
    }
}

/// Reads a Pod as policies need it, with the uid that container runtimes know it by.
///
/// # Errors
/// When the object is no Pod, in words.
pub fn read_pod(value: Value) -> Result<(PodName, PodObject), String> {
    let part = |path: &str| value.pointer(path).and_then(Value::as_str).unwrap_or_default();
    let name = format!("{}/{}", part("/metadata/namespace"), part("/metadata/name"));
    let name: PodName = name.parse().map_err(|error: NameError| error.to_string())?;
    let pod = PodObject::from_api(completed(ObjectKind::Pod, value)?);
    Ok((name, pod.map_err(|error| error.to_string())?))
}

/// Adds what lists leave out, and drops labels beyond those that are served.
fn completed(kind: ObjectKind, mut value: Value) -> Result<Value, String> {
    let Some(object) = value.as_object_mut() else { return Err("expected a JSON object".into()) };
    object.insert("apiVersion".into(), kind.api_version().into());
    object.insert("kind".into(), kind.name().into());
    if let Some(labels) = object.get_mut("metadata").and_then(|it| it.get_mut("labels")) {
        shorten(labels);
    }
    Ok(value)
}

/// Returns what stands in for a NetworkPolicy that is not understood: the pods that it selects are isolated, and nothing is
/// allowed. If not even these can be told, they are all pods of its namespace.
pub fn closed_policy(value: &Value) -> Option<NetworkPolicy> {
    let part = |path: &str| value.pointer(path).cloned();
    let metadata = json!({"name": part("/metadata/name")?, "namespace": part("/metadata/namespace")?});
    let policy = |spec: Value| {
        let object = json!({"metadata": metadata, "spec": spec});
        match read(ObjectKind::NetworkPolicy, object) {
            Ok(Object::NetworkPolicy(policy)) => Some(policy),
            _ => None,
        }
    };
    let selector = part("/spec/podSelector").unwrap_or_default();
    let all = json!(["Ingress", "Egress"]);
    let written = part("/spec/policyTypes").unwrap_or_else(|| all.clone());
    policy(json!({"podSelector": selector, "policyTypes": written}))
        .or_else(|| policy(json!({"podSelector": selector, "policyTypes": all})))
        .or_else(|| policy(json!({"policyTypes": all})))
}

fn shorten(labels: &mut Value) {
    if let Some(labels) = labels.as_object_mut().filter(|labels| labels.len() > MAX_LABELS) {
        *labels = std::mem::take(labels).into_iter().take(MAX_LABELS).collect();
    }
}

/// Reads a ClusterNetwork, and fills in what `tartan apply` would: here nothing else does.
fn network(mut value: Value) -> Result<ClusterNetwork, String> {
    let name = value.pointer("/metadata/name").cloned();
    if let Some(object) = value.as_object_mut() {
        object.remove("status");
        object.insert("metadata".into(), json!({"name": name}));
    }
    let served = Served(value);
    let mut network: ClusterNetwork =
        served.read().map_err(|error| wrong_setting(&served.0).unwrap_or(error))?;
    network.complete(None);
    network.resolve().map_err(|error| error.to_string())?;
    Ok(network)
}

/// Returns the first key of a ClusterNetwork's `spec` that cannot be read, with the reason. serde's errors name no key.
fn wrong_setting(network: &Value) -> Option<String> {
    network.get("spec")?.as_object()?.iter().find_map(|(key, value)| {
        let error = erased::read::<Spec, _>(json!({key: value})).err()?;
        Some(format!("spec.{key}: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Map;

    use super::*;
    use crate::core_v1::NamespaceObject;
    use crate::network::EgressToNode;
    use crate::policy::Direction;

    /// As a server adds it to every object.
    fn metadata(name: &str) -> Value {
        json!({"name": name, "namespace": "shop", "uid": "u", "resourceVersion": "7", "generation": 1,
            "creationTimestamp": "2026-01-01T00:00:00Z", "managedFields": [{"manager": "kubectl"}]})
    }

    #[test]
    fn objects_are_read_with_what_servers_add_and_without_what_lists_leave_out() {
        let spec = json!({"preset": "canal"});
        let status = json!({"conditions": []});
        let network = json!({"metadata": metadata("default"), "spec": spec, "status": status});
        let Ok(Object::ClusterNetwork(network)) = read(ObjectKind::ClusterNetwork, network) else { panic!() };
        assert_eq!(network.spec.egress_to_node, Some(EgressToNode::Policy), "as `tartan apply` has it");
        let account = read(ObjectKind::ServiceAccount, json!({"metadata": metadata("web")}));
        assert_eq!(account.unwrap().name(), "shop/web");
        // As metadata only.
        let annotations = json!({"cni.projectcalico.org/ipv4pools": "[\"rack-1\"]", "owner": "a"});
        let shop = json!({"name": "shop", "annotations": annotations});
        let namespace = json!({"kind": "PartialObjectMetadata", "metadata": shop});
        let Ok(Object::Namespace(namespace)) = read(ObjectKind::Namespace, namespace) else { panic!() };
        let namespace = NamespaceObject::from(namespace);
        assert_eq!(namespace.addresses.unwrap().ipv4_pools.unwrap(), ["rack-1"]);
        let pool = json!({"apiVersion": "crd.projectcalico.org/v1", "kind": "IPPool", "metadata": metadata("pods"),
            "spec": {"cidr": "10.7.0.0/16", "namespaceSelector": "a == 'b'"}});
        assert!(read(ObjectKind::IpPool, pool).is_ok());
        let spec = json!({"peerIP": "192.0.2.1", "asNumber": 65000, "localASNumber": 65001});
        let refused = read(ObjectKind::BgpPeer, json!({"metadata": metadata("r1"), "spec": spec}));
        assert!(refused.unwrap_err().contains("localASNumber is not supported"));
    }

    #[test]
    fn a_pod_with_too_many_labels_is_read_all_the_same() {
        let labels: Map<String, Value> = (0..300).map(|at| (format!("l{at}"), json!("x"))).collect();
        let pod = json!({"metadata": {"name": "web", "namespace": "shop", "labels": labels}});
        let (name, pod) = read_pod(pod).unwrap();
        assert_eq!((name.to_string().as_str(), pod.labels.len()), ("shop/web", MAX_LABELS));
    }

    #[test]
    fn a_policy_that_is_not_understood_allows_nothing() {
        let selector = json!({"matchLabels": {"app": "web"}});
        let spec =
            json!({"podSelector": selector, "policyTypes": ["Ingress"], "ingress": [{"fromTheFuture": 1}]});
        let policy = json!({"metadata": metadata("web"), "spec": spec});
        assert!(read(ObjectKind::NetworkPolicy, policy.clone()).is_err());
        let closed = closed_policy(&policy).unwrap();
        assert_eq!(closed.metadata.full_name(), "shop/web");
        assert_eq!((closed.spec.policy_types, closed.spec.ingress.len()), (vec![Direction::Ingress], 0));
        assert_eq!(closed.spec.pod_selector.match_labels.len(), 1);
        let spec = json!({"podSelector": {"matchFuture": 1}, "policyTypes": ["Sideways"]});
        let closed = closed_policy(&json!({"metadata": metadata("web"), "spec": spec})).unwrap();
        assert_eq!(closed.spec.policy_types, [Direction::Ingress, Direction::Egress]);
        assert!(closed.spec.pod_selector.match_labels.is_empty(), "it is about all pods");
    }
}
