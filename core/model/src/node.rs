//! Nodes and the pods' interfaces on them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::name::shorten;
use crate::{
    AddressLoans, Bandwidth, Cidr, Container, ContainerId, Family, Feature, HealthSummary, HostPort, IfName,
    InterfaceAddress, ListName, Mac, Mtu, NetworkName, NodeId, NodeName, PodName, PublicKey, SleeveEnd,
    WireGuardEnd,
};

/// A node as the others see it: this is what it publishes in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    /// The stable identity.
    pub id: NodeId,
    /// The name, unique among live nodes.
    pub name: NodeName,
    /// Addresses on the underlay with their networks, at most one a family.
    pub addresses: Vec<InterfaceAddress>,
    /// Addresses that the others reach it by instead, at most one a family: it stands behind NAT. Releases before 0.2
    /// do not know of them, and use the others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public_addresses: Vec<IpAddr>,
    /// The NAT in front of the node, as other members of a mesh observe it. There is at most one entry for each family, and
    /// none for a family that has a configured public address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nat: Vec<NatAddress>,
    /// The underlay's MTU in bytes.
    pub mtu: Mtu,
    /// Labels from the node's configuration. Releases before 0.2 do not know of them, and pass them over.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Its end of the sleeve. Releases before 0.2 have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleeve: Option<SleeveEnd>,
    /// The nodes that do not answer it in the sleeve, at most [`Node::MAX_UNREACHABLE`]. None: it has no sleeve, or runs a release
    /// that carries no packets of other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<Vec<NodeId>>,
    /// The newest generation of object kinds that its agent understands. Releases that publish none know only those of
    /// generation 0.
    #[serde(default)]
    pub knows: u32,
    /// Its health. Older releases publish none.
    #[serde(default, deserialize_with = "HealthSummary::read", skip_serializing_if = "Option::is_none")]
    pub health: Option<Box<HealthSummary>>,
    /// The addresses that it borrows and lends. `None` if it does not lend addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loans: Option<Box<AddressLoans>>,
    /// Its WireGuard device, if a network may use that path and the kernel supports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wireguard: Option<WireGuardEnd>,
}

impl Node {
    /// The end of the IDs that stand for nodes of flannel while a cluster migrates. The rest is the MAC address of their tunnel.
    pub const FLANNEL_ID: [u8; 10] = *b"of flannel";

    /// Returns true if the node runs flannel instead of an agent.
    pub fn runs_flannel(&self) -> bool {
        self.id.bytes().ends_with(&Node::FLANNEL_ID)
    }

    /// Returns true if the node's agent can authenticate without a password.
    pub fn supports_node_keys(&self) -> bool {
        self.supports(Feature::NodeKeys) && !self.runs_flannel()
    }

    /// Returns the public keys that the node publishes.
    pub fn keys(&self) -> impl Iterator<Item = PublicKey> + use<> {
        self.sleeve.and_then(|end| end.key).into_iter().chain(self.wireguard.map(|end| end.key))
    }

    /// The most nodes that a node names as unreachable; of more the first by id.
    pub const MAX_UNREACHABLE: usize = 32;

    /// The node's address of a family on its own link.
    pub fn address(&self, family: Family) -> Option<IpAddr> {
        self.interface_address(family).map(|address| address.address())
    }

    /// The same with the link's network.
    pub fn interface_address(&self, family: Family) -> Option<InterfaceAddress> {
        self.addresses.iter().copied().find(|address| address.family() == family)
    }

    /// The address of a family that is reached from behind NAT, if there is NAT before the node.
    pub fn public_address(&self, family: Family) -> Option<IpAddr> {
        self.public_addresses.iter().copied().find(|address| Family::of(*address) == family)
    }

    /// Returns the NAT that other nodes have observed for a family.
    pub fn nat(&self, family: Family) -> Option<&NatAddress> {
        self.nat.iter().find(|nat| Family::of(nat.address) == family)
    }

