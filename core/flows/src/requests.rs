//! Keeps the log of the requests that proxies ask about small, although their paths vary without limit.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use tartan_api::explain::Verdict;
use tartan_api::flows::ProxiedRequest;

/// Maximum number of requests in a sum.
const MAX_REQUESTS: usize = 128;

/// Equal requests from one client, which a proxy has asked about within a short period.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Asked {
    pub client: IpAddr,
    /// The address that the client connected to, which may be a Service's.
    pub target: SocketAddr,
    pub request: ProxiedRequest,
    pub verdict: Verdict,
}

/// Adds requests to a sample, except those that differ from a known one only in IDs. A full sample keeps the most different ones.
pub(crate) fn sample(known: &mut BTreeSet<ProxiedRequest>, more: &BTreeSet<ProxiedRequest>) {
    for request in more {
        if known.iter().any(|other| other.method == request.method && shape(other).eq(shape(request))) {
            continue;
        }
        known.insert(request.clone());
        if known.len() > MAX_REQUESTS
            && let Some(common) = most_common(known).cloned()
        {
            known.remove(&common);
        }
    }
}

/// Returns one of the requests under the longest path that most of them share.
fn most_common(requests: &BTreeSet<ProxiedRequest>) -> Option<&ProxiedRequest> {
    let mut group = Vec::from_iter(requests);
    for depth in 0.. {
        let mut branches: BTreeMap<_, Vec<&ProxiedRequest>> = BTreeMap::new();
        for request in &group {
            branches.entry((&request.method, shape(request).nth(depth))).or_default().push(request);
        }
        let largest = branches.into_values().max_by_key(Vec::len)?;
        if largest.len() == 1 || depth > 1 && largest.len() * 2 < group.len() {
            break;
        }
        group = largest;
    }
    group.pop()
}

/// Returns the segments of a request's path, with `*` for each that is probably an ID. Names such as `v2` or `ec2` are not.
pub fn shape(request: &ProxiedRequest) -> impl Iterator<Item = &str> {
    request.path.split('/').map(|segment| {
        let digits = segment.bytes().filter(u8::is_ascii_digit).count();
        if digits > 2 || digits > 0 && digits == segment.len() { "*" } else { segment }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_in_paths_do_not_displace_other_requests() {
        let request = |method: &str, path: &str| {
            BTreeSet::from([ProxiedRequest { method: method.into(), path: path.into() }])
        };
        let mut known = BTreeSet::new();
        for id in 0..1000 {
            sample(&mut known, &request("GET", &format!("/v1/orders/{id}")));
        }
        for (method, path) in
            [("DELETE", "/v1/orders/7"), ("GET", "/v2/orders/7"), ("GET", "/v1/orders/7/items")]
        {
            sample(&mut known, &request(method, path));
        }
        assert_eq!(known.len(), 4, "{known:?}");
        for length in 1..300 {
            sample(&mut known, &request("GET", &format!("/users/{}", "x".repeat(length))));
        }
        for (method, path) in [("POST", "/checkout"), ("GET", "/s3/x"), ("GET", "/ec2/x")] {
            sample(&mut known, &request(method, path));
        }
        assert_eq!(known.len(), MAX_REQUESTS);
        assert_eq!(known.iter().filter(|it| !it.path.starts_with("/users")).count(), 7, "{known:?}");
    }
}
