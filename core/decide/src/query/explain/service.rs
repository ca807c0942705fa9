//! Follows a connection through a Service that Tartan implements.

use std::net::{IpAddr, SocketAddr};

use tartan_api::explain::{Explain, Party};
use tartan_bgp::PeerReport;
use tartan_dataplane::services::{Frontend, Host};
use tartan_model::{Family, Protocol};
use tartan_services::{NodeSettings, why_unserved};

use super::entry::ServiceEntry;
use crate::bgp::carried::uncarried_address;
use crate::bgp::has_router;
use crate::query::resolve::address_pairs;
use crate::query::topology::Topology;
use crate::query::unannounced_addresses;
use crate::services::node::ZONE;
use crate::{World, addresses};

/// The destinations of connections to one port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceTargets {
    /// The Service's namespace and name, such as `shop/web`.
    pub service: String,
    /// The endpoints that get new connections.
    pub endpoints: Vec<SocketAddr>,
    /// The reason why there is no endpoint.
    pub reason: String,
    /// `None` if kube-proxy implements the Service.
    pub entry: Option<ServiceEntry>,
    /// A reason why the client's packets may not reach any node.
    pub doubt: Option<String>,
}

/// Returns where this cluster's nodes send a connection, or `None` if it is not for a Service. `holders` returns the
/// hosts that answer ARP or NDP requests for an address. `peers` are this node's BGP sessions.
pub fn service_targets(
    world: &World,
    query: &Explain,
    peers: &[PeerReport],
    holders: impl Fn(IpAddr) -> Option<Vec<String>>,
) -> Option<ServiceTargets> {
    world.services.table()?;
    let proxy = world.services.proxy();
    let protocol = Protocol::ALL.into_iter().find(|protocol| protocol.number() == query.protocol.0)?;
    let (from, to) = match &query.destination {
        Party::Pod(_) => return None,
        Party::Name(name) => super::names::pair(world, query, name).ok()??,
        Party::Address(_) | Party::Node(_) => *address_pairs(world, query).ok()?.first()?,
    };
    let (family, port) = (Family::of(to), query.port);
    let called = addresses::node_with_address(world, to);
    let hosts = [Some(Host::Address(to)), called.map(|_| Host::Node(family))];
    let mut frontends = hosts.into_iter().flatten().map(|host| Frontend { host, protocol, port });
    let Some((frontend, service)) = frontends.find_map(|frontend| Some((frontend, proxy.owner(frontend)?)))
    else {
        return other_port(world, to, query);
    };
    let client = addresses::node_at(world, from);
    // A client outside the cluster reaches a LoadBalancer address on the node that answers for the address.
    let holders = holders(to).unwrap_or_default();
    let entry = world.peers.with_local(&world.local).find(|node| match called.or(client) {
        Some(id) => node.id == id,
        None => holders.iter().any(|holder| holder == node.name.as_str()),
    });
    let settings = NodeSettings {
        node: entry.as_ref().map(|node| node.name.to_string()).unwrap_or_default(),
        zone: entry.as_ref().and_then(|node| world.objects.node_labels(node).remove(ZONE)),
        ..NodeSettings::default()
    };
    let mut found = ServiceTargets {
        service: service.name.to_string(),
        endpoints: Vec::new(),
        reason: String::new(),
        entry: None,
        doubt: None,
    };
    if client.is_none() {
        let unannounced = unannounced_addresses(world).into_iter().find(|it| it.0 == to).map(|it| it.1);
        found.doubt = unannounced.or_else(|| uncarried_address(world, to, peers));
    }
    let Some(balancer) = proxy.balancer_on(frontend, &settings) else {
        let reason = proxy.balancers(&service.name).1.first().map(ToString::to_string).unwrap_or_default();
        return Some(ServiceTargets { reason, ..found });
    };
    // To another node, a pod that its own node masquerades looks like any client from outside.
    let is_hidden = called.is_some() && called != client && world.visible_client(from, to) != from;
    let is_pod = client.is_some() && !addresses::is_node_address(world, from) && !is_hidden;
    let for_outside = balancer
        .for_outside
        .filter(|_| !is_pod && (client.is_none() || called.is_some() && called != client));
    if !balancer.sources.is_empty() && balancer.sources.iter().all(|range| !range.contains(from)) {
        found.reason = format!("{from} is not in its loadBalancerSourceRanges");
    } else if client.is_none()
        && service.load_balancer_addresses().any(|it| it == to)
        && has_lost_its_pool(world, to)
    {
        found.reason = format!("no node answers for {to}, because no IPPool contains it");
    } else if balancer.is_refused {
        found.reason = why_unserved(proxy.catalog(), service, service.frontends().get(&frontend)?.1, family);
    } else {
        found.reason =
            format!("its traffic policy is Local, and node {} has no ready endpoint", settings.node);
        let is_masqueraded = for_outside.is_none()
            && (balancer.masquerades_pods || !is_pod || entry.as_ref().map(|it| it.id) != client);
        found.entry = Some(ServiceEntry {
            client: world.policy.assigned_address(from),
            frontend: SocketAddr::new(to, port),
            node: entry.as_ref().map(|node| node.id).or(is_masqueraded.then(|| world.local.id())),
            masquerades: is_masqueraded,
        });
        // A client outside reaches an external address on some node that has an endpoint.
        found.endpoints = for_outside.filter(|_| entry.is_some()).unwrap_or(balancer.endpoints);
    }
    Some(found)
}

/// Returns true if nothing announces a LoadBalancer address. In Kubernetes or with BGP, that may not need a pool.
fn has_lost_its_pool(world: &World, address: IpAddr) -> bool {
    !world.workloads.reports_own_pods()
        && !world.services.proxy().settings().pools.iter().any(|pool| pool.contains(address))
        && !world.peers.with_local(&world.local).any(|node| has_router(world, &node))
}

/// Describes a connection to a cluster or LoadBalancer address whose Service lacks the port.
fn other_port(world: &World, address: IpAddr, query: &Explain) -> Option<ServiceTargets> {
    let service = world.services.proxy().catalog().services().find(|service| {
        service.spec.addresses.contains(&address) || service.load_balancer_addresses().any(|it| it == address)
    })?;
    let reason = format!("it has no {} port {}; it has {}", query.protocol, query.port, service.port_list());
    Some(ServiceTargets {
        service: service.name.to_string(),
        endpoints: Vec::new(),
        reason,
        entry: None,
        doubt: None,
    })
}
