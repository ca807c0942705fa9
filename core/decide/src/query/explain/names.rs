//! The part of `explain` that concerns DNS names. It uses the client's own lookups and the cluster's names, and makes no lookup.

use std::net::IpAddr;

use tartan_api::explain::{Explain, LookupState, Party};
use tartan_lookups::Lookup;
use tartan_model::{Cidr, DomainName, Family, ObjectName};

use super::routing::RoutingState;
use super::trace::{Finding, Trace};
use crate::lookups::{self, Age};
use crate::query::resolve::{self, ExplainError};
use crate::query::service_addresses;
use crate::{World, addresses, dns};

/// The suffix of the names that Tartan's DNS server answers.
const OWN_ZONE: &str = ".tartan";

/// Returns the (client, server) address pairs for a name. The server is the address that the client has looked up. Without a
/// lookup, it is the Service or the containers of that name, or else an address which no rule mentions.
pub(super) fn pairs(
    world: &World,
    query: &Explain,
    name: &DomainName,
) -> Result<Vec<(IpAddr, IpAddr)>, ExplainError> {
    let mut clients = resolve::party_addresses(world, &query.source)?;
    clients.retain(|client| query.family.is_none_or(|family| family == Family::of(*client)));
    let known =
        clients.iter().flat_map(|client| of_name(world, *client, name).into_iter().map(|it| (*client, it)));
    if let Some((client, lookup)) = known.min_by_key(|(_, it)| (it.untrusted.is_some(), it.is_expired)) {
        return Ok(vec![(client, lookup.address)]);
    }
    let mut is_in_cluster = false;
    for client in clients.iter().copied() {
        let mut servers = cluster_addresses(world, name, client);
        is_in_cluster |= !servers.is_empty();
        servers.retain(|server| Family::of(*server) == Family::of(client));
        if !servers.is_empty() {
            return Ok(servers.into_iter().take(resolve::MAX_PAIRS).map(|server| (client, server)).collect());
        }
    }
    let Some(client) = clients.first().copied().filter(|_| !is_in_cluster) else { return Ok(Vec::new()) };
    if name.as_str().ends_with(OWN_ZONE) {
        return Err(ExplainError::NoClusterName(name.clone()));
    }
    let samples = world.policy.rulebook().sample_addresses();
    let unmentioned = samples.into_iter().find(|sample| Family::of(*sample) == Family::of(client));
    Ok(Vec::from_iter(unmentioned.map(|server| (client, server))))
}

/// Returns the Service that a DNS name would mean in Kubernetes.
pub fn service_named(name: &DomainName) -> Option<ObjectName> {
    let (service, namespace) = without_service_zone(name).unwrap_or(name.as_str()).split_once('.')?;
    if namespace.contains('.') { None } else { format!("{namespace}/{service}").parse().ok() }
}

/// Returns the `NAME.NAMESPACE` of `NAME.NAMESPACE.svc`, which any domain may follow: only the kubelet knows the cluster's.
fn without_service_zone(name: &DomainName) -> Option<&str> {
    let start = match name.as_str().rsplit_once(".svc.") {
        Some((start, _)) if start.contains('.') => start,
        _ => name.as_str().strip_suffix(".svc")?,
    };
    start.contains('.').then_some(start)
}

/// Returns the addresses of the Service, or else of the containers, that a name means to the client.
fn cluster_addresses(world: &World, name: &DomainName, client: IpAddr) -> Vec<IpAddr> {
    let of_containers =
        |name: &str| dns::addresses_named(world, name, Some(client)).into_values().flatten().collect();
    let of_either = |name: &str| {
        let of_service = service_addresses(world, name, client);
        if of_service.is_empty() { of_containers(name) } else { of_service }
    };
    let Some(in_zone) = name.as_str().strip_suffix(OWN_ZONE) else {
        return of_either(without_service_zone(name).unwrap_or(name.as_str()));
    };
    let addresses = of_either(in_zone);
    match in_zone.rsplit_once('.') {
        Some((name, "all")) if addresses.is_empty() => of_containers(name),
        Some((name, "healthy")) if addresses.is_empty() => of_either(name),
        _ => addresses,
    }
}