    /// Returns the address that NAT translates the node's own address to, whether it is configured or observed.
    pub fn translated_address(&self, family: Family) -> Option<IpAddr> {
        self.public_address(family).or(self.nat(family).map(|nat| nat.address))
    }

    /// The address of a family that others send tunnel packets to.
    pub fn outer_address(&self, family: Family) -> Option<IpAddr> {
        let own = self.address(family)?;
        Some(self.translated_address(family).unwrap_or(own))
    }

    /// Every address by which the node may send or be reached.
    pub fn all_addresses(&self) -> impl Iterator<Item = IpAddr> + use<'_> {
        let own = self.addresses.iter().map(InterfaceAddress::address);
        own.chain(self.public_addresses.iter().copied())
    }
}

/// The outside address of the NAT router in front of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NatAddress {
    /// The source address that other nodes see.
    pub address: IpAddr,
    /// True if the router forwards the node's ports, so that other nodes can open connections to it.
    pub is_forwarded: bool,
    /// The nodes that see this one at its own address, because they are on its side of the router.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub neighbors: Vec<NodeId>,
}

/// How a node reaches a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "String")]
pub enum Path {
    /// Without encapsulation: on a common link, or with BGP through routers that have routes to the pods.
    Direct,
    /// In VXLAN by the kernel (RFC 7348).
    Vxlan,
    /// Encrypted by the kernel's WireGuard.
    WireGuard,
    /// In UDP datagrams by the agents themselves.
    Sleeve,
    /// The same, with other nodes between that pass the datagrams on.
    Relay,
}

/// The facts about a path that do not depend on the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathProperties {
    /// True if the agents carry the packets, so that traffic stops while an agent is down.
    pub is_userspace: bool,
    /// True if the path can encrypt on every kernel.
    pub always_encrypts: bool,
    /// The feature that an agent needs to read the path's name in the store.
    pub feature: Option<Feature>,
}

impl Path {
    pub const fn properties(self) -> PathProperties {
        match self {
            Path::Direct | Path::Vxlan => {
                PathProperties { is_userspace: false, always_encrypts: false, feature: None }
            }
            Path::WireGuard => PathProperties {
                is_userspace: false,
                always_encrypts: false,
                feature: Some(Feature::WireGuard),
            },
            Path::Sleeve | Path::Relay => {
                PathProperties { is_userspace: true, always_encrypts: true, feature: Some(Feature::Sleeve) }
            }
        }
    }
}

impl TryFrom<String> for Path {
    type Error = NotServed;
    fn try_from(word: String) -> Result<Self, NotServed> {
        match word.as_str() {
            "direct" => Ok(Path::Direct),
            "vxlan" => Ok(Path::Vxlan),
            "wireguard" => Ok(Path::WireGuard),
            "sleeve" => Ok(Path::Sleeve),
            "relay" => Ok(Path::Relay),
            _ => Err(NotServed::new("path", &word, "direct, vxlan, wireguard, sleeve or relay")),
        }
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Path::Direct => "direct",
            Path::Vxlan => "vxlan",
            Path::WireGuard => "wireguard",
            Path::Sleeve => "sleeve",
            Path::Relay => "relay",
        })
    }
}

/// Which packets are lost on a path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Error)]
#[serde(rename_all = "kebab-case")]
pub enum PathFault {
    /// All that this node sends, or all answers.
    #[error("does not answer through it")]
    NoAnswer,
    /// Large ones.
    #[error("answers only small packets through it")]
    LargePacketsLost,
    /// All that the peer sends, as it says.
    #[error("gets no answer through it")]
    NoAnswerForPeer,
    /// This percentage of the round trips fails.
    #[error("loses {0}% of the probes through it")]
    Loss(u8),
}

impl PathFault {
    /// Returns true if the path still carries most packets of every size.
    pub const fn is_partial(self) -> bool {
        matches!(self, PathFault::Loss(_))
    }
}

