//! The result of deciding a scope. It describes the desired state in networking terms, which [`crate::lower()`] turns
//! into kernel objects.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_dataplane::masquerade::FixedSource;
use tartan_dataplane::policy::PolicyRow;
use tartan_model::{
    Attachment, Cidr, Endpoint, Family, IfName, Mac, Mtu, NetworkName, Node, NodeId, Path, Protocol, Vni,
};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::network::VxlanDriver;
use tartan_paths::{RejectedPath, SelectedPath};

use crate::{Condition, EgressRules, Loan};

/// The desired state of one scope, and the changes to make in the cluster's store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decision {
    /// The desired state of the dataplane, or `None` if the scope needs nothing there.
    pub choice: Option<Choice>,
    /// Blocks to claim in the store.
    pub claims: Vec<Claim>,
    /// Addresses to borrow from other nodes' blocks, for waiting pods that have moved to this node.
    pub loans: Vec<Loan>,
    /// Unused blocks of this node to release in the store, because no pool covers them or the node has enough room.
    pub returns: Vec<(NetworkName, Cidr)>,
    /// This node's desired entry in the store.
    pub publish: Option<Node>,
    /// The desired entry in the store for a pod interface on this node.
    pub published_endpoint: Option<PublishedEndpoint>,
    /// Problems and warnings to report to the user.
    pub conditions: Vec<Condition>,
}

/// A block that this node should claim in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    pub network: NetworkName,
    pub block: Cidr,
}

/// The desired state of the dataplane for one scope.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    Node(NodeChoice),
    Network(NetworkChoice),
    Peer(PeerChoice),
    Endpoint(EndpointChoice),
    /// A pod interface that must not be reconfigured yet, because the agent is still starting. Only its anti-spoofing
    /// rules and policy rows are certain.
    Guard(Endpoint, Vec<PolicyRow>),
    /// The rows of one policy scope.
    Policy(Vec<PolicyRow>),
    /// The rows of one Service, or those that all Services share.
    Services(Vec<tartan_dataplane::Row>),
    /// The rows of one scope of egress gateways.
    Gateways(Vec<tartan_dataplane::Row>),
}

/// The desired node-wide settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeChoice {
    /// The settings of the table for Services, if the node needs it.
    pub services: Option<tartan_dataplane::services::Options>,
    /// The interfaces through which the replies of load balancers are routed.
    pub reply_links: Vec<IfName>,
    /// True if the node needs the table for egress gateways.
    pub has_gateways: bool,
    /// The address families for which forwarding is enabled.
    pub forward: Vec<Family>,
    /// The links on which unencapsulated IPv4 packets for pods arrive. Forwarding is enabled on each of them.
    pub forward_from: Vec<IfName>,
    /// The link that needs loose reverse path filtering. A peer may switch paths before this node does, so replies can
    /// leave through a different link.
    pub loose_rp_filter_on: Option<IfName>,
    /// True if IPv6 must be enabled on the loopback interface, because the agent may add IPv6 addresses to it.
    pub enable_ipv6_on_lo: bool,
    /// This node's underlay addresses and those of its BGP routers. Pods may not reach tunnel or control ports on them.
    pub addresses: Vec<IpAddr>,
    /// The UDP ports of this node's tunnels.
    pub tunnels: BTreeSet<u16>,
    /// The MTU of the sleeve's TUN device, or `None` if the agent does not run the sleeve.
    pub sleeve: Option<Mtu>,
    /// The MTU of the WireGuard device, or `None` if the node has none.
    pub wireguard: Option<Mtu>,
    /// True if unencrypted pod traffic between nodes is dropped.
    pub refuses_plain: bool,
    /// The rules for masquerading and for isolating networks from each other, or `None` while they are not known yet.
    pub egress: Option<EgressRules>,
    pub fixed_sources: Vec<FixedSource>,
    /// True if policies are enforced on frames between bridged pods.
    pub has_bridge_policy: bool,
    /// The attachments that this node's pods have, or that new pods get.
    pub attachments: BTreeSet<Attachment>,
    /// True if any pod has a host port.
    pub has_host_ports: bool,
    /// True if this node exchanges routes through BGP.
    pub speaks_bgp: bool,
    /// BGP peers that get a host route, each with its gateway and the gateway's link.
    pub routes_to_peers: Vec<(IpAddr, IpAddr, IfName)>,
    /// The addresses on which the DNS server for containers listens.
    pub name_servers: Vec<IpAddr>,
    /// Addresses of the DNS server, each with the resolver that gets its queries while the agent is down.
    pub fallback_resolvers: Vec<(IpAddr, IpAddr)>,
    /// True if any pod has an internal interface.
    pub has_internal_pods: bool,
    /// The servers of a store without authentication, which pods may not reach.
    pub open_store: BTreeSet<SocketAddr>,
    /// The ports on which that store runs on this node.
    pub open_store_ports: BTreeSet<u16>,
}

