//! The Kubernetes `v1` objects that policies refer to: Namespace, Pod and ServiceAccount. Users paste complete objects,
//! so irrelevant fields are ignored.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tartan_model::Name;

use crate::calico::{AddressAnnotations, Checked};
use crate::erased;
use crate::istio::add_proxy_label;
use crate::label::Labels;
use crate::meta::{NamespaceMeta, ObjectMeta, nullable};
use crate::policy::{MAX_PARTS, Parts, PolicyError, Protocol, is_port_name, port_number};
use crate::written::{Whole, unless_empty};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CoreVersion {
    #[serde(rename = "v1")]
    V1,
}

/// A Namespace, whose labels are matched by namespace selectors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Namespace {
    pub api_version: CoreVersion,
    pub kind: NamespaceKind,
    pub metadata: NamespaceMeta,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamespaceKind {
    Namespace,
}

/// A ServiceAccount, whose labels are matched by service account selectors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceAccount {
    pub api_version: CoreVersion,
    pub kind: ServiceAccountKind,
    pub metadata: ObjectMeta,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceAccountKind {
    ServiceAccount,
}

/// A Pod object, which supplements the information from the container runtime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pod {
    pub api_version: CoreVersion,
    pub kind: PodKind,
    pub metadata: ObjectMeta,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "PodSpec::is_empty")]
    pub spec: PodSpec,
    /// The pod's addresses, used only for offline analysis of files. They are not stored.
    #[serde(default, deserialize_with = "nullable", skip_serializing)]
    pub status: PodStatus,
}

/// The part of a Pod's `status` that Tartan reads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Value")]
pub struct PodStatus {
    /// The pod's addresses. Empty for a terminated pod, because another pod may have them by now.
    pub addresses: Vec<IpAddr>,
    /// True if the Pod is a workload's template, and so stands for any number of replicas.
    pub is_template: bool,
}

