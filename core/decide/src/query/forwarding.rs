//! Finds the interfaces of this node that forwarded traffic passes, for the analysis of the host's firewall.

use std::net::IpAddr;

use tartan_dataplane::firewall::{ForwardedConnection, Interface};
use tartan_model::{Cidr, IfName, Path};
use tartan_objects::network::Network;
use tartan_policy::explain::Flow;

use super::pool_paths::path_for;
use crate::{World, addresses};

/// Returns the uplink if it carries traffic between the pods of a pool without a tunnel.
pub fn direct_uplink(world: &World, network: &Network, pool: Cidr) -> Option<IfName> {
    let is_direct = |peer| path_for(world, network, peer, pool.first()) == Some(Path::Direct);
    if !network.paths_to(&pool).contains(&Path::Direct) || !world.peers.iter().any(|peer| is_direct(&peer.id))
    {
        return None;
    }
    Some(world.local.uplink()?.name.clone())
}

/// Returns a flow with its interfaces, or `None` if this node does not forward it. `is_entry` is true if this node translates
/// the flow for a Service. [`Interface::Other`] stands for the interface of the default route.
pub(super) fn forwarded(world: &World, flow: &Flow, is_entry: bool) -> Option<ForwardedConnection> {
    let Flow { client, server, protocol, port, .. } = *flow;
    let is_here = |address| addresses::node_at(world, address) == Some(world.local.id());
    let is_this_node = |address| is_here(address) && addresses::is_node_address(world, address);
    let passes_here = is_entry || is_here(client) || is_here(server);
    if !passes_here || is_this_node(client) || is_this_node(server) || client == server {
        return None;
    }
    let input = interface_to(world, client)?;
    let output = interface_to(world, server)?;
    Some(ForwardedConnection { client, server, protocol, port, input, output })
}

fn interface_to(world: &World, address: IpAddr) -> Option<Interface> {
    if let Some(network) = addresses::network_of(world, address) {
        let node = addresses::node_at(world, address)?;
        if node == world.local.id() || path_for(world, network, &node, address)? != Path::Direct {
            return Some(Interface::Tartan);
        }
        return Some(Interface::Named(world.local.uplink()?.name.clone()));
    }
    for link in world.local.host().ethernet() {
        if link.subnets().any(|subnet| subnet.network().contains(address)) {
            return Some(Interface::Named(link.name.clone()));
        }
    }
    Some(Interface::Other)
}