/// Returns the addresses that the query's client has looked up for a name.
pub fn looked_up(world: &World, query: &Explain, name: &DomainName) -> Vec<IpAddr> {
    let clients = resolve::party_addresses(world, &query.source).unwrap_or_default();
    clients.into_iter().flat_map(|client| of_name(world, client, name)).map(|lookup| lookup.address).collect()
}

fn of_name(world: &World, client: IpAddr, name: &DomainName) -> Vec<Lookup> {
    world.lookups.source.0.as_ref().map(|source| source.of_name(client, name)).unwrap_or_default()
}

/// Sets the names by which rules match the server. For a server that is given by name, the client is assumed to look it up first,
/// with the same resolver as before.
pub(super) fn look_up(world: &World, _: &dyn RoutingState, trace: &mut Trace) -> Option<Finding> {
    let (flow, mut all) = (trace.flow, lookups::of_flow(world, &trace.flow));
    let pod = world.workloads.with_address(flow.client);
    let sets = pod.map(|pod| lookups::name_sets(world, pod)).unwrap_or_default();
    let is_allowed = |names: &[DomainName]| sets.iter().any(|set| set.matches(names, flow.server));
    let is_of_pod = addresses::network_containing(world, flow.server).is_some();
    let asked = if let Party::Name(name) = &trace.query.destination { Some(name.clone()) } else { None };
    all.retain(|lookup| asked.as_ref().is_none_or(|name| lookup.names.contains(name)));
    let best = all.iter().min_by_key(|it| (!is_allowed(&it.names), it.untrusted.is_some(), it.is_expired));
    let failure = lookups::failure(world).filter(|_| !sets.is_empty());
    trace.names = lookups::names(world, &flow, Age::New);
    trace.name = asked.clone().or_else(|| best?.names.first().cloned());
    if let Some(name) = asked.as_ref().filter(|_| !is_of_pod) {
        if failure.is_none() && best.is_none_or(|lookup| lookup.untrusted.is_none()) {
            trace.names.extend(best.map_or(vec![name.clone()], |lookup| lookup.names.to_vec()));
        }
        trace.shown_server = best.is_none().then(|| Cidr::everything(Family::of(flow.server)).first());
    }
    if pod.is_none() && asked.is_some() {
        return Some(Finding::Hint(
            "the client's lookups are unknown, because it is not a pod of this node".into(),
        ));
    }
    if is_of_pod {
        return asked.map(|name| {
            Finding::Hint(format!("{name} is a pod's name, and rules by name do not match pods"))
        });
    }
    if let Some(failure) = failure {
        return Some(Finding::Hint(failure));
    }
    let server = trace.name.as_ref().map_or_else(|| flow.server.to_string(), ToString::to_string);
    let (state, text) = match best {
        _ if sets.is_empty() && asked.is_none() => return None,
        None if asked.as_ref().and_then(without_service_zone).is_some() => (
            LookupState::NeverResolved,
            format!(
                "the pod has not looked up {server}, so it is taken for an outside server; if it is a headless Service, \
                 specify one of its pods"
            ),
        ),
        None => (
            LookupState::NeverResolved,
            format!("the pod has never looked up {server}, or so long ago that it is forgotten"),
        ),
        Some(lookup) if lookup.names.is_empty() => {
            return Some(Finding::Hint(
                "a rule by name may allow this address: the pod looked it up just before the previous agent ended".into(),
            ));
        }
        Some(lookup) if !sets.is_empty() && !is_allowed(&lookup.names) => (
            LookupState::OtherName,
            format!("the pod looked up {} as {server}, which no rule by name allows", flow.server),
        ),
        Some(Lookup { untrusted: Some(resolver), .. }) => (
            LookupState::UntrustedResolver,
            format!(
                "the pod looked up {server} at {resolver}, which is not a trusted resolver (spec.trustedResolvers)"
            ),
        ),
        Some(Lookup { is_expired: true, .. }) => (
            LookupState::Expired,
            format!("the pod's lookup of {server} has expired, so it must look the name up again"),
        ),
        Some(Lookup { is_renewed: true, .. }) => (
            LookupState::Resolved,
            format!(
                "the pod's lookup of {server} is renewed, because the pod keeps using {} (spec.lookupRenewal)",
                flow.server
            ),
        ),
        Some(_) => (LookupState::Resolved, format!("the pod looked up {} as {server}", flow.server)),
    };
    Some(Finding::Lookup(state, text))
}
