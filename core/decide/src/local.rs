//! The node that this agent runs on: its identity, its links and its configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use tartan_model::{
    Cidr, HostNetwork, IfName, InterfaceAddress, Interfaces, KNOWN_KINDS, Mtu, NatAddress, NoUplink, Node,
    NodeId, NodeName, Port, RouterLink, SleeveEnd, Uplink, WireGuardEnd,
};

use crate::Objects;
use crate::maps::assign;

/// The local node. Setters return true if the value changed.
#[derive(Debug, Clone)]
pub struct LocalNode {
    id: NodeId,
    name: NodeName,
    /// The labels from the agent's configuration.
    labels: BTreeMap<String, String>,
    /// True if the kernel records which program added an IP address, so that the agent recognizes its own on any link.
    marks_addresses: bool,
    /// The gossip port, if the cluster keeps its state in a mesh.
    gossip_port: Option<Port>,
    /// The interface that leads to other nodes, as it was when it last had an address.
    uplink: Option<Uplink>,
    /// The reason why the uplink is unusable at the moment.
    no_uplink: Option<NoUplink>,
    /// The NAT in front of this node, as other members of the mesh observe it.
    nat: Vec<NatAddress>,
    host: HostNetwork,
    /// The part of `host` that other nodes learn.
    interfaces: Interfaces,
    /// Other links on which BGP routers are reached.
    router_links: Vec<RouterLink>,
    /// The ranges that Kubernetes assigned to this node (`spec.podCIDRs`).
    pod_cidrs: Vec<Cidr>,
    /// This node's end of the sleeve, the userspace tunnel, while the agent runs one.
    sleeve: Option<SleeveEnd>,
    wireguard: Option<WireGuardEnd>,
    /// The peers that this node publishes as unreachable through the sleeve.
    unreachable: Vec<NodeId>,
    /// The servers of the cluster's store. Entries with port 53 are the DNS resolvers that are needed to find them.
    store_servers: BTreeSet<SocketAddr>,
    /// True if the agent uses its store without credentials.
    is_store_open: bool,
    /// The ranges from which Kubernetes assigns the addresses of Services.
    service_ranges: Vec<Cidr>,
    /// The host's DNS resolvers that containers can reach, in the host's order.
    resolvers: Vec<IpAddr>,
    in_sync: bool,
}

impl LocalNode {
    pub(crate) fn new(id: NodeId, name: NodeName) -> LocalNode {
        LocalNode {
            id,
            name,
            labels: BTreeMap::new(),
            marks_addresses: false,
            gossip_port: None,
            uplink: None,
            no_uplink: Some(NoUplink::Unseen),
            nat: Vec::new(),
            host: HostNetwork::default(),
            interfaces: Interfaces::default(),
            router_links: Vec::new(),
            pod_cidrs: Vec::new(),
            sleeve: None,
            wireguard: None,
            unreachable: Vec::new(),
            store_servers: BTreeSet::new(),
            is_store_open: false,
            service_ranges: Vec::new(),
            resolvers: Vec::new(),
            in_sync: false,
        }
    }

    pub fn id(&self) -> NodeId {
        self.id
    }

    pub fn name(&self) -> &NodeName {
        &self.name
    }

    /// Returns this node as it is published to the cluster, or `None` until the agent has searched for an uplink.
    /// A node that found no uplink has no addresses, but its pods still reach each other.
    pub fn node(&self) -> Option<Node> {
        let is_isolated = self.no_uplink.as_ref().is_some_and(|reason| *reason != NoUplink::Unseen);
        let (addresses, public_addresses, mtu) = match &self.uplink {
            Some(uplink) => (uplink.addresses.clone(), uplink.public_addresses.clone(), uplink.mtu),
            None => (Vec::new(), Vec::new(), is_isolated.then_some(Mtu::ETHERNET)?),
        };
        let labels = self.labels.clone();
        let (id, name, sleeve) = (self.id, self.name.clone(), self.sleeve);
        let unreachable = sleeve.map(|_| self.unreachable.clone());
        let knows = KNOWN_KINDS;
        Some(Node {
            id,
            name,
            addresses,
            interfaces: self.interfaces.clone(),
            public_addresses,
            nat: self.nat.clone(),
            mtu,
            labels: labels.into(),
            sleeve,
            unreachable,
            knows,
            health: None,
            loans: None,
            wireguard: self.wireguard,
        })
    }

    /// Returns true if the value changed.
    pub(crate) fn set_nat(&mut self, nat: Vec<NatAddress>) -> bool {
        std::mem::replace(&mut self.nat, nat) != self.nat
    }

    /// Returns true once the initial sync with the cluster's store is complete.
    pub fn in_sync(&self) -> bool {
        self.in_sync
    }

    /// Returns true once the store and the uplink are known. Until then, the agent leaves existing policy rules in the kernel.
    pub(crate) fn is_ready(&self) -> bool {
        self.in_sync && self.node().is_some()
    }

    pub fn uplink(&self) -> Option<&Uplink> {
        self.uplink.as_ref()
    }

    pub(crate) fn no_uplink(&self) -> Option<&NoUplink> {
        self.no_uplink.as_ref()
    }

