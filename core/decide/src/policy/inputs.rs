//! The parts of the World that policy depends on.

use tartan_objects::calico::{BgpPeer, IpPool};
use tartan_objects::egress::EgressGateway;

use crate::{Allocations, LocalNode, Networks, Objects, Peers, Workloads};

#[derive(Clone, Copy)]
pub(crate) struct PolicyInputs<'a> {
    pub(crate) local: &'a LocalNode,
    pub(crate) peers: &'a Peers,
    pub(crate) objects: &'a Objects,
    pub(crate) networks: &'a Networks,
    pub(crate) ipam: &'a Allocations,
    pub(crate) workloads: &'a Workloads,
}

impl PolicyInputs<'_> {
    /// Returns true if a network uses BGP, or if BGP has LoadBalancer or egress addresses to announce to a router.
    pub(crate) fn speaks_bgp(self) -> bool {
        if self.networks.with_bgp(self.local).next().is_some() {
            return true;
        }
        let has_load_balancers = self.networks.iter().any(|network| network.services)
            && self.objects.all::<IpPool>().any(|pool| pool.spec.load_balancer_range().is_some());
        let has_gateways =
            self.objects.all::<EgressGateway>().any(|gateway| !gateway.spec.addresses.is_empty());
        (has_load_balancers || has_gateways)
            && self.objects.all::<BgpPeer>().any(|peer| peer.spec.peer_ip.is_some())
    }
}
