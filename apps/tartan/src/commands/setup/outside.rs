//! Checks whether containers can reach external hosts. This requires a default route on this machine for the containers' IP
//! family.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsFd;

use tartan_kernel::Kernel;
use tartan_model::{Family, Pool};

/// Returns a warning if this machine has no default route for any IP family of a new network. If `pools` is `None`, the network
/// uses the preset's IPv4 range.
pub(super) fn warning(pools: Option<&[Pool]>) -> Option<String> {
    let netns = File::open("/proc/self/ns/net").ok()?;
    // If the routes cannot be read, do not warn.
    let routes = Kernel::default_routes(netns.as_fd()).ok()?;
    let containers: BTreeSet<Family> = match pools {
        Some(pools) => pools.iter().map(Pool::family).collect(),
        None => BTreeSet::from([Family::Ipv4]),
    };
    family_mismatch_warning(&containers, &routes)
}

fn family_mismatch_warning(containers: &BTreeSet<Family>, routes: &BTreeSet<Family>) -> Option<String> {
    // Do not warn if there is no default route at all: then the machine itself cannot reach external hosts either.
    let (own, other) = containers.first().zip(routes.first())?;
    containers.is_disjoint(routes).then(|| {
        format!(
            "containers cannot reach external hosts: they have only {own} addresses, and this machine has only \
             an {other} default route; list IPv4 and IPv6 ranges in spec.pools: tartan get clusternetwork -o yaml \
             >network.yaml, then tartan apply -f network.yaml"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_if_no_container_family_has_a_default_route() {
        let is_warned = |containers: &[Family], routes: &[Family]| {
            let set = |all: &[Family]| all.iter().copied().collect::<BTreeSet<Family>>();
            family_mismatch_warning(&set(containers), &set(routes)).is_some()
        };
        let (ipv4, ipv6) = ([Family::Ipv4], [Family::Ipv6]);
        assert!(is_warned(&ipv4, &ipv6) && is_warned(&ipv6, &ipv4));
        assert!(!is_warned(&ipv4, &ipv4) && !is_warned(&ipv4, &Family::ALL) && !is_warned(&ipv4, &[]));
        assert!(!is_warned(&Family::ALL, &ipv6));
    }
}
