//! The reasons for rejecting a path to a peer.

use std::fmt;
use std::net::IpAddr;

use tartan_model::{Cidr, Code, Family, NetworkName, Node, NodeName, PathFault};
use thiserror::Error;

/// The reason why a path to a peer is not used.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Reason {
    /// The two nodes have no address family in common.
    #[error("no common address family: this node has {own}, {peer} has {theirs}")]
    NoCommonFamily {
        /// This node's address families.
        own: Families,
        peer: NodeName,
        /// The peer's address families.
        theirs: Families,
    },
    /// Both nodes publish the same address, as machines behind the same NAT do.
    #[error(
        "{peer} advertises this node's own address {address}; give each node a unique address, or choose another \
         interface with the setting `interface`"
    )]
    SameAddress { peer: NodeName, address: IpAddr },
    /// Two other nodes have the same public address, and NAT can forward the tunnel's port to only one of them.
    #[error(
        "{peer} and {other} both have the public address {address}; give each node a unique public address"
    )]
    SharedAddress {
        peer: NodeName,
        /// The other node with the same public address.
        other: NodeName,
        address: IpAddr,
    },
    /// The peer's address lies in a pod pool, so packets for the peer would be routed to pods.
    #[error("its address {address} is in pool {pool} of network {network}")]
    InPool {
        address: IpAddr,
        pool: Cidr,
        /// The pool's network.
        network: NetworkName,
    },
    /// The nodes share no address family that can serve as a next hop for the pods' packets.
    #[error(
        "{pods} packets need a next hop in an address family that both nodes have: this node has {own}, {peer} has \
         {theirs}"
    )]
    NoNextHop {
        /// The address family of the pods' packets.
        pods: Family,
        /// This node's address families.
        own: Families,
        peer: NodeName,
        /// The peer's address families.
        theirs: Families,
    },
    /// The peer is on another subnet, so there is a router between the nodes.
    #[error("{peer} is not on this node's subnet: its address {address} is not in {link}")]
    OtherLink {
        peer: NodeName,
        /// The peer's address.
        address: IpAddr,
        /// This node's subnet.
        link: Cidr,
    },
    /// The peer is in this node's subnet, but this node is not in the peer's subnet.
    #[error(
        "{peer} does not consider this node to be on its subnet: {address} is not in {link}; give both addresses the \
         same prefix length"
    )]
    OneSided {
        peer: NodeName,
        /// This node's address.
        address: IpAddr,
        /// The peer's subnet.
        link: Cidr,
    },
    /// One node is behind a NAT router, and the other is not behind the same router.
    #[error(
        "{behind} has the public address {address} through NAT, so the two nodes may not share a layer 2 network"
    )]
    Nat {
        /// The node behind NAT.
        behind: NodeName,
        /// That node's public address.
        address: IpAddr,
    },
    /// Other nodes have observed NAT between the two nodes. Only the sleeve (userspace tunnel) can traverse it.
    #[error("{behind} is behind NAT at {address}")]
    ObservedNat {
        /// The node behind NAT.
        behind: NodeName,
        /// The external address of that node's NAT router.
        address: IpAddr,
    },
    /// NAT blocks the sleeve (userspace tunnel). The path is retried continuously.
    #[error("{}", blocked_by_nat(peer, *is_encrypted))]
    BlockedByNat {
        peer: NodeName,
        /// True if traffic to the peer is encrypted.
        is_encrypted: bool,
    },
    /// One of the two nodes does not run the sleeve (userspace tunnel).
    #[error(
        "{node} is not running the userspace tunnel (sleeve); upgrade it, or check on that node: tartan status"
    )]
    NoSleeve {
        /// The node without a sleeve. It may be this node.
        node: NodeName,
    },
    /// No other node can relay packets between the two nodes.
    #[error("no node can relay traffic to {peer}: {cause}")]
    NoRelay {
        peer: NodeName,
        /// The reason why no relay is available.
        cause: String,
    },
    /// The path loses packets. It is retried continuously.
    #[error("{peer} {fault}; {} between the nodes", remedy(fault, carrier))]
    Fault {
        peer: NodeName,
        /// The kind of packet loss.
        fault: PathFault,
        /// The traffic that a firewall must allow for this path to work.
        carrier: Carrier,
    },
    /// Traffic to the peer must be encrypted, and this path does not support encryption.
    #[error("this path is unencrypted, and traffic to {peer} must be encrypted")]
    NotEncrypted { peer: NodeName },
    /// The two nodes have no encryption keys for each other.
    #[error("no encryption keys for {peer}: {cause}")]
    NoKeys {
        peer: NodeName,
        /// The reason why there are no keys.
        cause: String,
    },
    /// The kernel of one of the two nodes cannot encrypt VXLAN with IPsec.
    #[error("IPsec is unavailable: {cause}")]
    NoIpsec {
        /// The reason why IPsec is unavailable.
        cause: String,
    },
    /// One of the two nodes publishes no WireGuard device.
    #[error(
        "{node} has no WireGuard device; to see why, run on that node: tartan check kernel; tartan status"
    )]
    NoWireGuard {
        /// The node without a device.
        node: NodeName,
    },
}

