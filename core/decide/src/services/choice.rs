//! Decides the scopes of Services.

use std::collections::BTreeSet;

use tartan_dataplane::reserved::metric;
use tartan_dataplane::services::{Addresses, Balancer, TABLE};
use tartan_dataplane::{Route, Row};
use tartan_model::{Attachment, Cidr, IfName, Names, ObjectName};

use super::reach::on_link;
use crate::lower::GATEWAY_IPV4;
use crate::networks::sources::fixed_sources;
use crate::{Choice, Condition, Decision, World};

pub(crate) fn decide_shared(world: &World) -> Decision {
    let services = &world.services;
    let unserved = |(service, reason): &(String, String)| Condition::ServiceNotServed {
        service: service.clone(),
        reason: reason.clone(),
    };
    let mut conditions: Vec<Condition> = services.derived.problems.iter().map(unserved).collect();
    if services.table.is_none() {
        return Decision { conditions, ..Decision::default() };
    }
    let local_pods = world.workloads.interfaces().flat_map(|endpoint| &endpoint.addresses).copied().collect();
    let mut hairpin_sources = Vec::new();
    // For IPv6, masquerading already chooses an address on the link.
    for endpoint in
        world.workloads.interfaces().filter(|it| it.is_internal() && it.attachment == Attachment::Routed)
    {
        hairpin_sources
            .extend(endpoint.addresses.iter().filter(|it| it.is_ipv4()).map(|it| (*it, GATEWAY_IPV4)));
    }
    let mut rows = Addresses { local_pods, hairpin_sources, ..services.shared.addresses.clone() }.rows();
    let sources = fixed_sources(world, &services.shared.addresses.pod_ranges);
    rows.extend(sources.iter().map(|source| source.row(TABLE)));
    let replies = &services.shared.replies;
    rows.extend(replies.rows.iter().cloned());
    if !replies.surplus.is_empty() {
        let reason = format!(
            "replies to clients behind the routers of {} follow the usual routes, because at most {} interfaces get their own",
            Names::of(replies.surplus.iter().collect::<BTreeSet<_>>()),
            replies.links.len()
        );
        conditions
            .push(Condition::ServiceNotServed { service: "of type LoadBalancer or NodePort".into(), reason });
    }
    rows.extend(services.shared.routes.iter().cloned().map(Row::Route));
    Decision { choice: Some(Choice::Services(rows)), conditions, ..Decision::default() }
}

pub(crate) fn decide_service(world: &World, name: &ObjectName) -> Decision {
    let proxy = &world.services.proxy;
    let Some(service) = world.services.served(name) else {
        return Decision::default();
    };
    let (mut balancers, conflicts) = proxy.balancers(name);
    let mut routes: Vec<Row> = service
        .external_ips()
        .filter_map(|it| world.services.shared.replies.external_row(world, it))
        .collect();
    for address in service.load_balancer_addresses().filter(|it| proxy.may_announce(service, *it)) {
        routes.extend(world.services.shared.replies.row(world, address));
        let link = on_link(world, address);
        let is_here = |balancer: &Balancer| balancer.frontend.host.address() == Some(address);
        let infrastructure = &proxy.settings().infrastructure;
        let is_resolver = infrastructure.is_resolver(address);
        let may_be_foreign = match link {
            Some(_) => !world.services.uncontested.contains(&address),
            None => is_resolver || infrastructure.is_in_subnet(address),
        };
        if may_be_foreign {
            // Another host's route and its other ports must stay as they are.
            if is_resolver && link.is_some() {
                balancers.retain(|it| !is_here(it));
            }
            for balancer in balancers.iter_mut().filter(|it| is_here(it)) {
                balancer.owns_address = false;
            }
        } else if let Some((_, own)) = link
            && address.is_ipv4()
            && world.local.no_uplink().is_none()
        {
            // The kernel answers ARP for a proxy entry only if the address is routed to another link (net/ipv4/arp.c,
            // `arp_process`).
            let route = Route::onto(Cidr::host(address), &IfName::LOOPBACK, Some(own));
            routes.push(Row::Route(Route { metric: metric::SERVICES, ..route }));
        }
    }
    let rows = balancers.iter().flat_map(Balancer::rows).chain(routes).collect();
    let unserved = |reason| Condition::ServiceNotServed { service: name.to_string(), reason };
    let mut conditions: Vec<Condition> = conflicts.iter().map(ToString::to_string).map(unserved).collect();
    for address in
        service.load_balancer_addresses().filter(|it| proxy.settings().infrastructure.nodes.contains(it))
    {
        conditions.push(unserved(format!(
            "a node has the address {address}, so Tartan does not announce it; to get another, create the Service again"
        )));
    }
    Decision { choice: Some(Choice::Services(rows)), conditions, ..Decision::default() }
}