/// A word of the configuration that this release has no answer to.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{what} {word} is not supported; use {served}")]
pub struct NotServed {
    what: &'static str,
    word: String,
    served: &'static str,
}

impl NotServed {
    /// The error for a refused word: `what` it stands for, and what could be written instead.
    pub fn new(what: &'static str, word: &str, served: &'static str) -> NotServed {
        NotServed { what, word: shorten(word).escape_debug().to_string(), served }
    }
}

/// How a pod is attached to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Attachment {
    /// One address, /32 or /128, routed to the pod's link; the gateway is the link's other end.
    Routed,
    /// A port of the node's bridge, in one segment with the other pods of the node.
    Bridge,
}

/// What a container runtime calls one interface of a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttachmentKey {
    /// The container.
    pub container: ContainerId,
    /// The interface's name inside it.
    pub interface: IfName,
}

impl fmt::Display for AttachmentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.container, self.interface)
    }
}

/// A network namespace as the runtime named it, and the numbers that tell whether the name still means it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetnsPlace {
    /// The path of its file.
    pub path: String,
    /// The device number of what is behind the path (stat(2)).
    pub device: u64,
    /// The inode number of what is behind the path.
    pub inode: u64,
}

impl NetnsPlace {
    /// The place of a namespace that the runtime makes later.
    pub fn unmade(path: String) -> NetnsPlace {
        NetnsPlace { path, device: 0, inode: 0 }
    }

    /// Whether the runtime had not made the namespace yet when it was last looked for. No file has the inode number 0.
    pub fn is_unmade(&self) -> bool {
        self.inode == 0
    }
}

/// One pod's interface: the choices made for it when it was added, which hold until it is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Endpoint {
    /// The runtime's name for it.
    pub key: AttachmentKey,
    /// The pod; without Kubernetes its name is the container's, in namespace `default`.
    pub pod: PodName,
    /// The network that it is in.
    pub network: NetworkName,
    /// What the runtime calls the network. Records of before it was kept have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub list: Option<ListName>,
    /// How it is attached.
    pub attachment: Attachment,
    /// Its addresses, at most one a family.
    pub addresses: Vec<IpAddr>,
    /// The block that each address is from, in the same order.
    pub blocks: Vec<Cidr>,
    /// What the pod reaches through it, by the gateways of its addresses. Before this was kept it was everything.
    #[serde(default = "everywhere")]
    pub routes: Vec<Cidr>,
    /// The MAC address of the pod's end.
    pub mac: Mac,
    /// The name of the host's end.
    pub link: IfName,
    /// Where its namespace was found when it was added.
    pub netns: NetnsPlace,
    /// Labels that policy selects by.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The pod's uid in Kubernetes. A pod that is created again has the name of the one before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// Ports of the node that lead to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<HostPort>,
    /// Limits of its traffic.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
    /// Its container, if the runtime asks without CNI.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Container>,
    /// The interface's name in its namespace, if the runtime gave it another one than in the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inside: Option<IfName>,
    /// When it was added, in milliseconds since 1970. Older agents recorded 0 unless pods could move between nodes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub since_ms: u64,
}

impl Endpoint {
    /// The interface's name in its namespace.
    pub fn interface(&self) -> &IfName {
        self.inside.as_ref().unwrap_or(&self.key.interface)
    }

    /// Returns true if the interface exchanges packets only within its network.
    pub fn is_internal(&self) -> bool {
        self.container.as_ref().is_some_and(|container| container.is_internal)
    }

    /// Whether the pod's end is still in the node's own namespace: Docker moves it into the container's, which it makes later.
    pub fn is_outside(&self) -> bool {
        self.netns.is_unmade()
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde hands over a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn everywhere() -> Vec<Cidr> {
    Family::ALL.map(Cidr::everything).to_vec()
}
