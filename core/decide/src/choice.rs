//! Choices: what a scope comes to, before any dataplane is thought of.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_dataplane::policy::PolicyRow;
use tartan_model::{Cidr, Endpoint, Family, IfName, Mac, Mtu, NetworkName, Node, NodeId, Path, Vni};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::network::VxlanDriver;
use tartan_paths::{RejectedPath, SelectedPath};

use crate::{Condition, EgressRules, Loan};

/// What was decided for one scope.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decision {
    /// What the dataplane shall do; None if nothing.
    pub choice: Option<Choice>,
    /// Blocks to claim in the store.
    pub claims: Vec<Claim>,
    /// Addresses of other nodes' blocks to ask for: pods wait for them that have moved here.
    pub loans: Vec<Loan>,
    /// Own blocks that no pool covers any more and nobody uses, to be given back in the store.
    pub returns: Vec<(NetworkName, Cidr)>,
    /// What this node shall publish of itself in the store.
    pub publish: Option<Node>,
    /// What the cluster should have of a pod's interface on this node.
    pub record: Option<PublishedEndpoint>,
    /// What cannot be done, and why.
    pub conditions: Vec<Condition>,
}

/// A block to claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The network.
    pub network: NetworkName,
    /// The block.
    pub block: Cidr,
}

/// What the dataplane shall do for one scope.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    /// The node's own part.
    Node(NodeChoice),
    /// A network's devices.
    Network(NetworkChoice),
    /// The way to a peer.
    Peer(PeerChoice),
    /// A pod's interface.
    Endpoint(EndpointChoice),
    /// A pod's interface of which not enough is known yet to touch it: only what it may send is certain.
    Guard(Endpoint, Vec<PolicyRow>),
    /// A part of what policies come to.
    Policy(Vec<PolicyRow>),
}

/// The node's own part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeChoice {
    /// Families that are forwarded.
    pub forward: Vec<Family>,
    /// The link that keeps taking its default route from router advertisements although it forwards.
    pub accept_ra: Option<IfName>,
    /// The links by which packets for pods come in as they are.
    pub forward_from: Vec<IfName>,
    /// The link that takes packets in whose answers would go another way: a peer may change its path before this node does.
    pub loose_rp_filter_on: Option<IfName>,
    /// Whether the loopback interface has to have IPv6, as it may hold addresses of this node's own.
    pub enable_ipv6_on_lo: bool,
    /// This node's addresses on the underlay.
    pub addresses: Vec<IpAddr>,
    /// The UDP ports of its tunnels.
    pub tunnels: BTreeSet<u16>,
    /// The MTU of the sleeve's device, if the agent carries packets itself.
    pub sleeve: Option<Mtu>,
    /// Whether packets between nodes that are not encrypted are dropped.
    pub refuses_plain: bool,
    /// The way out of its networks, and between them; None as long as it is not known.
    pub egress: Option<EgressRules>,
    /// Whether policies are enforced on frames between its bridged pods.
    pub judges_frames: bool,
    /// Whether ports of it lead to pods.
    pub has_host_ports: bool,
    /// Whether it tells and learns routes by BGP.
    pub speaks_bgp: bool,
    /// The addresses at which it answers questions for containers' names.
    pub name_servers: Vec<IpAddr>,
}

/// A network's devices on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkChoice {
    /// The network.
    pub network: NetworkName,
    /// VXLAN's identifier.
    pub vni: Vni,
    /// VXLAN's UDP port.
    pub port: u16,
    /// What puts frames into VXLAN.
    pub driver: VxlanDriver,
    /// The MTU of pods and devices.
    pub mtu: Mtu,
    /// The MAC address of the VXLAN devices.
    pub mac: Mac,
    /// This node's underlay addresses, one VXLAN device each; none where no path needs one.
    pub locals: Vec<IpAddr>,
    /// This node's blocks.
    pub blocks: Vec<Cidr>,
    /// The bridge, where pods are attached to one, and where no other link can hold the node's own addresses.
    pub bridge: Option<Bridge>,
    /// The link with the node's own addresses: a tunnel's device, else the bridge, else the loopback interface.
    pub holder: Option<IfName>,
    /// Whether packets may come in by a tunnel whose answers go another way.
    pub loose: bool,
    /// Whether ports of 127.0.0.1 lead to pods on the bridge.
    pub has_loopback_ports: bool,
    /// Whether all nodes are known, so that tunnel packets of others can be refused.
    pub closed: bool,
    /// The ranges that packets must not be sent to unencrypted: what has no route to a peer is dropped.
    pub withheld: Vec<Cidr>,
    /// What makes it one Ethernet segment over all nodes, if it is one.
    pub segment: Option<SegmentChoice>,
}

