//! Keeps masqueraded connections from using an egress address that another program adds to an interface.
//!
//! For IPv6, masquerading chooses the newest address of a subnet (net/ipv6/addrconf.c, `ipv6_dev_get_saddr`). For IPv4, it
//! chooses the oldest.

use std::net::{IpAddr, Ipv6Addr};

use tartan_dataplane::masquerade::FixedSource;
use tartan_model::{Cidr, Family, Interface, InterfaceAddress, Node};

use super::objects::Gateway;

/// Returns the sources for the interfaces that have an egress address, or can get one in a failover.
pub(super) fn fixed_sources(own: &Node, gateways: &[Gateway]) -> Vec<FixedSource> {
    let mut avoided = Vec::new();
    for gateway in gateways {
        for address in gateway.spec.addresses.iter().filter(|it| it.is_ipv6()) {
            let can_arrive = gateway.selects_this_node && !gateway.floating.contains(address);
            if (can_arrive || own.holds(*address)) && own.address(Family::Ipv6) != Some(*address) {
                avoided.push(*address);
            }
        }
    }
    let mut sources = Vec::new();
    for link in own.interfaces.links.iter() {
        for is_local in [false, true] {
            let is_for_link = |address: &&IpAddr| {
                link.has(**address) || link.subnets().any(|it| it.network().contains(**address))
            };
            let egress = avoided.iter().filter(is_for_link).find(|it| is_unique_local(**it) == is_local);
            let Some(egress) = egress.copied() else { continue };
            let mut usable = link.addresses.clone();
            usable.retain(|it| it.family() == Family::Ipv6 && is_unique_local(it.address()) == is_local);
            usable.retain(|it| !avoided.contains(&it.address()));
            let rank = |it: &&InterfaceAddress| (!own.addresses.contains(it), !it.network().contains(egress));
            let Some(best) = usable.iter().min_by_key(rank) else { continue };
            // The kernel already chooses well for the link's other subnets.
            let mut other_subnets: Vec<Cidr> = link.subnets().map(InterfaceAddress::network).collect();
            other_subnets.retain(|subnet| !subnet.contains(egress));
            for destinations in destinations(link, is_local).iter().flat_map(|it| it.without(&other_subnets))
            {
                sources.push(FixedSource { destinations, link: link.name.clone(), source: best.address() });
            }
        }
    }
    sources
}

/// Returns the destinations for which the kernel would choose a link's unique local addresses, or its global ones (RFC 6724,
/// section 5, rule 6).
fn destinations(link: &Interface, is_local: bool) -> Vec<Cidr> {
    let everything = Cidr::everything(Family::Ipv6);
    let local = Vec::from_iter(Cidr::containing(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0).into(), 7));
    let mut addresses = link.addresses.iter().map(InterfaceAddress::address).filter(IpAddr::is_ipv6);
    if addresses.all(|address| is_unique_local(address) == is_local) {
        vec![everything]
    } else if is_local {
        local
    } else {
        everything.without(&local)
    }
}

fn is_unique_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unique_local())
}
