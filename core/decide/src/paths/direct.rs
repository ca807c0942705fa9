//! The path `direct`: packets cross the underlay without encapsulation.

use std::net::IpAddr;

use tartan_dataplane::reserved::metric;
use tartan_dataplane::{Route, Row};
use tartan_model::{Cidr, Encryption, Family, IfName, Mac, Mtu, Node, Path};
use tartan_objects::network::{Network, NodeSourceAddress};
use tartan_paths::{Carrier, Reason, SelectedPath};

use super::encryption::KeyState;
use super::kind::PathKind;
use crate::{PeerRoutes, World};

pub(super) struct Direct;

impl PathKind for Direct {
    fn why_unencrypted(&self, keys: KeyState<'_>) -> Option<Reason> {
        // Without keys and without VXLAN, this is the only usable path for now.
        let is_last_resort =
            keys.encryption == Encryption::Preferred && !keys.has_keys && !keys.paths.contains(&Path::Vxlan);
        (!is_last_resort).then(|| Reason::NotEncrypted { peer: keys.peer.name.clone() })
    }

    fn carrier(&self, world: &World, _: &Network, peer: &Node, _: bool) -> Option<Carrier> {
        // IPv4 packets can use a next hop of either family.
        let is_routed =
            world.local.node().is_some_and(|own| !tartan_paths::are_on_link(&own, peer, Family::Ipv4));
        Some(if is_routed { Carrier::RoutedPods } else { Carrier::Pods })
    }

    fn device(&self, routes: &PeerRoutes, _: &SelectedPath) -> IfName {
        routes.uplink.clone()
    }

    /// Bridge netfilter reassembles fragments and then fragments the packet again by the route's MTU alone, because the
    /// original fragment size is lost (net/bridge/br_netfilter_ipv6.c). So routes over the uplink need the pods' MTU, too.
    fn link_mtu(&self, _: &Network, own: &Node, pods: Mtu, _: &dyn Fn() -> Option<Mtu>) -> Option<Mtu> {
        Some(own.mtu.max(pods))
    }

    fn rows(&self, routes: &PeerRoutes, path: &SelectedPath, _: Mac) -> Vec<Row> {
        let route = |(block, source): &(Cidr, Option<IpAddr>)| {
            let of_uplink =
                routes.direct_sources.iter().copied().find(|it| Family::of(*it) == block.family());
            Row::Route(Route::via(*block, path.underlay.remote, &routes.uplink, of_uplink.or(*source)))
        };
        if routes.is_learned(path) { Vec::new() } else { routes.blocks.iter().map(route).collect() }
    }

    fn retry_metric(&self) -> Option<u32> {
        Some(metric::RETRIED_DIRECT)
    }
}

/// Returns the address from which a node connects to a network's pods on the path `direct`, if that is its underlay address.
pub(crate) fn uplink_source(network: &Network, node: &Node, family: Family) -> Option<IpAddr> {
    match network.node_source_address {
        NodeSourceAddress::Uplink => node.address(family),
        NodeSourceAddress::Block => None,
    }
}
