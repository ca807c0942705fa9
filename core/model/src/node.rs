//! Nodes, the paths between them, and the pod interfaces (endpoints) on them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::name::shorten;
use crate::node_labels::NodeLabels;
use crate::{
    AddressLoans, Bandwidth, Cidr, Container, ContainerId, Family, HealthSummary, HostPort, IfName,
    Interface, InterfaceAddress, Interfaces, ListName, Mac, Mtu, NetworkName, NodeId, NodeName, PodName,
    PublicKey, SleeveEnd, WireGuardEnd,
};

/// The record that a node publishes in the store for the other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    /// The node's stable identity.
    pub id: NodeId,
    /// The name, unique among live nodes.
    pub name: NodeName,
    /// The node's underlay addresses with their prefix lengths, at most one per family.
    pub addresses: Vec<InterfaceAddress>,
    /// All of the node's own interfaces, including the uplink. Release 0.4.0 publishes none.
    #[serde(default, skip_serializing_if = "Interfaces::is_empty")]
    pub interfaces: Interfaces,
    /// For a node behind NAT, the addresses that other nodes use to reach it, at most one per family.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public_addresses: Vec<IpAddr>,
    /// The NAT in front of the node, as other members of a mesh observe it. There is at most one entry for each family, and
    /// none for a family that has a configured public address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nat: Vec<NatAddress>,
    /// The underlay's MTU in bytes.
    pub mtu: Mtu,
    /// Labels from the node's configuration.
    #[serde(default, skip_serializing_if = "NodeLabels::is_empty")]
    pub labels: NodeLabels,
    /// The node's end of the sleeve (the userspace UDP tunnel).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleeve: Option<SleeveEnd>,
    /// The peers that do not answer this node through the sleeve, at most [`Node::MAX_UNREACHABLE`]. `None` if the node has no
    /// sleeve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<Vec<NodeId>>,
    /// The newest generation of object kinds that the node's agent understands. It is 0 for releases that do not publish this
    /// field.
    #[serde(default)]
    pub knows: u32,
    /// The node's health summary.
    #[serde(default, deserialize_with = "HealthSummary::read", skip_serializing_if = "Option::is_none")]
    pub health: Option<Box<HealthSummary>>,
    /// The addresses that the node borrows and lends. `None` if the node does not lend addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loans: Option<Box<AddressLoans>>,
    /// The node's WireGuard device, if a network may use the WireGuard path and the kernel supports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wireguard: Option<WireGuardEnd>,
}

impl Node {
    /// Returns true if the node still runs flannel or Calico instead of an agent.
    pub fn is_unmigrated(&self) -> bool {
        self.id.previous_daemon().is_some()
    }

    /// Returns true if the node runs Calico, and has no address of its own in the pod network.
    pub fn is_calico_without_tunnel(&self) -> bool {
        self.id.runs_calico() && self.loans.is_none()
    }

    /// Returns the public keys that the node publishes.
    pub fn keys(&self) -> impl Iterator<Item = PublicKey> + use<> {
        self.sleeve.and_then(|end| end.key).into_iter().chain(self.wireguard.map(|end| end.key))
    }

    /// Maximum number of peers that a node lists as unreachable. If there are more, it lists those with the lowest IDs.
    pub const MAX_UNREACHABLE: usize = 32;

    /// Returns the node's underlay address of the given family.
    pub fn address(&self, family: Family) -> Option<IpAddr> {
        self.interface_address(family).map(|address| address.address())
    }

    /// Returns the node's underlay address of the given family, with its prefix length.
    pub fn interface_address(&self, family: Family) -> Option<InterfaceAddress> {
        self.addresses.iter().copied().find(|address| address.family() == family)
    }

    /// Returns the configured public address of the given family, for a node behind NAT.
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

    /// Returns the address to which other nodes send tunnel packets: the NAT address if there is one, otherwise the node's own
    /// address.
    pub fn outer_address(&self, family: Family) -> Option<IpAddr> {
        let own = self.address(family)?;
        Some(self.translated_address(family).unwrap_or(own))
    }

