//! The Node annotations through which Calico's nodes and Tartan's agents find each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tartan_model::{AddressLoans, Cidr, Family, InterfaceAddress, Mac, Node, PreviousDaemon};
use tartan_objects::apiserver::KubeNode;
use tartan_objects::apiserver::migration::{CALICO_SPEAKS_BGP, CalicoAnnotations};

use super::peer::Peer;

/// Returns the peer for one address family of a Node, if Calico's annotations describe it.
pub(super) fn peer(node: &KubeNode, family: Family, blocks: &[Cidr]) -> Option<Peer> {
    let names = CalicoAnnotations::of(family);
    let address = node.annotation(names.address)?;
    let address = address.parse().or_else(|_| address.parse().map(InterfaceAddress::host)).ok()?;
    let mac = match node.annotation(names.mac) {
        Some(mac) => mac.parse().ok()?,
        None => default_mac(&node.metadata.name, family)?,
    };
    let has_vxlan = Family::ALL.into_iter().any(|family| tunnel_address(node, family).is_some());
    let speaks_bgp = node.annotation(CALICO_SPEAKS_BGP).map_or(!has_vxlan, |runs_bird| runs_bird == "true");
    let daemon = if speaks_bgp { PreviousDaemon::CalicoWithBgp } else { PreviousDaemon::Calico };
    let mut peer = Peer::new(node, daemon, mac, address, blocks)?;
    if let Some(tunnel) = tunnel_address(node, family) {
        peer.node.loans =
            Some(Box::new(AddressLoans { node_addresses: vec![tunnel], ..AddressLoans::default() }));
    }
    Some(peer)
}

fn tunnel_address(node: &KubeNode, family: Family) -> Option<IpAddr> {
    node.annotation(CalicoAnnotations::of(family).tunnel)?.parse().ok()
}

/// Returns the MAC address that Felix derives from a node's name (`vtepMACForHost` in felix/calc/vxlan_resolver.go).
fn default_mac(name: &str, family: Family) -> Option<Mac> {
    let suffix = if family == Family::Ipv6 { "-v6" } else { "" };
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{name}{suffix}").as_bytes());
    let [a, b, c, d, e] = *hash.as_ref().first_chunk()?;
    Some(Mac::from_bytes([0x66, a, b, c, d, e]))
}

/// Returns the annotations by which Felix and BIRD find this node, for each family in which it has `blocks`.
pub(super) fn annotations(node: &Node, blocks: &BTreeSet<Cidr>, has_vxlan: bool) -> BTreeMap<String, String> {
    let mut annotations = BTreeMap::new();
    for address in &node.addresses {
        let family = address.family();
        let ordinary =
            blocks.iter().filter(|block| !tartan_ipam::is_small(block)).map(tartan_ipam::own_address);
        let single = node.loans.iter().flat_map(|loans| &loans.node_addresses).copied();
        let Some(tunnel) = ordinary.chain(single).find(|own| Family::of(*own) == family) else { continue };
        let names = CalicoAnnotations::of(family);
        annotations.insert(names.address.into(), address.to_string());
        if has_vxlan {
            annotations.insert(names.tunnel.into(), tunnel.to_string());
            annotations.insert(names.mac.into(), Mac::of_node(&node.id).to_string());
        }
    }
    annotations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(annotations: &[(&str, &str)]) -> KubeNode {
        let mut node = KubeNode::default();
        node.metadata.name = "n2".into();
        node.metadata
            .annotations
            .extend(annotations.iter().map(|&(name, value)| (name.into(), value.into())));
        node
    }

    #[test]
    fn a_node_has_the_mac_address_of_calico_3_32_and_speaks_bgp_only_if_it_runs_bird() {
        let address = ("projectcalico.org/IPv4Address", "192.0.2.12/24");
        let tunnel = ("projectcalico.org/IPv4VXLANTunnelAddr", "10.244.217.3");
        let id = |annotations: &[(&str, &str)]| peer(&node(annotations), Family::Ipv4, &[]).unwrap().node.id;
        assert_eq!(Mac::of_node(&id(&[address, tunnel])).to_string(), "66:40:24:34:76:fc");
        assert_eq!(id(&[address, tunnel]).previous_daemon(), Some(PreviousDaemon::Calico));
        assert_eq!(id(&[address]).previous_daemon(), Some(PreviousDaemon::CalicoWithBgp));
        assert_eq!(id(&[address, tunnel, (CALICO_SPEAKS_BGP, "true")]), id(&[address]));
        for (family, address) in Family::ALL.into_iter().zip(["192.0.2.12/24", "2001:db8::12/64"]) {
            let node =
                node(&[(CalicoAnnotations::of(family).address, address), (CALICO_SPEAKS_BGP, "false")]);
            let daemon = peer(&node, family, &[]).unwrap().node.id.previous_daemon();
            assert_eq!(daemon, Some(PreviousDaemon::Calico), "Felix can program the routes itself");
        }
    }

    /// A node that has moved back keeps Tartan's MAC address on both devices.
    #[test]
    fn families_with_one_mac_address_are_distinct_peers() {
        let [ipv4, ipv6] = Family::ALL.map(CalicoAnnotations::of);
        let mac = "0a:0b:0c:0d:0e:0f";
        let node = node(&[
            (ipv4.address, "192.0.2.1"),
            (ipv6.address, "2001:db8::1/64"),
            (ipv4.mac, mac),
            (ipv6.mac, mac),
        ]);
        let [one, other] = Family::ALL.map(|family| peer(&node, family, &[]).unwrap().node.id);
        assert_ne!(one, other);
        assert_eq!(Mac::of_node(&other).to_string(), mac);
    }
}