/// The desired devices, addresses and routes of one network on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkChoice {
    pub network: NetworkName,
    pub vni: Vni,
    pub port: u16,
    /// The VXLAN implementation: the kernel's VXLAN device or Open vSwitch.
    pub driver: VxlanDriver,
    /// The MTU of the pods and of the network's devices.
    pub mtu: Mtu,
    /// The MAC address of the VXLAN devices.
    pub mac: Mac,
    /// This node's underlay addresses, each of which gets a VXLAN device. Empty if the network does not use VXLAN.
    pub underlay_addresses: Vec<IpAddr>,
    /// This node's blocks in the network.
    pub blocks: Vec<Cidr>,
    /// The addresses that this node has taken for itself from small blocks.
    pub single_addresses: Vec<IpAddr>,
    /// The network's bridge. It exists if pods attach to it, or if no other link can hold the node's own addresses.
    pub bridge: Option<Bridge>,
    /// The link that holds the node's own address in each block: the VXLAN device, else the bridge, else the loopback
    /// interface.
    pub address_link: Option<IfName>,
    /// True if `lo` can hold the node's own addresses.
    pub can_use_loopback: bool,
    /// The tunnel devices that all networks share, each with a family in which it holds the node's address of this network.
    pub shared_tunnels: Vec<(IfName, Family)>,
    /// True if a packet may arrive through a tunnel while its reply takes another path.
    pub loose_rp_filter: bool,
    /// True if IPv4 replies from outside the cluster may arrive through a tunnel, because they come from an egress gateway.
    pub has_gateways: bool,
    /// True if a host port on 127.0.0.1 is forwarded to a pod on the bridge.
    pub has_loopback_ports: bool,
    /// True once all nodes are known, so that VXLAN packets from any other source can be dropped.
    pub restricts_vxlan_sources: bool,
    /// Ranges that get a blackhole route because encryption is required. Packets without a route to a peer are then
    /// dropped instead of leaving unencrypted.
    pub blackholed: Vec<Cidr>,
    /// Set if the network is one Ethernet segment across all nodes.
    pub segment: Option<SegmentChoice>,
}

/// The additional settings of a network that is one Ethernet segment across all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentChoice {
    /// The network's pools. A pod on any node may have any address in them.
    pub pools: Vec<Cidr>,
    /// True if the sleeve carries frames to the peers that VXLAN does not reach.
    pub has_sleeve: bool,
    /// True if broadcast and multicast frames enter the tunnels unchecked, because every other node evaluates them for
    /// its own pods.
    pub peers_evaluate_strays: bool,
}

/// A network's bridge on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    pub name: IfName,
    pub mac: Mac,
    /// True if pods attach to the bridge. Otherwise it only holds the node's own addresses.
    pub pods: bool,
}

/// The desired routes to one peer, in all networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerChoice {
    pub id: NodeId,
    /// The peer's underlay addresses.
    pub addresses: Vec<IpAddr>,
    /// True if the peer needs an exception to reach the pods of closed networks.
    pub is_admitted: bool,
    /// Further addresses of the peer at which pods could reach a store without authentication.
    pub open_store: Vec<SocketAddr>,
    /// One entry for each network and selected path.
    pub routes: Vec<PeerRoutes>,
    /// The peer's blocks, if encryption is required. They get blackhole routes, so that packets are dropped while there
    /// is no path.
    pub blackholed: Vec<Cidr>,
}