/// A network's part in the segment over all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentChoice {
    /// The ranges of its pods, on whatever node.
    pub pools: Vec<Cidr>,
    /// Whether the agent carries frames itself where VXLAN does not.
    pub has_sleeve: bool,
    /// Whether broadcast and multicast enter the tunnels unchecked, because every other node evaluates them for its own pods.
    pub peers_evaluate_strays: bool,
}

/// A network's bridge on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    /// Its name.
    pub name: IfName,
    /// Its MAC address.
    pub mac: Mac,
    /// Whether pods are attached to it.
    pub pods: bool,
}

/// The way to a peer, in each network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerChoice {
    /// The peer.
    pub id: NodeId,
    /// Its addresses on the underlay.
    pub addresses: Vec<IpAddr>,
    /// Where it is reached.
    pub routes: Vec<PeerRoutes>,
    /// Its blocks, if packets must not be sent there unencrypted: without a way they are dropped.
    pub withheld: Vec<Cidr>,
}

/// The way to a peer in one network, for blocks of one family or both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerRoutes {
    /// The VXLAN identifier.
    pub vni: Vni,
    /// What puts frames into VXLAN.
    pub driver: VxlanDriver,
    /// The path and both its ends.
    pub selected: SelectedPath,
    /// The interface to the other nodes.
    pub uplink: IfName,
    /// The largest packet, where the link that it leaves by takes larger ones.
    pub mtu: Option<Mtu>,
    /// The kernel's other paths, which lose packets now: they stay ready, and are tried.
    pub retried: Vec<RetriedPath>,
    /// The peer's blocks, each with this node's source address for its own traffic.
    pub blocks: Vec<(Cidr, Option<IpAddr>)>,
    /// Why not a better path.
    pub rejected: Vec<RejectedPath>,
    /// The nodes tell each other the routes of path `direct` by BGP.
    pub is_told_by_bgp: bool,
    /// Who is reached there by its MAC address, if the network is one segment over all nodes.
    pub stations: Option<PeerStations>,
}

/// What is behind a peer in the segment over all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStations {
    /// The segment's bridge on this node.
    pub bridge: IfName,
    /// The MAC addresses of the peer and of its pods.
    pub macs: BTreeSet<Mac>,
    /// Their IP addresses, each with the MAC address that has it.
    pub addresses: Vec<(IpAddr, Mac)>,
}

/// A path that loses packets, and is used again once it does not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetriedPath {
    /// The path and both its ends.
    pub path: SelectedPath,
    /// The largest packet, where the link that it leaves by takes larger ones.
    pub mtu: Option<Mtu>,
}

impl PeerRoutes {
    /// Whether the routes of a path come by BGP, and not from here.
    pub fn is_learned(&self, path: &SelectedPath) -> bool {
        self.is_told_by_bgp && path.path == Path::Direct
    }
}

/// A pod's interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointChoice {
    /// The choices made when it was added.
    pub endpoint: Endpoint,
    /// Its MTU.
    pub mtu: Mtu,
    /// Whether its packets to other nodes may take the sleeve.
    pub may_take_sleeve: bool,
    /// Whether it shall carry traffic.
    pub open: bool,
    /// Whether it only lacks the labels by which policies select its pod: its link is up, so that the pod finds it as it should
    /// be, and nothing passes.
    pub awaits_labels: bool,
    /// The bridge that it is a port of; None where it is routed.
    pub bridge: Option<IfName>,
    /// Whether its network is one Ethernet segment over all nodes.
    pub in_segment: bool,
    /// The network of each of its addresses, in the same order.
    pub networks: Vec<PodNetwork>,
    /// The MAC address of its gateway: that of the bridge, or of the host's end.
    pub gateway_mac: Mac,
    /// This node's source addresses for its own traffic to the pod, by family as far as there is one.
    pub sources: Vec<IpAddr>,
    /// Whether policies evaluate the stray frames at its port of a bridge.
    pub is_receiver: bool,
    /// How policies judge it.
    pub judged: Vec<PolicyRow>,
}

impl EndpointChoice {
    /// Whether its link shall be up.
    pub fn is_up(&self) -> bool {
        self.open || self.awaits_labels
    }
}

/// What a pod's interface has beside an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodNetwork {
    /// What it reaches without a gateway.
    pub range: Cidr,
    /// The next hop to everything else.
    pub gateway: IpAddr,
}
