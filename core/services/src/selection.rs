//! Selects the endpoints that get new connections. The rules are kube-proxy's (Kubernetes, `pkg/proxy/topology.go`).

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tartan_model::Family;
use tartan_objects::policy::Ports;
use tartan_objects::service::ServicePort;

use crate::{Catalog, Endpoint, Readiness, Service};

/// An endpoint with the port on which it serves one port of a Service.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    pub address: SocketAddr,
    pub endpoint: &'a Endpoint,
}

/// Returns the endpoints of a Service's port in one family, in ascending order and whatever their readiness.
pub fn targets<'a>(
    catalog: &'a Catalog,
    service: &Service,
    port: &ServicePort,
    family: Family,
) -> Vec<Target<'a>> {
    let mut all: BTreeMap<SocketAddr, &Endpoint> = BTreeMap::new();
    for group in catalog.slices(&service.name).flat_map(|slice| &slice.groups) {
        let own = group.ports.iter().find(|own| {
            own.name.as_deref().unwrap_or_default() == port.name
                && own.protocol.unwrap_or_default() == port.protocol
        });
        let Some(number) = own.and_then(|own| own.port).filter(|number| *number != 0) else { continue };
        for endpoint in group.endpoints.iter().filter(|endpoint| Family::of(endpoint.address) == family) {
            // While an endpoint moves between slices, or an address is reused, the entry that is most ready counts.
            let known = all.entry(SocketAddr::new(endpoint.address, number)).or_insert(endpoint);
            if endpoint.readiness < known.readiness {
                *known = endpoint;
            }
        }
    }
    all.into_iter().map(|(address, endpoint)| Target { address, endpoint }).collect()
}

/// Returns the ready targets, or else those that are terminating but still serve.
pub(crate) fn usable<'a>(targets: impl Iterator<Item = Target<'a>> + Clone) -> Vec<Target<'a>> {
    let with =
        |readiness| Vec::from_iter(targets.clone().filter(|target| target.endpoint.readiness == readiness));
    Some(with(Readiness::Ready))
        .filter(|ready| !ready.is_empty())
        .unwrap_or_else(|| with(Readiness::Terminating))
}

/// Narrows ready targets to those that are meant for this node, or else for its zone. A kind of hint counts only if every
/// target has one, and at least one matches.
pub(crate) fn nearest<'a>(mut targets: Vec<Target<'a>>, node: &str, zone: Option<&str>) -> Vec<Target<'a>> {
    type Hints = fn(&Endpoint) -> &[String];
    let kinds: [(Hints, Option<&str>); 2] = [(|it| &it.for_nodes, Some(node)), (|it| &it.for_zones, zone)];
    for (hints, own) in kinds {
        let has_hint =
            |it: &Target<'_>| it.endpoint.readiness == Readiness::Ready && !hints(it.endpoint).is_empty();
        let is_near = |it: &Target<'_>| hints(it.endpoint).iter().any(|name| Some(name.as_str()) == own);
        if targets.iter().all(has_hint) && targets.iter().any(is_near) {
            targets.retain(is_near);
            break;
        }
    }
    targets
}

/// Explains why no endpoint serves a Service's port in one family.
pub fn why_unserved(catalog: &Catalog, service: &Service, port: &ServicePort, family: Family) -> String {
    let all: Vec<&Endpoint> = catalog.endpoints(&service.name).collect();
    let unready = targets(catalog, service, port, family);
    let selector: Vec<String> =
        service.spec.selector.iter().map(|(key, value)| format!("{key}={value}")).collect();
    if let Some(Target { address, endpoint }) = unready.first() {
        let name = endpoint.pod.as_deref().map_or_else(|| address.ip().to_string(), str::to_owned);
        return match unready.len() {
            1 => format!("its only endpoint, {name}, is not ready"),
            count => format!("none of its {count} endpoints is ready, for example {name}"),
        };
    }
    match &port.target {
        _ if all.is_empty() && selector.is_empty() => {
            "it has no selector, and no EndpointSlice lists an address".into()
        }
        _ if all.is_empty() => {
            format!(
                "its selector {} matches no running pod in the namespace {}",
                selector.join(","),
                service.namespace()
            )
        }
        _ if all.iter().all(|endpoint| Family::of(endpoint.address) != family) => {
            format!("none of its endpoints has an {family} address")
        }
        Ports::Named(name) if !selector.is_empty() => {
            format!("none of its pods has a {} port named {name:?}; check targetPort", port.protocol)
        }
        _ => format!("no EndpointSlice has a {} port named {:?}", port.protocol, port.name),
    }
}