/// The routes to those blocks of a peer that are in one network and use the same path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerRoutes {
    pub vni: Vni,
    /// The VXLAN implementation: the kernel's VXLAN device or Open vSwitch.
    pub driver: VxlanDriver,
    /// The path in use, with the underlay addresses of both ends.
    pub selected: SelectedPath,
    pub uplink: IfName,
    /// The MTU to set on the routes, if it is lower than the MTU of the outgoing link.
    pub mtu: Option<Mtu>,
    /// Other kernel paths (direct or VXLAN) that currently lose packets. They stay configured, so that probes can test
    /// them.
    pub retried: Vec<RetriedPath>,
    /// The peer's blocks, each with the source address for traffic that this node itself sends there.
    pub blocks: Vec<(Cidr, Option<IpAddr>)>,
    /// The more preferred paths, each with the reason why it is not used.
    pub rejected: Vec<RejectedPath>,
    /// True if the routes of the path `direct` are exchanged through BGP.
    pub uses_bgp: bool,
    /// True if the peer is on this node's link. Otherwise the path `direct` leads through routers.
    pub is_on_link: bool,
    /// The source addresses that replace those of `blocks` on the path `direct`.
    pub direct_sources: Vec<IpAddr>,
    /// The MAC and IP addresses behind the peer, if the network is one Ethernet segment across all nodes.
    pub stations: Option<PeerStations>,
}

impl PeerRoutes {
    /// Returns true if the routes of a path are learned through BGP instead of being derived from the store.
    pub fn is_learned(&self, path: &SelectedPath) -> bool {
        self.uses_bgp && path.path == Path::Direct
    }
}

/// The MAC and IP addresses that are reached through one peer in the cluster-wide Ethernet segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStations {
    /// The segment's bridge on this node.
    pub bridge: IfName,
    /// The MAC addresses of the peer and of its pods.
    pub macs: BTreeSet<Mac>,
    /// The IP addresses of the peer and of its pods, each with its MAC address.
    pub addresses: Vec<(IpAddr, Mac)>,
}

/// A path that currently loses packets. It is probed, and used again once it recovers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetriedPath {
    pub path: SelectedPath,
    /// The MTU to set on the routes, if it is lower than the MTU of the outgoing link.
    pub mtu: Option<Mtu>,
}

/// The desired state of a pod's interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointChoice {
    /// The addresses and other settings that were chosen when the interface was added.
    pub endpoint: Endpoint,
    pub mtu: Mtu,
    /// True if the pod's packets to other nodes may pass through the sleeve.
    pub may_take_sleeve: bool,
    /// True if the interface should carry traffic.
    pub open: bool,
    /// True if the interface only waits for the labels by which policies select its pod. The link is up, so that the
    /// container sees a normal interface, but all traffic is dropped.
    pub awaits_labels: bool,
    /// The bridge to attach the interface to, or `None` for a routed pod.
    pub bridge: Option<IfName>,
    /// The subnet and gateway for each of the endpoint's addresses, in the same order.
    pub networks: Vec<PodNetwork>,
    /// The MAC address of the pod's gateway, which is the bridge or the host end of the veth pair.
    pub gateway_mac: Mac,
    /// The source addresses for traffic that this node itself sends to the pod, at most one for each family.
    pub sources: Vec<IpAddr>,
    /// True if policies evaluate stray frames at the pod's bridge port. These are frames that are not sent to one of
    /// the pod's assigned addresses, such as broadcast and multicast.
    pub is_receiver: bool,
    /// The ranges from which the pod may send in addition to its assigned addresses.
    pub extra_sources: Vec<Cidr>,
    /// The Service addresses that the pod routes through this interface.
    pub service_routes: Vec<Cidr>,
    /// The destinations that the pod reaches only through an egress gateway, or `None` if no gateway exists.
    pub gateway_destinations: Option<Arc<[Cidr]>>,
    /// The rows that enforce policies on this interface.
    pub policy_rows: Vec<PolicyRow>,
}

impl EndpointChoice {
    /// Returns true if the link should be up.
    pub fn is_up(&self) -> bool {
        self.open || self.awaits_labels
    }
}

/// The subnet and gateway that belong to one address of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodNetwork {
    /// The range that the pod reaches without a gateway.
    pub range: Cidr,
    /// The next hop to all other destinations.
    pub gateway: IpAddr,
}

/// The ports of BGP and BFD. While this node uses BGP, pods may not reach them on any node.
pub(crate) const BGP_PORTS: [(Protocol, u16); 2] = [(Protocol::Tcp, 179), (Protocol::Udp, 3784)];