    /// Returns the node's underlay addresses and its configured public addresses.
    pub fn all_addresses(&self) -> impl Iterator<Item = IpAddr> + use<'_> {
        let own = self.addresses.iter().map(InterfaceAddress::address);
        own.chain(self.public_addresses.iter().copied())
    }

    /// Returns [`Node::all_addresses`], and the addresses of all interfaces. An address can occur twice.
    pub fn host_addresses(&self) -> impl Iterator<Item = IpAddr> + use<'_> {
        self.all_addresses().chain(self.interfaces.addresses())
    }

    /// Returns true if an address is on one of the node's interfaces.
    pub fn holds(&self, address: IpAddr) -> bool {
        self.address(Family::of(address)) == Some(address) || self.interfaces.with_address(address).is_some()
    }

    pub fn uplink(&self) -> Option<&Interface> {
        self.interfaces.with_address(self.addresses.first()?.address())
    }

    /// Returns the addresses whose subnets the node reaches by ARP and NDP, beginning with the uplink's.
    pub fn subnets(&self) -> impl Iterator<Item = &InterfaceAddress> {
        let ethernet = self.interfaces.links.iter().filter(|link| link.is_ethernet);
        self.addresses.iter().chain(ethernet.flat_map(Interface::subnets))
    }

    /// Returns the address of the outgoing interface for each range of destinations. The first range that matches applies.
    pub fn sources(&self) -> Vec<(Cidr, IpAddr)> {
        let mut all = Vec::new();
        // A node has its address on the loopback interface because the addresses of its links are not routed.
        let uplink = self.uplink().filter(|uplink| uplink.name != IfName::LOOPBACK);
        for (range, link) in uplink.map(|_| self.interfaces.routes()).unwrap_or_default() {
            let own = self.interface_address(range.family()).filter(|own| link.has(own.address()));
            let in_subnet = own.iter().chain(link.subnets()).find(|own| own.network().covers(&range));
            let source = in_subnet.or(own.as_ref()).map(InterfaceAddress::address);
            let source =
                source.or_else(|| link.address(range.family())).or_else(|| self.address(range.family()));
            all.extend(source.map(|source| (range, source)));
        }
        all.extend(self.addresses.iter().map(|own| (Cidr::everything(own.family()), own.address())));
        all
    }

    /// Returns the address of the interface through which the node reaches a destination.
    pub fn source_to(&self, destination: IpAddr) -> Option<IpAddr> {
        let (_, source) = self.sources().into_iter().find(|(range, _)| range.contains(destination))?;
        Some(source)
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
    /// No encapsulation. Packets cross a shared link or, with BGP, routers that have routes to the pods.
    Direct,
    /// VXLAN encapsulation in the kernel (RFC 7348).
    Vxlan,
    /// Encrypted by the kernel's WireGuard.
    WireGuard,
    /// A userspace tunnel: the agents send the packets in UDP datagrams.
    Sleeve,
    /// The sleeve tunnel, with intermediate nodes that forward the datagrams.
    Relay,
}

/// The properties of a path that do not depend on the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathProperties {
    /// True if the agents carry the packets, so that traffic stops while an agent is down.
    pub is_userspace: bool,
    /// True if the path can encrypt on every kernel.
    pub always_encrypts: bool,
}

