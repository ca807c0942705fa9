//! Elements: what varies in our nftables.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::Serialize;
use tartan_model::{Cidr, Family, IfName, Mac, Protocol, Vni};

use crate::nftables::TableFamily;

/// An element of a set or map of ours; it is there or not.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Element {
    /// Which table.
    pub table: TableFamily,
    /// What it says, which tells the set.
    pub value: ElementValue,
}

/// What an element says.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ElementValue {
    /// Frames by this link may come from this MAC address.
    Mac(IfName, Mac),
    /// Packets by this link, from this MAC address, may come from this address.
    Source(IfName, Mac, IpAddr),
    /// Packets on this bridge port from this MAC address may also have a source address in this range.
    ExtraSource(IfName, Mac, Cidr),
    /// The pod with this address is internal, and may exchange packets with this range. One of its ranges contains the address.
    Internal(IpAddr, Cidr),
    /// This is a node's address.
    Node(IpAddr),
    /// No pod sends to a node on this port: it is a tunnel's.
    Tunnel(Protocol, u16),
    /// No pod sends to a node on this port: it is the agents' own.
    Control(Protocol, u16),
    /// VXLAN by this UDP port with this identifier is ours, and comes from nodes only.
    Vxlan(u16, Vni),
    /// This link is a port of a bridge of ours that frames may go back by.
    Port(IfName),
    /// Connections from here to there take this node's address.
    Masquerade(Cidr, Cidr),
    /// Those from here to there do not.
    NoMasquerade(Cidr, Cidr),
    /// Here is one network, there another.
    CrossNetwork(Cidr, Cidr),
    /// This node announces a range of Service addresses, and must not forward packets that are still addressed to it.
    ServiceRange(Cidr),
    /// Connections to a port of this node lead to a port of a pod.
    HostPort {
        /// The protocol.
        protocol: Protocol,
        /// The node's address; None for all of the same family.
        address: Option<IpAddr>,
        /// The node's port.
        port: u16,
        /// The pod's address and port.
        to: SocketAddr,
    },
    /// A pod with this address may reach itself by a port of this node.
    Itself(IpAddr),
    /// VXLAN by this UDP port with this identifier has to be encrypted by IPsec.
    EncryptedVxlan(u16, Vni),
    /// A pod of this node has this address of a segment over all nodes: no connection to it takes this node's address.
    LocalPod(IpAddr),
    /// Pods have addresses in this range, and their packets must be encrypted on the underlay.
    EncryptedRange(Cidr),
    /// Stray frames of this family that leave by this port of a bridge get this tag ([`crate::receiver_tag`]).
    Receiver(IfName, Family, Ipv4Addr),
}

impl ElementValue {
    /// The link that it is about.
    pub const fn link(&self) -> Option<&IfName> {
        match self {
            ElementValue::Mac(link, _)
            | ElementValue::Source(link, ..)
            | ElementValue::ExtraSource(link, ..)
            | ElementValue::Port(link)
            | ElementValue::Receiver(link, ..) => Some(link),
            ElementValue::Node(_)
            | ElementValue::Tunnel(..)
            | ElementValue::Control(..)
            | ElementValue::Vxlan(..) => None,
            ElementValue::Masquerade(..)
            | ElementValue::NoMasquerade(..)
            | ElementValue::ServiceRange(_)
            | ElementValue::CrossNetwork(..) => None,
            ElementValue::HostPort { .. } | ElementValue::Itself(_) | ElementValue::Internal(..) => None,
            ElementValue::EncryptedVxlan(..)
            | ElementValue::LocalPod(_)
            | ElementValue::EncryptedRange(_) => None,
        }
    }

    /// Whether it says which packets have to be encrypted.
    pub const fn refuses_plain(&self) -> bool {
        matches!(self, ElementValue::EncryptedVxlan(..) | ElementValue::EncryptedRange(_))
    }

