//! A node's own network interfaces, with their addresses and routes. Interfaces of containers and Services are not among them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Cidr, Family, IfName, InterfaceAddress};

/// An interface that is up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Interface {
    pub name: IfName,
    /// True if hosts on the link find each other by ARP and NDP.
    #[serde(default)]
    pub is_ethernet: bool,
    /// The global addresses, with the best sources first.
    #[serde(default)]
    pub addresses: Vec<InterfaceAddress>,
    /// The destinations that are routed through this interface, apart from its subnets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Cidr>,
    /// The routes that routing rules select for some sources only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub source_routes: Vec<SourceRoute>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRoute {
    pub from: Cidr,
    pub to: Cidr,
}

impl Interface {
    pub fn new(name: IfName, is_ethernet: bool, addresses: Vec<InterfaceAddress>) -> Interface {
        Interface { name, is_ethernet, addresses, routes: Vec::new(), source_routes: Vec::new() }
    }

    pub fn has(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|own| own.address() == address)
    }

    /// Returns the addresses that have neighbors. Floating addresses usually have a full-length prefix.
    pub fn subnets(&self) -> impl Iterator<Item = &InterfaceAddress> {
        self.addresses.iter().filter(|own| own.network().size() > 1)
    }

    /// Returns the best address of a family.
    pub fn address(&self, family: Family) -> Option<IpAddr> {
        self.addresses.iter().find(|own| own.family() == family).map(InterfaceAddress::address)
    }
}

/// The interfaces that a node publishes: those that have an address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Interfaces {
    #[serde(default)]
    pub links: Arc<[Interface]>,
    /// The addresses that the node had a moment ago. A floating address is on no node while it moves, but is not free.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub released: Vec<IpAddr>,
}

impl Interfaces {
    /// Maximum number of addresses that a node publishes.
    pub const MAX_ADDRESSES: usize = 1024;
    /// Maximum number of routes that a node publishes, and also of routes for some sources.
    pub const MAX_ROUTES: usize = 512;

    pub fn is_empty(&self) -> bool {
        self.links.is_empty() && self.released.is_empty()
    }

    pub fn with_address(&self, address: IpAddr) -> Option<&Interface> {
        self.links.iter().find(|link| link.has(address))
    }

    /// Returns the present and the released addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let present = self.links.iter().flat_map(|link| &link.addresses).map(InterfaceAddress::address);
        present.chain(self.released.iter().copied())
    }

    /// Returns the subnets and routes of all interfaces, longest prefix first.
    pub fn routes(&self) -> Vec<(Cidr, &Interface)> {
        let mut all = Vec::new();
        for link in self.links.iter() {
            all.extend(link.routes.iter().map(|range| (*range, link)));
        }
        for link in self.links.iter() {
            all.extend(link.subnets().map(|own| (own.network(), link)));
        }
        all.sort_by_key(|(range, _)| Reverse(range.length()));
        all
    }

    /// Returns the interface through which the node routes to a destination, if that is known.
    pub fn towards(&self, destination: IpAddr) -> Option<&Interface> {
        let (_, link) = self.routes().into_iter().find(|(range, _)| range.contains(destination))?;
        Some(link)
    }

    #[must_use]
    pub fn without_routes(&self) -> Interfaces {
        let bare = |it: &Interface| Interface::new(it.name.clone(), it.is_ethernet, it.addresses.clone());
        Interfaces { links: self.links.iter().map(bare).collect(), released: self.released.clone() }
    }
}

/// The network configuration of the local host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetwork {
    /// The host's own interfaces, including those without an address.
    pub links: Vec<Interface>,
    /// See [`Interfaces::released`].
    pub released: Vec<IpAddr>,
    /// Other programs' interfaces for containers, virtual machines and Services, if they have a subnet.
    pub guests: Vec<Interface>,
    /// The IPv6 addresses that are neither deprecated nor tentative.
    pub preferred: BTreeMap<IpAddr, Lifetime>,
    /// The gateways of the main table's default routes.
    pub gateways: BTreeSet<IpAddr>,
    /// The gateway of each interface's best default route, in any routing table.
    pub routers: BTreeMap<(IfName, Family), IpAddr>,
    /// Other programs' routing rules.
    pub rules: Vec<ForeignRule>,
    /// The number of routes that the `links` lack because of [`Interfaces::MAX_ROUTES`].
    pub omitted_routes: usize,
    /// The reason why an interface may ignore router advertisements.
    pub advertisement_failure: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifetime {
    Static,
    /// The address expires, like those from router advertisements and DHCPv6.
    Dynamic,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForeignRule {
    pub family: Family,
    pub priority: u32,
    pub reach: RuleReach,
}

/// The forwarded packets whose route a routing rule can choose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuleReach {
    None,
    Some,
    /// The rule leads all packets to a default route, as the rules of VPN clients do.
    All,
}

impl HostNetwork {
    pub fn published(&self) -> Interfaces {
        let mut links = Vec::new();
        let mut room = Interfaces::MAX_ADDRESSES;
        for link in self.links.iter().filter(|link| !link.addresses.is_empty()) {
            let mut link = link.clone();
            link.addresses.truncate(room.max(1));
            room = room.saturating_sub(link.addresses.len());
            links.push(link);
        }
        Interfaces { links: links.into(), released: self.released.iter().copied().take(room).collect() }
    }

    /// Returns the number of addresses that [`HostNetwork::published`] leaves out.
    pub fn omitted_addresses(&self) -> usize {
        let count = |links: &[Interface]| links.iter().map(|link| link.addresses.len()).sum::<usize>();
        count(&self.links) - count(&self.published().links)
    }

    /// Keeps each interface's best address in front, so that a floating address which arrives later is not used as a source.
    pub fn keep_sources_of(&mut self, previous: &HostNetwork) {
        for link in &mut self.links {
            let Some(old) = previous.links.iter().find(|old| old.name == link.name) else { continue };
            let was_best = |own: &InterfaceAddress| {
                own.network().size() > 1 && old.address(own.family()) == Some(own.address())
            };
            link.addresses.sort_by_key(|own| !was_best(own));
        }
    }

    /// Returns the links on which addresses can be announced by ARP and NDP.
    pub fn ethernet(&self) -> impl Iterator<Item = &Interface> {
        self.links.iter().chain(&self.guests).filter(|link| link.is_ethernet)
    }
}