impl Path {
    pub const fn properties(self) -> PathProperties {
        match self {
            Path::Direct | Path::Vxlan | Path::WireGuard => {
                PathProperties { is_userspace: false, always_encrypts: false }
            }
            Path::Sleeve | Path::Relay => PathProperties { is_userspace: true, always_encrypts: true },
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
    /// All packets that this node sends are lost, or all replies are.
    #[error("does not answer through it")]
    NoAnswer,
    /// Large packets are lost, but small packets arrive.
    #[error("answers only small packets through it")]
    LargePacketsLost,
    /// The peer reports that it gets no replies on this path.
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

/// An error for a configuration value that this release does not support.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{what} {word} is not supported; use {served}")]
pub struct NotServed {
    what: &'static str,
    word: String,
    served: &'static str,
}

impl NotServed {
    /// Creates the error. `what` names the setting, `word` is the rejected value, and `served` lists the supported values.
    pub fn new(what: &'static str, word: &str, served: &'static str) -> NotServed {
        NotServed { what, word: shorten(word).escape_debug().to_string(), served }
    }
}

/// How a pod is attached to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Attachment {
    /// The pod has a /32 or /128 address that is routed to its link. Its gateway is the host end of the link.
    Routed,
    /// A port of the node's bridge, in one segment with the other pods of the node.
    Bridge,
}

/// The key by which a container runtime identifies one interface of a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttachmentKey {
    pub container: ContainerId,
    /// The interface's name inside the container.
    pub interface: IfName,
}

impl fmt::Display for AttachmentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.container, self.interface)
    }
}

/// The path of a network namespace as given by the runtime, with the device and inode numbers that show whether the path still
/// refers to the same namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetnsLocation {
    /// The path of the namespace file.
    pub path: String,
    /// The device number of the namespace file (stat(2)).
    pub device: u64,
    /// The inode number of the namespace file.
    pub inode: u64,
}

impl NetnsLocation {
    /// Returns a placeholder for a namespace that the runtime will create later.
    pub fn unmade(path: String) -> NetnsLocation {
        NetnsLocation { path, device: 0, inode: 0 }
    }

    /// Returns true if the namespace did not exist yet at the last check. Inode number 0 marks this case, because no file has
    /// it.
    pub fn is_unmade(&self) -> bool {
        self.inode == 0
    }
}

/// One interface of a pod, with the settings chosen when it was added. They apply until the interface is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Endpoint {
    /// The key by which the runtime identifies the interface.
    pub key: AttachmentKey,
    /// The pod's name. Without Kubernetes, this is the container's name in the namespace `default`.
    pub pod: PodName,
    /// The network to which the interface belongs.
    pub network: NetworkName,
    /// The runtime's name for the network. `None` in records written by older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub list: Option<ListName>,
    /// Whether the interface is routed or bridged.
    pub attachment: Attachment,
    /// The interface's addresses, at most one per family.
    pub addresses: Vec<IpAddr>,
    /// The block that each address is from, in the same order.
    pub blocks: Vec<Cidr>,
    /// The destinations that the pod routes through this interface, via the gateways of its addresses. Older records lack this
    /// field, which means default routes.
    #[serde(default = "everywhere")]
    pub routes: Vec<Cidr>,
    /// The MAC address of the pod's end of the link.
    pub mac: Mac,
    /// The interface name of the host's end of the link.
    pub link: IfName,
    /// The location of the pod's network namespace when the interface was added.
    pub netns: NetnsLocation,
    /// The labels that policy selectors match.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The pod's Kubernetes UID. It distinguishes a recreated pod from the previous pod with the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// The host ports that are forwarded to this interface.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<HostPort>,
    /// The interface's rate limits.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
    /// The container's properties, if the runtime requested the interface without CNI.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Container>,
    /// The interface's name inside the pod's namespace, if the runtime chose a name other than the one in `key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inside: Option<IfName>,
    /// The time when the interface was added, in milliseconds since 1970. Older agents recorded 0 unless pods could move
    /// between nodes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub since_ms: u64,
}

impl Endpoint {
    /// Returns the interface's name inside the pod's namespace.
    pub fn interface(&self) -> &IfName {
        self.inside.as_ref().unwrap_or(&self.key.interface)
    }

    /// Returns true if the interface exchanges packets only within its network.
    pub fn is_internal(&self) -> bool {
        self.container.as_ref().is_some_and(|container| container.is_internal)
    }

    /// Returns true if the pod's end of the link is still in the host namespace. Docker creates the container's namespace
    /// later, and then moves the interface into it.
    pub fn is_outside(&self) -> bool {
        self.netns.is_unmade()
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn everywhere() -> Vec<Cidr> {
    Family::ALL.map(Cidr::everything).to_vec()
}
