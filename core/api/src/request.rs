//! The CNI plugin's requests to the agent, and the agent's response to an ADD. The Docker and podman drivers send the
//! same requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::{
    AttachmentKey, Bandwidth, Cidr, Container, HostPort, IfName, InterfaceAddress, ListName, Mac, Mtu,
    NetworkName, PodName,
};

use crate::prev::ListedInterface;

/// A CNI ADD request. The file descriptor of the network namespace is sent with it over the socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Add {
    /// The container ID and interface name that identify the attachment.
    pub key: AttachmentKey,
    pub pod: PodName,
    pub network: NetworkName,
    /// The path of the pod's network namespace, from `CNI_NETNS`. At most 4096 bytes.
    pub netns: String,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The name of the network in the runtime's CNI configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub list: Option<ListName>,
    /// The requested static addresses, at most one per IP family.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ips: Vec<IpAddr>,
    /// The requested MAC address. If `None`, the agent chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
    /// The pod's UID in Kubernetes, which distinguishes it from earlier pods with the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// The host ports to forward to the pod.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<HostPort>,
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
    /// Details of the container, if the request comes from the Docker or podman driver instead of CNI.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Container>,
}

/// A CNI CHECK request. The file descriptor of the network namespace is sent with it over the socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Check {
    pub key: AttachmentKey,
    /// The expected configuration of the interface, from the result of CNI ADD.
    pub listed: ListedInterface,
}

/// A CNI GC request, which removes a network's stale interfaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Gc {
    /// The name of the network in the runtime's CNI configuration.
    pub list: ListName,
    /// The interfaces that are still in use and must be kept.
    pub valid: BTreeSet<AttachmentKey>,
}

/// A CNI DEL request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Del {
    pub key: AttachmentKey,
}

/// The agent's response to a CNI ADD. The plugin converts it to a result in the runtime's CNI version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Added {
    /// The host side of the veth pair.
    pub host: Interface,
    /// The container side of the veth pair.
    pub container: Interface,
    /// The pods' MTU in bytes.
    pub mtu: Mtu,
    /// The container's addresses with their gateways.
    pub ips: Vec<AddedIp>,
    /// The container's routes.
    pub routes: Vec<AddedRoute>,
    /// The DNS servers that resolve container names, if this node runs any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub name_servers: Vec<IpAddr>,
}

/// An interface in the result of a CNI ADD.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interface {
    pub name: IfName,
    pub mac: Mac,
}

/// An address in the result of a CNI ADD.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedIp {
    pub address: InterfaceAddress,
    pub gateway: IpAddr,
}

/// A route in the result of a CNI ADD.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedRoute {
    pub dst: Cidr,
    /// The next hop.
    pub gw: IpAddr,
}
