//! The path `vxlan`: the kernel or Open vSwitch encapsulates packets, and IPsec may encrypt them.

use tartan_dataplane::reserved::metric;
use tartan_dataplane::{Fdb, Neighbor, Route, Row};
use tartan_model::{Cipher, Family, IfName, Mac, Mtu, Node, Vni};
use tartan_objects::network::{Network, VxlanDriver};
use tartan_paths::{Carrier, Reason, SelectedPath, vxlan_device};

use super::encryption::{KeyState, PeerEncryption};
use super::kind::PathKind;
use crate::{PeerRoutes, World};

pub(super) struct Vxlan;

impl PathKind for Vxlan {
    /// VXLAN stays allowed while there are no keys yet. If encryption is required, unencrypted VXLAN packets are dropped,
    /// and probes detect the loss.
    fn why_unencrypted(&self, keys: KeyState<'_>) -> Option<Reason> {
        Some(Reason::NoIpsec { cause: keys.tunnel?.no_ipsec.clone().filter(|_| keys.has_keys)? })
    }

    fn cipher(&self, state: Option<&PeerEncryption>) -> Option<Cipher> {
        state?.vxlan
    }

    fn carrier(&self, _: &World, network: &Network, _: &Node, is_encrypted: bool) -> Option<Carrier> {
        Some(if is_encrypted { Carrier::Esp } else { Carrier::Udp(network.vxlan.port.get()) })
    }

    fn device(&self, routes: &PeerRoutes, path: &SelectedPath) -> IfName {
        vxlan_port(routes.vni, routes.driver, path.underlay.family)
    }

    fn link_mtu(&self, _: &Network, _: &Node, pods: Mtu, _: &dyn Fn() -> Option<Mtu>) -> Option<Mtu> {
        Some(pods)
    }

    fn rows(&self, routes: &PeerRoutes, path: &SelectedPath, mac: Mac) -> Vec<Row> {
        let device = self.device(routes, path);
        let entry = Fdb { link: device.clone(), mac, dst: path.underlay.remote };
        // Open vSwitch uses flows instead of FDB entries.
        let mut rows = Vec::from_iter((routes.driver == VxlanDriver::Kernel).then_some(Row::Fdb(entry)));
        for (block, source) in &routes.blocks {
            let next_hop = match block.family() {
                Family::Ipv4 => tartan_ipam::own_address(block),
                // The kernel rejects any other next hop that an unrelated route reaches through a different link, even
                // with `onlink` (net/ipv6/route.c, `ip6_route_check_nh`).
                Family::Ipv6 => mac.link_local(),
            };
            rows.push(Row::Neighbor(Neighbor { link: device.clone(), address: next_hop, mac }));
            rows.push(Row::Route(Route::via(*block, next_hop, &device, *source)));
        }
        rows
    }

    fn retry_metric(&self) -> Option<u32> {
        Some(metric::RETRIED_VXLAN)
    }
}

/// Returns the name of the VXLAN device for an underlay address family. Open vSwitch uses one device for both families.
pub(crate) fn vxlan_port(vni: Vni, driver: VxlanDriver, underlay: Family) -> IfName {
    match driver {
        VxlanDriver::Kernel => vxlan_device(vni, underlay),
        VxlanDriver::Openvswitch => vxlan_device(vni, Family::Ipv4),
    }
}
