//! Follows a connection through a Service that Tartan implements.

use std::net::{IpAddr, SocketAddr};

use tartan_api::explain::{Explain, Party};
use tartan_bgp::PeerReport;
use tartan_model::{Cidr, Family};
use tartan_policy::explain::Flow;
use tartan_services::why_unserved;

use crate::bgp::carried::uncarried_address;
use crate::query::evaluation::{Delivery, ServiceEntry, Unserved, deliver, frontend_at};
use crate::query::resolve::address_pairs;
use crate::query::unannounced_addresses;
use crate::services::has_services;
use crate::services::node::service_ranges;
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
/// hosts that answer ARP or NDP requests for an address, and `problem` describes what is wrong with them.
/// `peers` are this node's BGP sessions.
pub fn service_targets(
    world: &World,
    query: &Explain,
    peers: &[PeerReport],
    holders: impl Fn(IpAddr) -> Option<Vec<String>>,
    problem: impl Fn(IpAddr) -> Option<String>,
) -> Option<ServiceTargets> {
    world.services.table()?;
    let proxy = world.services.proxy();
    if !query.protocol.has_ports() {
        return None;
    }
    let (from, to) = match &query.destination {
        Party::Pod(_) => return None,
        Party::Name(name) => *super::names::pairs(world, query, name).ok()?.first()?,
        Party::Address(_) | Party::Node(_) => *address_pairs(world, query).ok()?.first()?,
    };
    let flow = Flow::from_query(query, from, to);
    let Some((frontend, service)) = frontend_at(world, world, &flow) else {
        return other_port(world, to, query);
    };
    let mut found = ServiceTargets {
        service: service.name.to_string(),
        endpoints: Vec::new(),
        reason: String::new(),
        entry: None,
        doubt: None,
    };
    if addresses::node_at(world, from).is_none() {
        let unannounced = unannounced_addresses(world).into_iter().find(|it| it.0 == to).map(|it| it.1);
        found.doubt = unannounced.or_else(|| uncarried_address(world, to, peers)).or_else(|| problem(to));
    }
    let holder = holders(to).iter().flatten().find_map(|name| addresses::node_named(world, name));
    found.reason = match deliver(world, world, &flow, holder.map(|node| node.id)) {
        Ok(Delivery { entry, endpoints }) => {
            return Some(ServiceTargets { entry: Some(entry), endpoints, ..found });
        }
        Err(Unserved::NoFrontend) => {
            proxy.balancers(&service.name).1.first().map(ToString::to_string).unwrap_or_default()
        }
        Err(Unserved::SourceRanges) => format!("{from} is not in its loadBalancerSourceRanges"),
        Err(Unserved::NoPool) => format!("no node answers for {to}, because no IPPool contains it"),
        Err(Unserved::NoEndpoint) => {
            why_unserved(proxy.catalog(), service, service.frontends().get(&frontend)?.1, Family::of(to))
        }
        Err(Unserved::NoLocalEndpoint(node)) => {
            format!("its traffic policy is Local, and node {node} has no ready endpoint")
        }
    };
    Some(found)
}

/// Returns the range from which a Service may get an address, if nothing in the cluster has that address yet.
pub(super) fn unassigned_in(world: &World, address: IpAddr) -> Option<Cidr> {
    let range = service_ranges(world).into_iter().find(|range| range.contains(address))?;
    let mut services = world.services.proxy().catalog().services();
    let is_used = addresses::node_at(world, address).is_some()
        || services.any(|service| service.spec.addresses.contains(&address));
    (has_services(world) && !is_used).then_some(range)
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
