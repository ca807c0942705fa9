//! Finds the addresses and ports at which pods could reach an etcd that agents use without credentials.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use tartan_dataplane::name_server;

use crate::World;

/// etcd's usual ports for clients and for its other members. The second one also gives full access.
const CLIENT_PORT: u16 = 2379;
const MEMBER_PORT: u16 = 2380;

/// Returns the store's servers, or none if it has authentication.
pub(crate) fn servers(world: &World) -> BTreeSet<SocketAddr> {
    let mut all = BTreeSet::new();
    // The list includes the resolvers that find the servers.
    let known = world.local.store_servers().iter().filter(|server| server.port() != name_server::PORT);
    for server in known.filter(|_| world.local.is_store_open()) {
        all.insert(*server);
        if server.port() == CLIENT_PORT {
            all.insert(SocketAddr::new(server.ip(), MEMBER_PORT));
        }
    }
    all
}

/// Returns the ports on which the store runs on the node with these addresses. A loopback address stands for every node.
pub(crate) fn ports_on(world: &World, addresses: &[IpAddr]) -> BTreeSet<u16> {
    let is_there = |server: &SocketAddr| server.ip().is_loopback() || addresses.contains(&server.ip());
    servers(world).into_iter().filter(is_there).map(|server| server.port()).collect()
}

/// Returns the store's ports on those addresses of another node that are not among the [`servers`].
pub(crate) fn aliases(world: &World, addresses: &[IpAddr]) -> Vec<SocketAddr> {
    let mut all = Vec::new();
    for port in ports_on(world, addresses) {
        all.extend(addresses.iter().map(|address| SocketAddr::new(*address, port)));
    }
    let servers = servers(world);
    all.retain(|alias| !servers.contains(alias));
    all
}
