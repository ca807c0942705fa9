//! The addresses that a cluster depends on, and that Services must not take.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use tartan_model::Cidr;

const DNS_PORT: u16 = 53;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Infrastructure {
    /// The store's servers, and the DNS resolvers that are needed to find them.
    pub store: BTreeSet<SocketAddr>,
    /// The default gateways and the BGP routers, unless they are nodes.
    pub routers: BTreeSet<IpAddr>,
    /// The subnets of the nodes, except point-to-point links.
    pub subnets: BTreeSet<Cidr>,
    /// The addresses of nodes that lie in a pool for load balancers.
    pub nodes: BTreeSet<IpAddr>,
    /// The addresses of egress gateways.
    pub egress: BTreeSet<IpAddr>,
}

impl Infrastructure {
    /// Returns the addresses that are never assigned to a Service. Resolvers are left out, because a Service may be one.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        let hosts = self.routers.iter().chain(&self.nodes).chain(&self.egress).copied();
        hosts.chain(self.store_hosts()).chain(self.broadcasts()).collect()
    }

    /// Returns the addresses that a Service gets only by requesting them.
    pub fn resolvers(&self) -> BTreeSet<IpAddr> {
        self.store.iter().filter(|server| server.port() == DNS_PORT).map(SocketAddr::ip).collect()
    }

    pub(crate) fn is_store_server(&self, server: SocketAddr) -> bool {
        server.port() != DNS_PORT && self.store.contains(&server)
    }

    fn store_hosts(&self) -> impl Iterator<Item = IpAddr> {
        self.store.iter().filter(|server| server.port() != DNS_PORT).map(SocketAddr::ip)
    }

    fn broadcasts(&self) -> impl Iterator<Item = IpAddr> {
        self.subnets.iter().map(Cidr::last).filter(IpAddr::is_ipv4)
    }

    pub(crate) fn is_store_host(&self, address: IpAddr) -> bool {
        self.store_hosts().any(|host| host == address)
    }

    pub fn is_resolver(&self, address: IpAddr) -> bool {
        self.store.contains(&SocketAddr::new(address, DNS_PORT))
    }

    /// Describes an address of which no Service may use any port.
    pub fn forbids(&self, address: IpAddr) -> Option<&'static str> {
        if self.routers.contains(&address) {
            Some("a router's address")
        } else if self.broadcasts().any(|broadcast| broadcast == address) {
            Some("a broadcast address")
        } else {
            None
        }
    }

    pub fn is_in_subnet(&self, address: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(address))
    }
}
