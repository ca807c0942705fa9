//! The `v1` objects of Kubernetes that policies speak of: Namespace, Pod, ServiceAccount. People paste whole ones, so what
//! does not matter here is passed over.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tartan_model::Name;

use crate::calico::{AddressAnnotations, Checked};
use crate::erased;
use crate::istio::note_proxy;
use crate::label::Labels;
use crate::meta::{NamespaceMeta, ObjectMeta, nullable};
use crate::policy::{MAX_PARTS, Parts, PolicyError, Protocol, is_port_name, port_number};
use crate::written::{Whole, unless_empty};

/// The one API version of these kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CoreVersion {
    /// The first.
    #[serde(rename = "v1")]
    V1,
}

/// A Namespace: its labels are what namespace selectors ask for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Namespace {
    /// Always `v1`.
    pub api_version: CoreVersion,
    /// Always `Namespace`.
    pub kind: NamespaceKind,
    /// Its name and labels.
    pub metadata: NamespaceMeta,
}

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamespaceKind {
    /// A namespace.
    Namespace,
}

/// A ServiceAccount: its labels are what service account selectors ask for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceAccount {
    /// Always `v1`.
    pub api_version: CoreVersion,
    /// Always `ServiceAccount`.
    pub kind: ServiceAccountKind,
    /// Its name, namespace and labels.
    pub metadata: ObjectMeta,
}

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceAccountKind {
    /// A service account.
    ServiceAccount,
}

/// A Pod: what is known of it besides what the container runtime says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pod {
    /// Always `v1`.
    pub api_version: CoreVersion,
    /// Always `Pod`.
    pub kind: PodKind,
    /// Its name, namespace and labels.
    pub metadata: ObjectMeta,
    /// Its containers and account.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "PodSpec::is_empty")]
    pub spec: PodSpec,
    /// Its addresses, for analyses of files. They are not stored.
    #[serde(default, deserialize_with = "nullable", skip_serializing)]
    pub status: PodStatus,
}

/// What Kubernetes reports about a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Value")]
pub struct PodStatus {
    /// The pod's addresses. A pod that has ended has none, because another pod may use them by now.
    pub addresses: Vec<IpAddr>,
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
        PodStatus { addresses }
    }
}

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PodKind {
    /// A pod.
    Pod,
}

/// The part of a pod's specification that policies speak of.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodSpec {
    /// Its containers.
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub containers: Parts<Container>,
    /// Containers that are started first. Those that go on running, the sidecars, serve ports, too.
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub init_containers: Parts<InitContainer>,
    /// The service account that it runs as.
    #[serde(default, deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<Name>,
}

/// A container that is started before the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InitContainer {
    /// `Always` makes it a sidecar (Kubernetes, "Sidecar Containers").
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_policy: Option<String>,
    /// Ports that it serves.
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub ports: Parts<ContainerPort>,
}

impl InitContainer {
    fn is_sidecar(&self) -> bool {
        self.restart_policy.as_deref() == Some("Always")
    }
}

/// A container of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// Ports that it serves.
    #[serde(default, skip_serializing_if = "Parts::is_empty")]
    pub ports: Parts<ContainerPort>,
}

/// A port that a container serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", try_from = "WrittenContainerPort")]
pub struct ContainerPort {
    /// What policies may call it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The port, 1 to 65535.
    pub container_port: u16,
    /// The protocol.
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

/// What is asked of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamespaceObject {
    /// Its labels.
    pub labels: Labels,
    /// What annotations say about the addresses of its pods.
    pub addresses: Option<Box<AddressAnnotations>>,
}

/// What is asked of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodObject {
    /// Its uid, if an API server has given it one.
    pub uid: Option<String>,
    /// Its labels, among them [`PROXY_LABEL`](crate::istio::PROXY_LABEL) if its proxy is Istio's.
    pub labels: Arc<Labels>,
    /// Its ports that have a name. Two may share one: policies mean both.
    pub ports: Vec<NamedPort>,
    /// The service account that it runs as, if it says one.
    pub service_account: Option<Name>,
    /// What annotations say about its addresses.
    pub addresses: Option<Box<AddressAnnotations>>,
}

/// A port by its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamedPort {
    /// The name.
    pub name: String,
    /// The protocol.
    pub protocol: Protocol,
    /// The port.
    pub port: u16,
}

impl PodObject {
    /// Reads a Pod as an API server reports it.
    ///
    /// # Errors
    /// When it is none.
    pub fn from_api(pod: Value) -> serde_json::Result<PodObject> {
        let uid = runtime_uid(&pod);
        let pod: Pod = erased::read(pod)?;
        Ok(PodObject { uid, ..pod.into() })
    }
}

/// The uid that container runtimes know a pod by. A static pod has another one than the object that mirrors it in the API, which
/// names it in an annotation (Kubernetes, "Well-Known Labels, Annotations and Taints").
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
        note_proxy(&mut pod.metadata.labels, sidecar.is_some_and(|status| !status.is_empty()));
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