impl From<Value> for PodStatus {
    fn from(status: Value) -> PodStatus {
        let has_ended = matches!(status.get("phase").and_then(Value::as_str), Some("Succeeded" | "Failed"));
        let listed = status.get("podIPs").and_then(Value::as_array).into_iter().flatten();
        let texts = status.get("podIP").into_iter().chain(listed.filter_map(|entry| entry.get("ip")));
        let mut addresses: Vec<IpAddr> =
            texts.filter_map(|text| text.as_str()?.parse().ok()).filter(|_| !has_ended).collect();
        addresses.sort_by_key(IpAddr::is_ipv6);
        addresses.dedup_by_key(|address| address.is_ipv6());
        PodStatus { addresses, is_template: false }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PodKind {
    Pod,
}

/// The part of a Pod's `spec` that policies can match.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodSpec {
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub containers: Parts<Container>,
    /// Init containers. The ports of those that keep running (sidecars) count as ports of the pod.
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub init_containers: Parts<InitContainer>,
    #[serde(default, deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<Name>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InitContainer {
    /// `Always` makes the container a sidecar (Kubernetes, "Sidecar Containers").
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_policy: Option<String>,
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub ports: Parts<ContainerPort>,
}

impl InitContainer {
    fn is_sidecar(&self) -> bool {
        self.restart_policy.as_deref() == Some("Always")
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub ports: Parts<ContainerPort>,
}

/// A port that a container listens on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", try_from = "WrittenContainerPort")]
pub struct ContainerPort {
    /// The name by which policies can refer to the port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The port, 1 to 65535.
    pub container_port: u16,
    pub protocol: Protocol,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WrittenContainerPort {
    name: Option<String>,
    container_port: Whole,
    protocol: Option<Protocol>,
}

impl TryFrom<WrittenContainerPort> for ContainerPort {
    type Error = PolicyError;
    fn try_from(written: WrittenContainerPort) -> Result<Self, PolicyError> {
        let name = written.name.filter(|name| !name.is_empty());
        if let Some(name) = name.as_ref().filter(|name| !is_port_name(name)) {
            return Err(PolicyError::port(name));
        }
        let container_port = port_number(written.container_port.0)?;
        Ok(ContainerPort { name, container_port, protocol: written.protocol.unwrap_or_default() })
    }
}

impl PodSpec {
    fn is_empty(&self) -> bool {
        *self == PodSpec::default()
    }
}

/// The attributes of a Namespace that the agent uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamespaceObject {
    pub labels: Labels,
    /// The annotations that control address assignment for the namespace's pods.
    pub addresses: Option<Box<AddressAnnotations>>,
}

/// The attributes of a Pod that the agent uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodObject {
    /// The pod's UID, if an API server has assigned one.
    pub uid: Option<String>,
    /// The pod's labels, including [`PROXY_LABEL`](crate::istio::PROXY_LABEL) if the pod has an Istio proxy.
    pub labels: Arc<Labels>,
    /// The pod's named ports. If two ports share a name, policies match both.
    pub ports: Vec<NamedPort>,
    /// The pod's service account, if the Pod specifies one.
    pub service_account: Option<Name>,
    /// The annotations that control the pod's address assignment.
    pub addresses: Option<Box<AddressAnnotations>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamedPort {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
}

impl PodObject {
    /// Parses a Pod as the API server returns it.
    ///
    /// # Errors
    /// Fails if the value is not a valid Pod.
    pub fn from_api(pod: Value) -> serde_json::Result<PodObject> {
        let uid = runtime_uid(&pod);
        let pod: Pod = erased::read(pod)?;
        Ok(PodObject { uid, ..pod.into() })
    }
}

/// Returns the UID by which container runtimes identify a pod. A static pod's UID differs from that of its mirror Pod
/// in the API, which records it in an annotation (Kubernetes, "Well-Known Labels, Annotations and Taints").
fn runtime_uid(pod: &Value) -> Option<String> {
    let mirrored = pod.pointer("/metadata/annotations/kubernetes.io~1config.mirror");
    mirrored.or_else(|| pod.pointer("/metadata/uid"))?.as_str().map(str::to_owned)
}

impl From<Namespace> for NamespaceObject {
    fn from(Namespace { metadata, .. }: Namespace) -> NamespaceObject {
        let addresses = AddressAnnotations::of(&metadata.annotations);
        NamespaceObject { labels: metadata.labels, addresses }
    }
}

impl From<Pod> for PodObject {
    fn from(mut pod: Pod) -> PodObject {
        let sidecar = pod.metadata.annotations.istio_sidecar.as_ref();
        add_proxy_label(&mut pod.metadata.labels, sidecar.is_some_and(|status| !status.is_empty()));
        let named = |port: ContainerPort| {
            Some(NamedPort { name: port.name?, protocol: port.protocol, port: port.container_port })
        };
        let sidecars = pod.spec.init_containers.0.into_iter().filter(InitContainer::is_sidecar);
        let ports = pod.spec.containers.0.into_iter().flat_map(|container| container.ports.0);
        let ports = ports.chain(sidecars.flat_map(|container| container.ports.0));
        PodObject {
            uid: None,
            addresses: AddressAnnotations::of(&pod.metadata.annotations),
            labels: Arc::new(pod.metadata.labels),
            ports: ports.filter_map(named).take(MAX_PARTS).collect(),
            service_account: pod.spec.service_account_name,
        }
    }
}

impl Checked for Namespace {}
impl Checked for Pod {}
impl Checked for ServiceAccount {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_has_the_uid_that_the_runtime_knows() {
        let read = |annotations: Value| {
            let metadata = serde_json::json!({"name": "web-0", "uid": "2f9c", "annotations": annotations});
            let pod = serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
            PodObject::from_api(pod).unwrap().uid.unwrap()
        };
        assert_eq!(read(Value::Null), "2f9c");
        assert_eq!(read(serde_json::json!({"kubernetes.io/config.mirror": "7be1"})), "7be1");
        assert!(PodObject::from_api(Value::Null).is_err());
    }

    #[test]
    fn pods_with_istios_sidecar_and_its_gateways_have_a_proxy() {
        let has_proxy = |annotations: Value, labels: Value| {
            let metadata = serde_json::json!({"name": "web-0", "annotations": annotations, "labels": labels});
            let pod = serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
            crate::istio::has_proxy(&PodObject::from_api(pod).unwrap().labels)
        };
        assert!(!has_proxy(serde_json::json!({"sidecar.istio.io/inject": "true"}), Value::Null));
        let injected = serde_json::json!({"sidecar.istio.io/status": "{\"containers\":[]}"});
        assert!(has_proxy(injected, Value::Null));
        let gateway = serde_json::json!({"gateway.istio.io/managed": "istio.io-gateway-controller"});
        assert!(has_proxy(Value::Null, gateway));
    }
}
