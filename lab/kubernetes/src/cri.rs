//! A client for the pod sandbox calls that a kubelet makes to a container runtime, using the Container Runtime Interface
//! (https://github.com/kubernetes/cri-api, version 1).

mod wire;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use http::uri::PathAndQuery;
use prost::Message;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use wire::{
    DnsConfig, Empty, LinuxPodSandboxConfig, LinuxSandboxSecurityContext, ListPodSandboxResponse,
    NamespaceOption, PodSandboxConfig, PodSandboxMetadata, PodSandboxStatusRequest, PodSandboxStatusResponse,
    PortMapping, RunPodSandboxRequest, SandboxId, StatusResponse,
};

/// Default timeout of a CRI call. It is the same as the kubelet's.
const CALL_TIMEOUT: Duration = Duration::from_secs(240);
/// The DNS server configured for pods, which need not exist. Without one, the runtime would look for the host's DNS
/// configuration.
const DNS: &str = "10.96.0.10";

/// A connection to a container runtime.
#[derive(Debug)]
pub struct Cri {
    runtime: Runtime,
    channel: Channel,
}

/// The specification of a pod to create.
#[derive(Debug, Clone, Default)]
pub struct NewPod {
    /// The pod's Kubernetes namespace.
    pub namespace: String,
    /// The pod's name. Its UID is derived from the namespace and the name.
    pub name: String,
    /// Number of earlier attempts to create this pod.
    pub attempt: u32,
    pub annotations: BTreeMap<String, String>,
    /// TCP port mappings, as (node port, pod port).
    pub ports: Vec<(u16, u16)>,
}

/// An existing pod sandbox, as listed by the runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    /// The sandbox ID, which CNI plugins receive as the container ID.
    pub id: String,
    /// The pod's Kubernetes namespace.
    pub namespace: String,
    pub name: String,
    /// True if the pod is running. A stopped pod stays listed until it is removed.
    pub is_ready: bool,
}

/// The addresses and process of a running pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Details {
    /// The pod's addresses, as returned by the CNI plugin.
    pub addresses: Vec<IpAddr>,
    /// The process that holds the pod's namespaces, as a PID in the node's PID namespace.
    pub pid: u32,
}