    /// The set that it belongs to.
    pub fn set(&self) -> &'static str {
        match self {
            ElementValue::Mac(..) => "macs",
            ElementValue::Source(_, _, IpAddr::V4(_)) => "sources_ipv4",
            ElementValue::Source(_, _, IpAddr::V6(_)) => "sources_ipv6",
            ElementValue::ExtraSource(_, _, range) => by_family(range, ["extra_ipv4", "extra_ipv6"]),
            ElementValue::Internal(_, range) => by_family(range, ["internal_ipv4", "internal_ipv6"]),
            ElementValue::Node(IpAddr::V4(_)) => "nodes_ipv4",
            ElementValue::Node(IpAddr::V6(_)) => "nodes_ipv6",
            ElementValue::Tunnel(..) => "tunnels",
            ElementValue::Control(..) => "control",
            ElementValue::Vxlan(..) => "vnis",
            ElementValue::Port(_) => "ports",
            ElementValue::Masquerade(from, _) => by_family(from, ["masquerade_ipv4", "masquerade_ipv6"]),
            ElementValue::NoMasquerade(from, _) => by_family(from, ["kept_ipv4", "kept_ipv6"]),
            ElementValue::CrossNetwork(from, _) => by_family(from, ["across_ipv4", "across_ipv6"]),
            ElementValue::ServiceRange(range) => by_family(range, ["services_ipv4", "services_ipv6"]),
            ElementValue::HostPort { address: Some(_), to: SocketAddr::V4(_), .. } => "host_ports_ipv4",
            ElementValue::HostPort { address: Some(_), to: SocketAddr::V6(_), .. } => "host_ports_ipv6",
            ElementValue::HostPort { address: None, to: SocketAddr::V4(_), .. } => "any_host_ports_ipv4",
            ElementValue::HostPort { address: None, to: SocketAddr::V6(_), .. } => "any_host_ports_ipv6",
            ElementValue::Itself(IpAddr::V4(_)) => "itself_ipv4",
            ElementValue::Itself(IpAddr::V6(_)) => "itself_ipv6",
            ElementValue::EncryptedVxlan(..) => "encrypted_vnis",
            ElementValue::LocalPod(IpAddr::V4(_)) => "local_ipv4",
            ElementValue::LocalPod(IpAddr::V6(_)) => "local_ipv6",
            ElementValue::EncryptedRange(range) => by_family(range, ["pods_ipv4", "pods_ipv6"]),
            ElementValue::Receiver(_, Family::Ipv4, _) => "receivers_ipv4",
            ElementValue::Receiver(_, Family::Ipv6, _) => "receivers_ipv6",
        }
    }

    /// Whether the kernel refuses it beside another element of its set that shares something with it: a pair of addresses, or
    /// the key of a map.
    pub const fn is_exclusive(&self) -> bool {
        matches!(
            self,
            ElementValue::Masquerade(..)
                | ElementValue::NoMasquerade(..)
                | ElementValue::CrossNetwork(..)
                | ElementValue::ServiceRange(_)
                | ElementValue::ExtraSource(..)
                | ElementValue::Internal(..)
                | ElementValue::HostPort { .. }
                | ElementValue::EncryptedRange(_)
                | ElementValue::Receiver(..)
        )
    }
}

fn by_family(range: &Cidr, [ipv4, ipv6]: [&'static str; 2]) -> &'static str {
    match range.family() {
        Family::Ipv4 => ipv4,
        Family::Ipv6 => ipv6,
    }
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "element {} {} ", self.table.as_str(), self.value.set())?;
        match &self.value {
            ElementValue::Mac(link, mac) => write!(f, "{link} . {mac}"),
            ElementValue::Source(link, mac, address) => write!(f, "{link} . {mac} . {address}"),
            ElementValue::ExtraSource(link, mac, range) => write!(f, "{link} . {mac} . {range}"),
            ElementValue::Internal(address, range) => write!(f, "{address} . {range}"),
            ElementValue::Node(address) | ElementValue::LocalPod(address) => write!(f, "{address}"),
            ElementValue::Tunnel(protocol, port) | ElementValue::Control(protocol, port) => {
                write!(f, "{protocol} . {port}")
            }
            ElementValue::Vxlan(port, vni) | ElementValue::EncryptedVxlan(port, vni) => {
                write!(f, "{port} . {vni}")
            }
            ElementValue::Port(link) => write!(f, "{link} . {link}"),
            ElementValue::Masquerade(from, to)
            | ElementValue::NoMasquerade(from, to)
            | ElementValue::CrossNetwork(from, to) => {
                write!(f, "{from} . {to}")
            }
            ElementValue::HostPort { protocol, address, port, to } => {
                address.iter().try_for_each(|address| write!(f, "{address} . "))?;
                write!(f, "{protocol} . {port} : {} . {}", to.ip(), to.port())
            }
            ElementValue::Itself(address) => write!(f, "{address} . {address}"),
            ElementValue::EncryptedRange(range) | ElementValue::ServiceRange(range) => {
                write!(f, "{range} . {range}")
            }
            ElementValue::Receiver(link, _, tag) => write!(f, "{link} : {tag}"),
        }
    }
}
