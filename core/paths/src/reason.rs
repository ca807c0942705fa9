//! Why a path to a peer is not taken.

use std::fmt;
use std::net::IpAddr;

use tartan_model::{Cidr, Code, Family, NetworkName, Node, NodeName, PathFault};
use thiserror::Error;

/// Why a path to a peer is not taken.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Reason {
    /// No family in which both nodes have an address.
    #[error("no common address family: this node has {own}, {peer} has {theirs}")]
    NoCommonFamily {
        /// What this node has.
        own: Families,
        /// The peer.
        peer: NodeName,
        /// What the peer has.
        theirs: Families,
    },
    /// Both nodes name the same address, as machines behind one NAT do.
    #[error(
        "{peer} advertises this node's own address {address}; give each node a unique address, or choose another \
         interface with the setting `interface`"
    )]
    SameAddress {
        /// The peer.
        peer: NodeName,
        /// The address.
        address: IpAddr,
    },
    /// Two other nodes have one public address, and the NAT has only one behind its tunnel's port.
    #[error(
        "{peer} and {other} both have the public address {address}; give each node a unique public address"
    )]
    SharedAddress {
        /// The peer.
        peer: NodeName,
        /// The other node.
        other: NodeName,
        /// The address.
        address: IpAddr,
    },
    /// What would be sent to the peer would go to pods.
    #[error("its address {address} is in pool {pool} of network {network}")]
    InPool {
        /// The peer's address.
        address: IpAddr,
        /// The pool.
        pool: Cidr,
        /// The pool's network.
        network: NetworkName,
    },
    /// Next hops of the packets' family, or of one that can carry them, are not there.
    #[error(
        "{pods} packets need a next hop in an address family that both nodes have: this node has {own}, {peer} has \
         {theirs}"
    )]
    NoNextHop {
        /// The packets' family.
        pods: Family,
        /// What this node has.
        own: Families,
        /// The peer.
        peer: NodeName,
        /// What the peer has.
        theirs: Families,
    },
    /// A router is between.
    #[error("{peer} is not on this node's subnet: its address {address} is not in {link}")]
    OtherLink {
        /// The peer.
        peer: NodeName,
        /// Its address.
        address: IpAddr,
        /// The network of this node's link.
        link: Cidr,
    },
    /// This node is on the peer's link only as this node sees it.
    #[error(
        "{peer} does not consider this node to be on its subnet: {address} is not in {link}; give both addresses the \
         same prefix length"
    )]
    OneSided {
        /// The peer.
        peer: NodeName,
        /// This node's address.
        address: IpAddr,
        /// The network of the peer's link.
        link: Cidr,
    },
    /// One of them is behind a NAT that the other is not behind.
    #[error(
        "{behind} has the public address {address} through NAT, so the two nodes may not share a layer 2 network"
    )]
    Nat {
        /// The node behind NAT.
        behind: NodeName,
        /// Its public address.
        address: IpAddr,
    },
    /// Other nodes have observed NAT between the two, which only the sleeve passes.
    #[error("{behind} is behind NAT at {address}")]
    ObservedNat {
        /// The node behind NAT.
        behind: NodeName,
        /// The outside address of its router.
        address: IpAddr,
    },
    /// NAT blocks the sleeve. It is tried again all the time.
    #[error("{}", blocked_by_nat(peer, *is_encrypted))]
    BlockedByNat {
        /// The peer.
        peer: NodeName,
        /// True if traffic to the peer is encrypted.
        is_encrypted: bool,
    },
    /// A node's agent does not carry packets itself.
    #[error(
        "{node} is not running the userspace tunnel (sleeve); upgrade it, or check on that node: tartan status"
    )]
    NoSleeve {
        /// The node, which may be this one.
        node: NodeName,
    },
    /// No node between the two could pass packets on.
    #[error("no node can relay traffic to {peer}: {cause}")]
    NoRelay {
        /// The peer.
        peer: NodeName,
        /// Why not.
        cause: String,
    },
    /// Packets are lost on it. It is tried again all the time.
    #[error("{peer} {fault}; {} between the nodes", remedy(fault, carrier))]
    Fault {
        /// The peer.
        peer: NodeName,
        /// Which packets.
        fault: PathFault,
        /// What a firewall would have to let pass.
        carrier: Carrier,
    },
    /// Traffic to the peer is encrypted, and this path cannot do that.
    #[error("this path is unencrypted, and traffic to {peer} must be encrypted")]
    NotEncrypted {
        /// The peer.
        peer: NodeName,
    },
    /// The two have no keys.
    #[error("no encryption keys for {peer}: {cause}")]
    NoKeys {
        /// The peer.
        peer: NodeName,
        /// Why not.
        cause: String,
    },
    /// One of the kernels cannot encrypt VXLAN.
    #[error("IPsec is unavailable: {cause}")]
    NoIpsec {
        /// Why not.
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

/// What carries the packets of a path between the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// The pods' packets as they are.
    Pods,
    /// The pods' packets as they are, through routers.
    RoutedPods,
    /// UDP datagrams to this port.
    Udp(u16),
    /// The same as IPsec encrypts them, which hides the port.
    Esp,
}

impl Reason {
    /// A stable word for programs.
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

/// The families that a node has an underlay address of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Families {
    /// An IPv4 address.
    pub ipv4: bool,
    /// An IPv6 address.
    pub ipv6: bool,
}

impl Families {
    /// The families of a node's underlay addresses.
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
