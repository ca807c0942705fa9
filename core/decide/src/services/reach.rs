//! Determines which traffic Tartan's Services handle. The decisions of other features depend on it.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, IfName, Node};
use tartan_objects::calico::{IpPool, LoadBalancerPool};

use crate::World;

/// Returns true if a network asks Tartan to implement Services.
pub fn has_services(world: &World) -> bool {
    world.networks.iter().any(|network| network.services)
}

/// Returns true if Kubernetes' Services on this node depend on Tartan, because kube-proxy does not run.
pub fn is_only_proxy(world: &World) -> bool {
    world.workloads.reports_own_pods() && has_services(world) && !world.services.has_other_proxy
}

/// Returns the link on which this node would answer ARP or NDP requests for a LoadBalancer address, with the source address
/// for its own requests.
pub(crate) fn on_link(world: &World, address: IpAddr) -> Option<(&IfName, IpAddr)> {
    let pool = world.services.proxy.settings().pool_of(address)?;
    link_for(world, pool, Cidr::host(address))
}

/// Returns the links on which this node announces IPv4 addresses of any pool.
pub(crate) fn ipv4_links(world: &World) -> impl Iterator<Item = &IfName> {
    let pools = world.objects.all::<IpPool>().filter_map(IpPool::for_load_balancers);
    pools
        .filter(|pool| pool.range.family() == Family::Ipv4)
        .filter_map(|pool| Some(link_for(world, &pool, pool.range)?.0))
}

pub(super) fn link_for<'a>(
    world: &'a World,
    pool: &LoadBalancerPool,
    addresses: Cidr,
) -> Option<(&'a IfName, IpAddr)> {
    if !has_services(world) {
        return None;
    }
    let uplink = world.local.uplink()?;
    let mut links = vec![(&uplink.name, &uplink.addresses)];
    links.extend(world.local.host().ethernet().map(|link| (&link.name, &link.addresses)));
    links.retain(|(name, _)| pool.interfaces.as_ref().is_none_or(|names| names.contains(name)));
    for (name, own) in &links {
        if let Some(own) =
            own.iter().find(|own| own.network().size() > 1 && own.network().overlaps(&addresses))
        {
            return Some((name, own.address()));
        }
    }
    // A link that the pool names needs no address in the subnet.
    let (name, own) =
        pool.interfaces.iter().flatten().find_map(|name| links.iter().find(|(it, _)| *it == name))?;
    let own = own
        .iter()
        .filter(|own| own.network().size() > 1)
        .chain(&uplink.addresses)
        .find(|own| own.family() == addresses.family())?;
    Some((name, own.address()))
}

/// Returns true if the pool of an address lets a node announce it.
pub(crate) fn is_selected(world: &World, node: &Node, address: IpAddr) -> bool {
    let selector = world.services.proxy.settings().pool_of(address).and_then(|pool| pool.nodes.as_ref());
    selector.is_none_or(|selector| selector.matches(&world.objects.node_labels(node)))
}
