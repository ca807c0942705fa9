//! The part of `explain` that concerns rules by DNS name. It uses the client's own lookups, and makes none.

use std::net::IpAddr;

use tartan_api::explain::{Explain, LookupState, Party};
use tartan_lookups::Lookup;
use tartan_model::{Cidr, DomainName, Family};

use super::routing::RoutingState;
use super::trace::{Finding, Trace};
use crate::lookups::{self, Age};
use crate::query::resolve::{self, ExplainError};
use crate::{World, addresses};

/// Returns the client's address, and an address for the name. If the client has not looked it up, that is an address which no
/// rule mentions.
pub(super) fn pair(
    world: &World,
    query: &Explain,
    name: &DomainName,
) -> Result<Option<(IpAddr, IpAddr)>, ExplainError> {
    let mut clients = resolve::party_addresses(world, &query.source)?;
    clients.retain(|client| query.family.is_none_or(|family| family == Family::of(*client)));
    let known =
        clients.iter().flat_map(|client| of_name(world, *client, name).into_iter().map(|it| (*client, it)));
    let best = known.min_by_key(|(_, lookup)| (lookup.untrusted.is_some(), lookup.is_expired));
    let unmentioned = || {
        let (client, samples) = (*clients.first()?, world.policy.rulebook().sample_addresses());
        Some((client, samples.into_iter().find(|sample| sample.is_ipv4() == client.is_ipv4())?))
    };
    Ok(best.map(|(client, lookup)| (client, lookup.address)).or_else(unmentioned))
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
    if is_of_pod {
        return asked.map(|name| {
            Finding::Hint(format!("{name} is a pod's name, and rules by name do not match pods"))
        });
    }
    if let Some(failure) = failure {
        return Some(Finding::Hint(failure));
    }
    if pod.is_none() && asked.is_some() {
        return Some(Finding::Hint(
            "the client's lookups are unknown, because it is not a pod of this node".into(),
        ));
    }
    let server = trace.name.as_ref().map_or_else(|| flow.server.to_string(), ToString::to_string);
    let (state, text) = match best {
        _ if sets.is_empty() && asked.is_none() => return None,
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