impl Cri {
    /// Connects to the socket of a runtime.
    ///
    /// # Errors
    /// Fails if nothing is listening on the socket.
    pub fn connect(socket: &Path) -> Result<Cri> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?;
        let channel = runtime.block_on(endpoint.connect());
        let channel = channel.with_context(|| format!("cannot connect to {}", socket.display()))?;
        Ok(Cri { runtime, channel })
    }

    /// Returns whether the runtime is ready, and the reason why its network is not ready (None if the network is ready).
    ///
    /// # Errors
    /// Fails if the runtime does not respond.
    pub fn status(&self) -> Result<(bool, Option<String>)> {
        let answer: StatusResponse =
            self.call("/runtime.v1.RuntimeService/Status", Empty {}, CALL_TIMEOUT)?;
        let conditions = answer.status.unwrap_or_default().conditions;
        let find = |kind: &str| conditions.iter().find(|condition| condition.kind == kind);
        let network = find("NetworkReady").filter(|condition| !condition.status);
        let is_ready = find("RuntimeReady").is_some_and(|condition| condition.status);
        Ok((is_ready, network.map(|condition| condition.message.clone())))
    }

    /// Creates a pod sandbox without containers, and returns its ID.
    ///
    /// # Errors
    /// Fails with the runtime's error message.
    pub fn run(&self, pod: &NewPod) -> Result<String> {
        self.run_within(pod, CALL_TIMEOUT)
    }

    /// Like [`Cri::run`], but with the timeout `limit`. On timeout, the runtime kills the CNI plugin.
    ///
    /// # Errors
    /// Fails with the runtime's error message, or on timeout.
    pub fn run_within(&self, pod: &NewPod, limit: Duration) -> Result<String> {
        let request = RunPodSandboxRequest { config: Some(pod.config()) };
        let answer: SandboxId = self.call("/runtime.v1.RuntimeService/RunPodSandbox", request, limit)?;
        Ok(answer.id)
    }

    /// Stops a pod. The runtime calls the CNI plugin to remove the pod's interface.
    ///
    /// # Errors
    /// Fails with the runtime's error message.
    pub fn stop(&self, id: &str) -> Result<()> {
        let request = SandboxId { id: id.into() };
        self.call::<_, Empty>("/runtime.v1.RuntimeService/StopPodSandbox", request, CALL_TIMEOUT).map(drop)
    }

    /// Removes a pod. The runtime calls the CNI plugin once more for this.
    ///
    /// # Errors
    /// Fails with the runtime's error message.
    pub fn remove(&self, id: &str) -> Result<()> {
        let request = SandboxId { id: id.into() };
        self.call::<_, Empty>("/runtime.v1.RuntimeService/RemovePodSandbox", request, CALL_TIMEOUT).map(drop)
    }

    /// Returns all pods, including stopped ones.
    ///
    /// # Errors
    /// Fails with the runtime's error message.
    pub fn list(&self) -> Result<Vec<Pod>> {
        let answer: ListPodSandboxResponse =
            self.call("/runtime.v1.RuntimeService/ListPodSandbox", Empty {}, CALL_TIMEOUT)?;
        let pod = |item: wire::PodSandbox| {
            let PodSandboxMetadata { name, namespace, .. } = item.metadata.unwrap_or_default();
            Pod { id: item.id, namespace, name, is_ready: item.state == wire::READY }
        };
        Ok(answer.items.into_iter().map(pod).collect())
    }

    /// Returns the addresses and the process of a pod.
    ///
    /// # Errors
    /// Fails if no pod has this ID, or if the pod has no process.
    pub fn details(&self, id: &str) -> Result<Details> {
        let request = PodSandboxStatusRequest { id: id.into(), verbose: true };
        let answer: PodSandboxStatusResponse =
            self.call("/runtime.v1.RuntimeService/PodSandboxStatus", request, CALL_TIMEOUT)?;
        let info: Value = serde_json::from_str(answer.info.get("info").map_or("", String::as_str))
            .context("the runtime returned no information about the pod's process")?;
        let pid = info.get("pid").and_then(Value::as_u64).and_then(|pid| u32::try_from(pid).ok());
        let network = answer.status.unwrap_or_default().network.unwrap_or_default();
        let others = network.additional_ips.into_iter().map(|other| other.ip);
        let texts = [network.ip].into_iter().chain(others).filter(|text| !text.is_empty());
        let addresses = texts.map(|text| text.parse()).collect::<Result<Vec<IpAddr>, _>>()?;
        Ok(Details { addresses, pid: pid.filter(|pid| *pid > 0).context("the pod has no process")? })
    }

    fn call<Q, R>(&self, path: &'static str, message: Q, limit: Duration) -> Result<R>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let answer = self.runtime.block_on(async {
            let mut grpc = Grpc::new(self.channel.clone());
            grpc.ready().await.map_err(|error| Status::from_error(Box::new(error)))?;
            let mut request = Request::new(message);
            request.set_timeout(limit);
            let codec = ProstCodec::<Q, R>::default();
            grpc.unary(request, PathAndQuery::from_static(path), codec).await
        });
        let name = path.rsplit('/').next().unwrap_or(path);
        Ok(answer.map_err(|status| anyhow!("{name}: {}", status.message()))?.into_inner())
    }
}

impl NewPod {
    /// Returns the pod UID that CNI plugins receive.
    pub fn uid(&self) -> String {
        format!("{}-{}", self.namespace, self.name)
    }

    fn config(&self) -> PodSandboxConfig {
        let port = |(host, pod): &(u16, u16)| PortMapping {
            container_port: i32::from(*pod),
            host_port: i32::from(*host),
        };
        PodSandboxConfig {
            metadata: Some(PodSandboxMetadata {
                name: self.name.clone(),
                uid: self.uid(),
                namespace: self.namespace.clone(),
                attempt: self.attempt,
            }),
            hostname: self.name.clone(),
            dns_config: Some(DnsConfig { servers: vec![DNS.into()] }),
            port_mappings: self.ports.iter().map(port).collect(),
            annotations: self.annotations.clone(),
            linux: Some(LinuxPodSandboxConfig {
                security_context: Some(LinuxSandboxSecurityContext {
                    // Give each container its own PID namespace.
                    namespace_options: Some(NamespaceOption { network: wire::POD, pid: wire::CONTAINER }),
                }),
            }),
        }
    }
}
