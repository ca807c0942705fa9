//! Which host endpoint judges connections at an address of a node: the kernel goes by links, and questions by addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, IfName, Name, Node, NodeId, Path};
use tartan_objects::calico::HostInterface;

use super::{Host, named};
use crate::World;
use crate::holder::Holder;

/// How packets reach an address of a node.
enum Link {
    /// By this link.
    Named(IfName),
    /// By a tunnel's link, which has no host endpoint of its own.
    Tunnel,
    /// By one that only host endpoints tell.
    Unknown,
}

impl World {
    /// The host endpoint that judges at each address of nodes with one for a single link. Elsewhere those of all links judge.
    pub(super) fn judging_hosts(&self) -> BTreeMap<IpAddr, Option<Holder>> {
        let known = &self.policy_state.hosts.known;
        let is_single = |host: &Host| host.interface != Some(HostInterface::Every);
        let with_single: BTreeSet<&Name> =
            known.values().filter(|host| is_single(host)).map(|host| &host.node).collect();
        if with_single.is_empty() {
            return BTreeMap::new();
        }
        let nodes = self.every_node().filter_map(|node| Some((named(&node.name)?, node)));
        let nodes: BTreeMap<Name, Node> = nodes.filter(|(name, _)| with_single.contains(name)).collect();
        let mut by_node: BTreeMap<&Name, Vec<(&Name, &Host)>> = BTreeMap::new();
        for (name, host) in known.iter().filter(|(_, host)| with_single.contains(&host.node)) {
            by_node.entry(&host.node).or_default().push((name, host));
        }
        let mut judging = BTreeMap::new();
        for (name, hosts) in by_node {
            let mut addresses: BTreeSet<IpAddr> =
                hosts.iter().flat_map(|(_, host)| &host.endpoint.addresses).copied().collect();
            let node = nodes.get(name);
            // A host endpoint may name addresses of one family, and judges all of its link.
            addresses.extend(node.into_iter().flat_map(Node::all_addresses));
            if node.is_some_and(|node| node.id == self.this) {
                addresses.extend(self.router_addresses());
            }
            judging.extend(addresses.into_iter().map(|address| {
                let judge = self.judge_at(&hosts, node, address);
                (address, judge.map(|name| Holder::Host(name.clone())))
            }));
        }
        judging
    }

    /// The node that has an address which it does not publish, as it is on another link.
    pub(crate) fn node_by_link(&self, address: IpAddr) -> Option<NodeId> {
        if self.router_addresses().any(|own| own == address) {
            return Some(self.this);
        }
        let mut hosts = self.policy_state.hosts.known.values();
        let host = hosts.find(|host| host.endpoint.addresses.contains(&address))?;
        self.every_node().find(|node| node.name.as_str() == host.node.as_str()).map(|node| node.id)
    }

    /// All such addresses.
    pub(crate) fn addresses_by_link(&self) -> BTreeMap<IpAddr, NodeId> {
        let own = self.router_addresses().map(|address| (address, self.this));
        let known = &self.policy_state.hosts.known;
        if known.is_empty() {
            return own.collect();
        }
        let nodes: BTreeMap<String, NodeId> =
            self.every_node().map(|node| (node.name.to_string(), node.id)).collect();
        let of_host = |host: &Host| {
            let node = nodes.get(host.node.as_str()).copied();
            let addresses = host.endpoint.addresses.iter();
            addresses.filter_map(move |address| Some((*address, node?))).collect::<Vec<_>>()
        };
        known.values().flat_map(of_host).chain(own).collect()
    }

    fn router_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.router_links.iter().flat_map(|link| &link.addresses).map(|own| own.address())
    }

    /// Of several for one link the first by name counts, as in the kernel.
    pub(super) fn judge_at<'a>(
        &self,
        hosts: &[(&'a Name, &'a Host)],
        node: Option<&Node>,
        address: IpAddr,
    ) -> Option<&'a Name> {
        let link = self.link_to(node, address);
        let is_of_link = |name: &Name, host: &Host| match (&host.interface, &link) {
            (Some(HostInterface::Every), _) | (_, Link::Tunnel) => false,
            (Some(HostInterface::Named(own)), Link::Named(link)) => own == link,
            (None, Link::Named(link)) => {
                let mut links = host.endpoint.addresses.iter().map(|own| self.link_to(node, *own));
                links.any(|own| matches!(own, Link::Named(own) if own == *link))
            }
            (_, Link::Unknown) => {
                let is_without_link = self.policy_state.hosts.without_link.contains(name);
                !is_without_link && host.endpoint.addresses.contains(&address)
            }
        };
        let of_link = hosts.iter().find(|(name, host)| is_of_link(name, host));
        let of_all = || hosts.iter().find(|(_, host)| host.interface == Some(HostInterface::Every));
        of_link.or_else(of_all).map(|(name, _)| *name)
    }

    /// Nodes do not publish what their links are called: the uplinks of others are taken to be called like this one's.
    fn link_to(&self, node: Option<&Node>, address: IpAddr) -> Link {
        let uplink = || self.uplink.as_ref().map_or(Link::Unknown, |uplink| Link::Named(uplink.name.clone()));
        if node.is_some_and(|node| node.all_addresses().any(|own| own == address)) {
            return uplink();
        }
        let own = node.filter(|node| node.id == self.this).and_then(|_| self.link_with(&[address]));
        if let Some(link) = own {
            return Link::Named(link);
        }
        // What a node has among pods.
        match self.network_with(address).map(|network| network.paths_to(&Cidr::host(address)).first()) {
            Some(Some(Path::Direct)) => uplink(),
            Some(_) => Link::Tunnel,
            None => Link::Unknown,
        }
    }
}
