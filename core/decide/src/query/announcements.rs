//! Determines which nodes can announce each LoadBalancer address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_dataplane::services::stable_hash;
use tartan_model::{Family, IfName, Names, Node, ObjectName};
use tartan_services::election::Ballot;
use tartan_services::{Endpoint, Readiness, Service, targets};

use crate::bgp::services::is_excluded;
use crate::services::reach::{is_selected, on_link};
use crate::{World, bgp};

/// An address that one node on a link answers for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkAddress {
    pub address: IpAddr,
    pub link: IfName,
    /// The source address of this node's ARP or NDP requests.
    pub own: IpAddr,
    /// False if the link has no address of the family, so that `own` is the uplink's.
    pub has_address: bool,
    pub ballot: Ballot,
}

/// Returns the addresses of a Service that are announced by ARP or NDP on one of this node's links.
pub fn link_addresses(world: &World, name: &ObjectName) -> Vec<LinkAddress> {
    let Some(service) = world.services.served(name).filter(|it| !it.is_ignored) else { return Vec::new() };
    let mut all = Vec::new();
    for address in service.load_balancer_addresses() {
        if world.services.proxy().may_announce(service, address)
            && let Some((link, own)) = on_link(world, address)
            && let Some(node) = world.local.node()
        {
            let has_address = world.local.uplink().is_some_and(|uplink| uplink.name == *link)
                || world.local.uplink_addresses().all(|it| it.address() != own);
            all.push(LinkAddress {
                address,
                link: link.clone(),
                own,
                has_address,
                ballot: ballot(world, service, address, &node),
            });
        }
    }
    all
}

/// Returns the ballot for an address. Its candidates include nodes on other links, which the election skips.
fn ballot(world: &World, service: &Service, address: IpAddr, own: &Node) -> Ballot {
    let proxy = world.services.proxy();
    let candidates = accepting(world, service, address, world.peers.iter().chain([own]));
    let mut ballot =
        Ballot::new(address, own.id, candidates.map(|node| (node.id, node.name.as_str())).collect());
    let endpoints = proxy.catalog().endpoints(&service.name);
    let serving: Vec<&Endpoint> = endpoints.filter(|it| it.readiness != Readiness::NotReady).collect();
    // A move would reset the connections that a terminating endpoint is about to finish.
    let has_endpoint = serving.iter().any(|it| it.node.as_deref() == Some(own.name.as_str()));
    ballot.may_keep |= has_endpoint && is_eligible(world, own, address);
    let is_unreachable = |it: &&Endpoint| it.node.as_deref().is_some_and(|node| proxy.is_silent(node));
    ballot.is_cut_off = !serving.is_empty() && serving.iter().all(is_unreachable);
    ballot.revision = revision(world, service, Family::of(address));
    ballot
}

/// Returns a hash of the state from which nodes translate connections to a Service.
fn revision(world: &World, service: &Service, family: Family) -> u32 {
    let mut sum = stable_hash(&[&serde_json::to_vec(&service.spec).unwrap_or_default()]);
    for port in &service.spec.ports {
        for target in targets(world.services.proxy().catalog(), service, port, family) {
            let Endpoint { readiness, node, .. } = target.endpoint;
            let text = format!("{} {}", target.address, node.as_deref().unwrap_or_default());
            sum = sum.wrapping_add(stable_hash(&[text.as_bytes(), &[*readiness as u8]]));
        }
    }
    sum as u32
}

fn is_eligible(world: &World, node: &Node, address: IpAddr) -> bool {
    !node.is_unmigrated() && !is_excluded(world, node) && is_selected(world, node, address)
}

/// Returns the nodes that accept traffic from outside for one address of a Service.
pub(super) fn accepting<'a>(
    world: &World,
    service: &Service,
    address: IpAddr,
    nodes: impl Iterator<Item = &'a Node>,
) -> impl Iterator<Item = &'a Node> {
    let endpoints = world.services.proxy().catalog().endpoints(&service.name);
    let ready = endpoints.filter(|it| it.readiness == Readiness::Ready);
    let with_endpoint: BTreeSet<&str> = ready.filter_map(|endpoint| endpoint.node.as_deref()).collect();
    nodes.filter(move |node| {
        (!service.spec.is_externally_local() || with_endpoint.contains(node.name.as_str()))
            && is_eligible(world, node, address)
    })
}

/// Returns a message for each LoadBalancer address that this node should announce by ARP, NDP or BGP, but cannot.
pub fn unannounced_addresses(world: &World) -> Vec<(IpAddr, String)> {
    let proxy = world.services.proxy();
    if world.services.table().is_none() || proxy.settings().pools.is_empty() {
        return Vec::new();
    }
    let has_router = world.peers.with_local(&world.local).any(|node| bgp::has_router(world, &node));
    let mut messages = Vec::new();
    for service in proxy.catalog().services().filter(|it| !it.is_ignored) {
        for address in service.load_balancer_addresses().filter(|it| on_link(world, *it).is_none()) {
            if let Some(cause) = why_unannounced(world, service, address, has_router) {
                messages.push((
                    address,
                    format!("this node cannot announce {address} of Service {}, {cause}", service.name),
                ));
            }
        }
    }
    messages
}

fn why_unannounced(world: &World, service: &Service, address: IpAddr, has_router: bool) -> Option<String> {
    let settings = world.services.proxy().settings();
    let own = world.local.node()?;
    let node_addresses = || world.peers.iter().chain([&own]).flat_map(|node| &node.addresses);
    let Some(pool) = settings.pool_of(address) else {
        // Outside Kubernetes, the assignment reports this.
        let may_be_orphan = world.workloads.reports_own_pods()
            && service.spec.load_balancer_class.is_none()
            && settings.infrastructure.is_in_subnet(address)
            && node_addresses().all(|it| it.address() != address);
        let cause = "because the address is in no IPPool; add one, unless another load balancer serves it";
        return may_be_orphan.then(|| cause.into());
    };
    if has_router || !is_eligible(world, &own, address) {
        return None;
    }
    let cause = match pool.interfaces.as_deref() {
        Some([]) => {
            "because the IPPool has tartan.dev/announce-on: none and there is no BGP router; add a BGPPeer"
        }
        Some(names) => {
            return Some(format!(
                "because its interface {} is missing or down; if only other nodes have it, select them with the IPPool's \
                 annotation tartan.dev/announce-from",
                Names::of(names)
            ));
        }
        None if node_addresses().any(|it| it.network().contains(address)) => return None,
        None => {
            "because it has no interface in that subnet and no BGP router; add a BGPPeer, use an IPPool in the nodes' subnet, \
             or name the interface or the nodes (docs/guides/load-balancers.md#interfaces-and-nodes)"
        }
    };
    Some(cause.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tartan_model::{KNOWN_KINDS, NodeId, PreviousDaemon};

    use super::*;

    #[test]
    fn a_node_that_has_not_migrated_announces_no_address() {
        let world = World::new(NodeId::from_bytes([1; 16]), "n1".parse().unwrap());
        let calico =
            PreviousDaemon::Calico.peer_id("66:00:00:00:00:02".parse().unwrap(), Family::Ipv4).unwrap();
        for (id, expected) in [(NodeId::from_bytes([2; 16]), true), (calico, false)] {
            let node = json!({"id": id, "name": "n2", "addresses": [], "mtu": 1500, "knows": KNOWN_KINDS});
            let node: Node = serde_json::from_value(node).unwrap();
            assert_eq!(is_eligible(&world, &node, "192.0.2.1".parse().unwrap()), expected);
        }
    }
}