/// The kind of traffic that a path puts on the network between the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// The pods' packets, without encapsulation.
    Pods,
    /// The pods' packets, without encapsulation, forwarded by routers.
    RoutedPods,
    /// UDP datagrams to this port.
    Udp(u16),
    /// UDP datagrams encrypted with IPsec ESP, which hides the port.
    Esp,
}

impl Reason {
    /// Returns the stable, machine-readable code of this reason.
    pub fn code(&self) -> Code {
        match self {
            Reason::NoCommonFamily { .. } => Code::NoCommonAddressFamily,
            Reason::SameAddress { .. } => Code::SameNodeAddress,
            Reason::SharedAddress { .. } => Code::SharedPublicAddress,
            Reason::InPool { .. } => Code::PeerAddressInPool,
            Reason::NoNextHop { .. } => Code::NoNextHop,
            Reason::OtherLink { .. } => Code::PeerOnOtherLink,
            Reason::OneSided { .. } => Code::PeerSeesOtherLink,
            Reason::Nat { .. } | Reason::ObservedNat { .. } | Reason::BlockedByNat { .. } => Code::BehindNat,
            Reason::NoSleeve { .. } => Code::NoSleeve,
            Reason::NoWireGuard { .. } => Code::NoWireGuard,
            Reason::NoRelay { .. } => Code::NoRelay,
            Reason::Fault { fault: PathFault::LargePacketsLost, .. } => Code::PathLosesLargePackets,
            Reason::Fault { fault: PathFault::Loss(_), .. } => Code::PathLosesPackets,
            Reason::Fault { .. } => Code::PathNotAnswering,
            Reason::NotEncrypted { .. } => Code::PathNotEncrypted,
            Reason::NoKeys { .. } => Code::NoKeys,
            Reason::NoIpsec { .. } => Code::NoIpsec,
        }
    }
}

fn blocked_by_nat(peer: &NodeName, is_encrypted: bool) -> String {
    if is_encrypted {
        format!("this node and {peer} are behind different NAT routers, which allow no direct connection")
    } else {
        format!(
            "there is NAT between this node and {peer}, and NAT traversal needs encryption; set `encryption: required`"
        )
    }
}

fn remedy(fault: &PathFault, carrier: &Carrier) -> String {
    match fault {
        PathFault::LargePacketsLost => "raise the MTU of the links".into(),
        PathFault::Loss(_) => "check the links".into(),
        PathFault::NoAnswer | PathFault::NoAnswerForPeer => {
            format!("check the links, and allow {carrier}")
        }
    }
}

impl fmt::Display for Carrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Carrier::Pods | Carrier::RoutedPods => f.pad("packets with pod addresses"),
            Carrier::Udp(port) => write!(f, "UDP port {port}"),
            Carrier::Esp => f.pad("IP protocol 50 (ESP)"),
        }
    }
}

/// The address families in which a node has an underlay address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Families {
    pub ipv4: bool,
    pub ipv6: bool,
}

impl Families {
    /// Returns the families of a node's underlay addresses.
    pub fn of(node: &Node) -> Families {
        let has = |family| node.address(family).is_some();
        Families { ipv4: has(Family::Ipv4), ipv6: has(Family::Ipv6) }
    }
}

impl fmt::Display for Families {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match (self.ipv4, self.ipv6) {
            (true, true) => "ipv4 and ipv6",
            (true, false) => "ipv4",
            (false, true) => "ipv6",
            (false, false) => "no address",
        })
    }
}
