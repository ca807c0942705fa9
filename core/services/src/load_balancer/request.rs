//! The addresses or pools that a Service requests.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::Family;

use super::{ADDRESSES, POOLS, Problem, metallb};
use crate::Service;

/// A Service's request for one address family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) address: Option<IpAddr>,
    /// The names or ranges of the acceptable pools. An empty list accepts any.
    pub(super) pools: Vec<String>,
}

pub(super) type Requests = BTreeMap<Family, Request>;

pub(super) fn load_balancer_ip(service: &Service) -> Option<&str> {
    service.spec.load_balancer_ip.as_deref().filter(|address| !address.is_empty())
}

fn json_list(service: &Service, key: &'static str) -> Result<Vec<String>, Problem> {
    let Some(text) = service.annotation(key) else { return Ok(Vec::new()) };
    serde_json::from_str(text).map_err(|_| Problem::BadAnnotation(key))
}

/// Returns a request for each of the Service's families, with these addresses.
fn with_addresses<'a>(service: &Service, texts: impl Iterator<Item = &'a str>) -> Result<Requests, Problem> {
    let mut requests: Requests =
        service.families().into_iter().map(|family| (family, Request::default())).collect();
    for text in texts {
        let address: IpAddr = text.parse().map_err(|_| Problem::BadAddress(text.into()))?;
        match requests.get_mut(&Family::of(address)) {
            Some(request) if request.address.is_none() => request.address = Some(address),
            _ => return Err(Problem::WrongFamily(address)),
        }
    }
    Ok(requests)
}

/// Returns the requests by Calico's annotations and `spec.loadBalancerIP`, which also replace an assigned address.
pub(super) fn binding(service: &Service) -> Result<Requests, Problem> {
    let mut texts = json_list(service, ADDRESSES)?;
    if texts.is_empty() {
        texts.extend(load_balancer_ip(service).map(str::to_owned));
    }
    let mut requests = with_addresses(service, texts.iter().map(String::as_str))?;
    for (family, key) in POOLS {
        let Some(request) = requests.get_mut(&family) else { continue };
        let pools = json_list(service, key)?;
        if request.address.is_none() {
            request.pools = pools;
        }
    }
    Ok(requests)
}

/// Returns the requests by MetalLB's annotations. They apply only to a Service without an address, because releases that ignored
/// them may have assigned another one, on which clients depend.
pub(super) fn initial(service: &Service) -> Result<Requests, Problem> {
    let texts = metallb::value(service, metallb::ADDRESSES).into_iter().flat_map(|list| list.split(','));
    let mut requests = with_addresses(service, texts.map(str::trim))?;
    for request in requests.values_mut() {
        request.pools.extend(metallb::value(service, metallb::POOL).map(str::to_owned));
    }
    Ok(requests)
}