    pub(crate) fn uplink_addresses(&self) -> impl Iterator<Item = &InterfaceAddress> {
        self.uplink.iter().flat_map(|uplink| &uplink.addresses)
    }

    pub fn host(&self) -> &HostNetwork {
        &self.host
    }

    pub(crate) fn interfaces(&self) -> &Interfaces {
        &self.interfaces
    }

    pub(crate) fn set_host(&mut self, host: HostNetwork) -> bool {
        self.interfaces = host.published();
        assign(&mut self.host, host)
    }

    pub fn router_links(&self) -> &[RouterLink] {
        &self.router_links
    }

    /// Returns this node's addresses on the links to BGP routers.
    pub(crate) fn router_link_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.router_links.iter().flat_map(|link| &link.addresses).map(InterfaceAddress::address)
    }

    /// Returns the interface that has one of these addresses.
    pub(crate) fn link_with(&self, addresses: &[IpAddr]) -> Option<IfName> {
        let uplink = self.uplink.iter().map(|uplink| (&uplink.name, &uplink.addresses));
        let to_routers = self.router_links.iter().map(|link| (&link.name, &link.addresses));
        let mut links =
            uplink.chain(to_routers).chain(self.host.links.iter().map(|link| (&link.name, &link.addresses)));
        let found = links.find(|(_, own)| own.iter().any(|own| addresses.contains(&own.address())));
        found.map(|(name, _)| name.clone())
    }

    /// Returns the uplink or router link that has an address in its subnet.
    pub(crate) fn link_to(&self, neighbor: IpAddr) -> Option<IfName> {
        let own = self.uplink_addresses().chain(self.router_links.iter().flat_map(|link| &link.addresses));
        let own = own.filter(|own| own.network().contains(neighbor)).map(InterfaceAddress::address);
        self.link_with(&own.collect::<Vec<_>>())
    }

    /// Returns all labels of this node, including those of its Node object.
    pub(crate) fn labels(&self, objects: &Objects) -> BTreeMap<String, String> {
        objects.merge_node_labels(&self.name, self.labels.clone())
    }

    pub(crate) fn marks_addresses(&self) -> bool {
        self.marks_addresses
    }

    pub fn gossip_port(&self) -> Option<Port> {
        self.gossip_port
    }

    pub(crate) fn pod_cidrs(&self) -> &[Cidr] {
        &self.pod_cidrs
    }

    pub(crate) fn sleeve(&self) -> Option<SleeveEnd> {
        self.sleeve
    }

    /// Returns this node's WireGuard device, if it has one.
    pub fn wireguard(&self) -> Option<WireGuardEnd> {
        self.wireguard
    }

    pub(crate) fn store_servers(&self) -> &BTreeSet<SocketAddr> {
        &self.store_servers
    }

    pub(crate) fn service_ranges(&self) -> &[Cidr] {
        &self.service_ranges
    }

    pub(crate) fn set_service_ranges(&mut self, ranges: Vec<Cidr>) {
        self.service_ranges = ranges;
    }

    pub(crate) fn resolvers(&self) -> &[IpAddr] {
        &self.resolvers
    }

    pub(crate) fn set_resolvers(&mut self, resolvers: Vec<IpAddr>) -> bool {
        assign(&mut self.resolvers, resolvers)
    }

    pub(crate) fn set_uplink(&mut self, uplink: Uplink) -> bool {
        assign(&mut self.uplink, Some(uplink))
    }

    pub(crate) fn set_no_uplink(&mut self, reason: Option<NoUplink>) -> bool {
        assign(&mut self.no_uplink, reason)
    }

    pub(crate) fn set_router_links(&mut self, links: Vec<RouterLink>) -> bool {
        assign(&mut self.router_links, links)
    }

    pub(crate) fn set_labels(&mut self, labels: BTreeMap<String, String>) {
        self.labels = labels;
    }

    pub(crate) fn set_marks_addresses(&mut self) -> bool {
        assign(&mut self.marks_addresses, true)
    }

    pub(crate) fn set_gossip_port(&mut self, port: Port) -> bool {
        assign(&mut self.gossip_port, Some(port))
    }

    pub(crate) fn set_pod_cidrs(&mut self, ranges: Vec<Cidr>) -> bool {
        assign(&mut self.pod_cidrs, ranges)
    }

    pub(crate) fn set_sleeve(&mut self, end: Option<SleeveEnd>) -> bool {
        assign(&mut self.sleeve, end)
    }

    pub(crate) fn set_wireguard(&mut self, end: Option<WireGuardEnd>) -> bool {
        assign(&mut self.wireguard, end)
    }

    pub(crate) fn set_unreachable(&mut self, peers: Vec<NodeId>) -> bool {
        assign(&mut self.unreachable, peers)
    }

    pub(crate) fn set_store_servers(&mut self, servers: BTreeSet<SocketAddr>) {
        self.store_servers = servers;
    }

    pub(crate) fn is_store_open(&self) -> bool {
        self.is_store_open
    }

    pub(crate) fn set_store_open(&mut self) -> bool {
        assign(&mut self.is_store_open, true)
    }

    pub(crate) fn set_in_sync(&mut self) -> bool {
        assign(&mut self.in_sync, true)
    }
}
