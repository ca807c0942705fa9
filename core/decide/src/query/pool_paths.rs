//! Finds the paths between two nodes that a connection needs. The pool of a packet's destination decides its path, so a request
//! and its reply can take different ones.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, NodeId, Path};
use tartan_objects::network::Network;

use crate::paths::{Traffic, select_path};
use crate::query::topology::Topology;
use crate::{World, addresses};

/// Returns the path between this node and a peer for packets to a pod's address. A segment has no paths by pool.
pub(super) fn path_for(world: &World, network: &Network, peer: &NodeId, address: IpAddr) -> Option<Path> {
    let (own, peer) = world.local.node().zip(world.peers.get(peer)).filter(|_| !network.is_segment())?;
    let traffic = Traffic { family: Family::of(address), paths: network.paths_to(&Cidr::host(address)) };
    select_path(world, network, (&own, peer), traffic).selected.map(|selected| selected.path)
}

/// Returns the peer at the other end of a connection that has one end on this node, and the paths of both directions.
pub(super) fn paths_of(
    world: &World,
    client: IpAddr,
    server: IpAddr,
) -> Option<(NodeId, Vec<(&Network, Path)>)> {
    let node_of =
        |address| addresses::node_of(world, address).or_else(|| addresses::node_with_address(world, address));
    let (nodes, local) = ([node_of(client)?, node_of(server)?], world.local.id());
    let peer = nodes.into_iter().find(|node| *node != local).filter(|_| nodes.contains(&local))?;
    let path = |address: IpAddr| {
        let network = world.networks.containing(address)?;
        Some((network, path_for(world, network, &peer, address)?))
    };
    Some((peer, [server, world.visible_client(client, server)].into_iter().filter_map(path).collect()))
}
