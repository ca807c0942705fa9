//! Parses user-written objects in the form that the Kubernetes API server returns.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tartan_model::{NameError, PodName};

use crate::calico::{Checked, METADATA_ANNOTATION, STORED_VERSION, StoredMetadata, refusal};
use crate::core_v1::PodObject;
use crate::erased;
use crate::label::MAX_LABELS;
use crate::network::{ClusterNetwork, Spec, StoreKind};
use crate::object::{Object, ObjectKind, ObjectReader, PolicyObject, reason};
use crate::policy::NetworkPolicy;

/// Parses an object of the given kind.
///
/// The API server adds fields of its own, and omits `apiVersion` and `kind` from the items of a list. Only the first
/// [`MAX_LABELS`] labels are kept. This is safe, because whoever set the labels could also have omitted the others.
///
/// # Errors
/// Fails with a message for the user if the object is invalid or uses a feature that this release does not support.
pub fn read(kind: ObjectKind, value: Value) -> Result<Object, String> {
    let value = completed(kind, value)?;
    match kind {
        ObjectKind::ClusterNetwork => network(value).map(Object::ClusterNetwork),
        ObjectKind::Policy(kind) => {
            let written_name = written_name(&value);
            let mut object = PolicyObject::read(kind, &Served(value))?;
            // Agents remove the prefix from a stored name, unless the user wrote that prefix.
            let name = object.name().name;
            if name.as_str().starts_with("default.") && written_name.as_deref() == Some(name.as_str()) {
                object.set_stored_name(name);
            }
            Ok(Object::Policy(object))
        }
        _ => Object::read(kind, &Served(value)),
    }
}

/// Returns the name that the user gave a policy, if Calico has recorded it.
fn written_name(object: &Value) -> Option<String> {
    let json = object.pointer("/metadata/annotations")?.get(METADATA_ANNOTATION)?.as_str()?;
    StoredMetadata::parse(json).ok()?.name
}

/// An object as an API server returns it.
struct Served(Value);

impl ObjectReader for Served {
    type Error = String;
    fn read<T: DeserializeOwned + Checked>(&self) -> Result<T, String> {
        let object: T = erased::read(&self.0).map_err(|error| reason(&error.to_string()))?;
        // Only the check for unsupported keys needs the text, and objects such as network sets can be large.
        let text = if T::UNSUPPORTED.is_empty() { String::new() } else { self.0.to_string() };
        refusal(&object, &text).map_or(Ok(object), |remark| Err(remark.message))
    }
}

/// Parses the parts of a Pod that policies need, including the UID by which container runtimes identify it.
///
/// # Errors
/// Fails with a message for the user if the object is not a valid Pod.
pub fn read_pod(value: Value) -> Result<(PodName, PodObject), String> {
    let part = |path: &str| value.pointer(path).and_then(Value::as_str).unwrap_or_default();
    let name = format!("{}/{}", part("/metadata/namespace"), part("/metadata/name"));
    let name: PodName = name.parse().map_err(|error: NameError| error.to_string())?;
    let pod = PodObject::from_api(completed(ObjectKind::Pod, value)?);
    Ok((name, pod.map_err(|error| error.to_string())?))
}

/// Adds `apiVersion` and `kind`, which list items lack, and drops labels beyond [`MAX_LABELS`].
fn completed(kind: ObjectKind, mut value: Value) -> Result<Value, String> {
    let Some(object) = value.as_object_mut() else { return Err("expected a JSON object".into()) };
    if object.get("apiVersion").and_then(Value::as_str) != Some(STORED_VERSION) {
        object.insert("apiVersion".into(), kind.api_version().into());
    }
    object.insert("kind".into(), kind.name().into());
    if let Some(labels) = object.get_mut("metadata").and_then(|it| it.get_mut("labels")) {
        shorten(labels);
    }
    Ok(value)
}

/// Returns a fail-closed replacement for a NetworkPolicy that cannot be parsed: it isolates the selected pods and
/// allows nothing. If the pod selector cannot be parsed either, it selects all pods in the namespace.
pub fn fail_closed_policy(value: &Value) -> Option<NetworkPolicy> {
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

/// Parses and validates a ClusterNetwork, and fills in its block sizes.
fn network(mut value: Value) -> Result<ClusterNetwork, String> {
    let name = value.pointer("/metadata/name").cloned();
    if let Some(object) = value.as_object_mut() {
        object.remove("status");
        object.insert("metadata".into(), json!({"name": name}));
    }
    let served = Served(value);
    let mut network: ClusterNetwork =
        served.read().map_err(|error| wrong_setting(&served.0).unwrap_or(error))?;
    network.size_blocks(None);
    network.spec.adjust_stored(StoreKind::Kubernetes);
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

    /// Returns metadata with the fields that an API server adds to every object.
    fn metadata(name: &str) -> Value {
        json!({"name": name, "namespace": "shop", "uid": "u", "resourceVersion": "7", "generation": 1,
            "creationTimestamp": "2026-01-01T00:00:00Z", "managedFields": [{"manager": "kubectl"}]})
    }

    #[test]
    fn objects_parse_with_server_metadata_and_without_a_kind() {
        let spec = json!({"preset": "canal"});
        let status = json!({"conditions": []});
        let network = json!({"metadata": metadata("default"), "spec": spec, "status": status});
        let Ok(Object::ClusterNetwork(network)) = read(ObjectKind::ClusterNetwork, network) else { panic!() };
        assert_eq!(network.spec.egress_to_node, Some(EgressToNode::Policy), "as `tartan apply` sets it");
        let account = read(ObjectKind::ServiceAccount, json!({"metadata": metadata("web")}));
        assert_eq!(account.unwrap().name(), "shop/web");
        // A Namespace from a metadata-only watch.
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
    fn excess_pod_labels_are_dropped() {
        let labels: Map<String, Value> = (0..300).map(|at| (format!("l{at}"), json!("x"))).collect();
        let pod = json!({"metadata": {"name": "web", "namespace": "shop", "labels": labels}});
        let (name, pod) = read_pod(pod).unwrap();
        assert_eq!((name.to_string().as_str(), pod.labels.len()), ("shop/web", MAX_LABELS));
    }

    #[test]
    fn an_unparsable_policy_allows_nothing() {
        let selector = json!({"matchLabels": {"app": "web"}});
        let spec =
            json!({"podSelector": selector, "policyTypes": ["Ingress"], "ingress": [{"fromTheFuture": 1}]});
        let policy = json!({"metadata": metadata("web"), "spec": spec});
        assert!(read(ObjectKind::NetworkPolicy, policy.clone()).is_err());
        let closed = fail_closed_policy(&policy).unwrap();
        assert_eq!(closed.metadata.full_name(), "shop/web");
        assert_eq!((closed.spec.policy_types, closed.spec.ingress.len()), (vec![Direction::Ingress], 0));
        assert_eq!(closed.spec.pod_selector.match_labels.iter().count(), 1);
        let spec = json!({"podSelector": {"matchFuture": 1}, "policyTypes": ["Sideways"]});
        let closed = fail_closed_policy(&json!({"metadata": metadata("web"), "spec": spec})).unwrap();
        assert_eq!(closed.spec.policy_types, [Direction::Ingress, Direction::Egress]);
        assert!(closed.spec.pod_selector.match_labels.is_empty(), "the replacement selects all pods");
    }
}
