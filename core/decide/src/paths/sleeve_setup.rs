//! Builds the configuration of the sleeve, the agent's userspace UDP tunnel: its peers, their addresses and their keys.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use tartan_model::{Authentication, Cidr, Encryption, Family, Mac, Mtu, Node, NodeId, Path, PublicKey};
use tartan_paths::SelectedPath;

use crate::{World, paths, segment};

/// The configuration of the sleeve. The agent stores it on disk, so that the tunnel resumes after a restart without
/// waiting for the cluster's store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleeveSetup {
    pub encryption: Encryption,
    #[serde(default)]
    pub authentication: Authentication,
    /// This node's source addresses, at most one for each family.
    pub addresses: Vec<IpAddr>,
    /// The MTU of the uplink.
    pub mtu: Mtu,
    /// The other nodes that run this userspace tunnel.
    pub peers: BTreeMap<NodeId, SleevePeer>,
    /// True if the sleeve also carries the Ethernet frames of a cluster-wide segment.
    #[serde(default)]
    pub has_segment: bool,
}

/// The sleeve's configuration for one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleevePeer {
    /// The UDP address on which the peer's agent listens.
    pub address: SocketAddr,
    /// True if the peer's datagrams may arrive from a different address.
    pub is_behind_nat: bool,
    /// True if a NAT router in front of the peer drops datagrams that the peer has not asked for.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
    /// True if this node must send regularly to keep its own NAT router open for the peer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_keepalive: bool,
    /// The peer's public key, or `None` if the peer cannot encrypt.
    pub key: Option<PublicKey>,
    /// The peer's blocks in all networks.
    pub blocks: Vec<Cidr>,
    /// The addresses of this node's pods whose egress gateway is the peer, each with a range of destinations.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub egress_routes: Vec<(IpAddr, Cidr)>,
    /// This node's source address for VXLAN to the peer, or `None` if IPsec is not used for the peer.
    pub ipsec_from: Option<IpAddr>,
    /// True if VXLAN with IPsec works. A key change is then complete only after the kernel has applied it, too. This
    /// ensures that the peer sends unencrypted packets only after the kernel's rules that drop them are removed.
    pub is_on_vxlan: bool,
    /// True if a path through the kernel to the peer loses packets, so that traffic may fall back to the sleeve.
    #[serde(default)]
    pub is_fallback: bool,
    /// The MAC addresses in the segment that are behind this peer.
    #[serde(default)]
    pub macs: Vec<Mac>,
    /// True if the sleeve sends the peer a copy of broadcast and multicast frames, because its frames do not use VXLAN.
    #[serde(default)]
    pub gets_floods: bool,
    /// True if other nodes may relay packets to this peer.
    #[serde(default)]
    pub may_relay: bool,
    /// The nodes that the peer cannot reach, or `None` if its release does not support relays.
    #[serde(default)]
    pub unreachable: Option<Vec<NodeId>>,
}

/// Returns the configuration of the sleeve, or `None` if neither a path nor encryption needs the sleeve.
pub fn sleeve_setup(world: &World) -> Option<SleeveSetup> {
    let mut with_keys = world.peers.with_encryption_state();
    let is_needed = world.networks.needs_sleeve() || with_keys.any(|peer| paths::has_keys(world, peer));
    let own = world.local.node().filter(|_| is_needed)?;
    let addresses = Family::ALL.into_iter().filter_map(|family| own.address(family)).collect();
    let segment =
        world.networks.segment(&world.local).filter(|network| paths::may_take_sleeve(world, network));
    let mut macs = segment.map(|_| world.workloads.claims().macs_by_node()).unwrap_or_default();
    let may_relay = world.networks.has_relays();
    let peers = world.peers.iter().filter_map(|peer| {
        let reached = sleeve_peer(world, &own, peer)?;
        let path = segment.and_then(|network| segment::segment_path(world, network, &own, peer)?.selected);
        let gets_floods = path.is_some_and(|selected| selected.path.properties().is_userspace);
        let macs = macs.remove(&peer.id).unwrap_or_default();
        Some((peer.id, SleevePeer { macs, gets_floods, may_relay, ..reached }))
    });
    let (encryption, peers) = (world.networks.encryption(), peers.collect());
    let authentication = world.networks.authentication();
    Some(SleeveSetup {
        encryption,
        authentication,
        addresses,
        mtu: own.mtu,
        peers,
        has_segment: segment.is_some(),
    })
}

fn sleeve_peer(world: &World, own: &Node, peer: &Node) -> Option<SleevePeer> {
    let end = peer.sleeve?;
    let underlay = tartan_paths::tunnel_ends(own, peer).ok()?;
    if paths::why_misdirected(world, peer, &SelectedPath { path: Path::Sleeve, underlay }).is_some() {
        return None;
    }
    // ESP has no ports, so a NAT router cannot distinguish the nodes behind it.
    let has_nat = tartan_paths::is_translated(own, peer, underlay.family);
    let is_hidden = |node: &Node| has_nat && node.nat(underlay.family).is_some_and(|nat| !nat.is_forwarded);
    let is_vxlan_encrypted =
        paths::is_encrypted_to(world, peer) && end.key.is_some() && !world.networks.vxlan_ports().is_empty();
    let ipsec_from = (is_vxlan_encrypted && !has_nat).then_some(underlay.local);
    let networks = world.networks.names();
    let fails = |path| world.peers.path_state(peer, path).fault.is_some();
    Some(SleevePeer {
        address: SocketAddr::new(underlay.remote, end.port.get()),
        is_behind_nat: has_nat && peer.translated_address(underlay.family).is_some(),
        is_hidden: is_hidden(peer),
        needs_keepalive: is_hidden(own),
        key: end.key.filter(|_| paths::encryption::shared_key(world, peer).is_none()),
        blocks: networks.flat_map(|network| world.ipam.served_blocks(network, &peer.id)).collect(),
        egress_routes: world.gateways.steering().routes_to(peer.id),
        ipsec_from,
        is_on_vxlan: ipsec_from.is_some() && !fails(Path::Vxlan),
        is_fallback: fails(Path::Direct) || fails(Path::Vxlan) || fails(Path::WireGuard),
        macs: Vec::new(),
        gets_floods: false,
        may_relay: false,
        unreachable: peer.unreachable.clone(),
    })
}
