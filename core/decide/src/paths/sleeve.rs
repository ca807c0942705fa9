//! What the sleeve has to know of the cluster: where its peers are, what they have, and whether packets are encrypted.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, Encryption, Family, Mac, Mtu, Node, NodeId, Path, PublicKey};
use tartan_paths::SelectedPath;

use crate::{World, paths, segment};

/// What the sleeve has to do. The agent keeps it on disk, so that the next one goes on before it has heard of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleeveSetup {
    /// Whether packets between nodes are encrypted.
    pub encryption: Encryption,
    /// The addresses that this node sends from, one for each family at most.
    pub addresses: Vec<IpAddr>,
    /// The MTU of the link to the other nodes.
    pub mtu: Mtu,
    /// The other nodes whose agents carry packets, too.
    pub peers: BTreeMap<NodeId, SleevePeer>,
    /// A network is one Ethernet segment over all nodes: there are frames to carry, too.
    #[serde(default)]
    pub has_segment: bool,
}

/// Another node, as the sleeve reaches it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleevePeer {
    /// Where its agent receives frames.
    pub address: SocketAddr,
    /// Its frames may come from another address.
    pub is_behind_nat: bool,
    /// Its public key; None if it cannot encrypt.
    pub key: Option<PublicKey>,
    /// The blocks that it has.
    pub blocks: Vec<Cidr>,
    /// The address that this node sends VXLAN from, if IPsec can encrypt it.
    pub ipsec_from: Option<IpAddr>,
    /// VXLAN works: a change of keys counts only once the kernel has followed, too. So a peer sends plain packets only after
    /// the kernel's rules against them have gone.
    pub is_on_vxlan: bool,
    /// Another path to it loses packets, so they may take the sleeve from now on.
    #[serde(default)]
    pub is_fallback: bool,
    /// The MAC addresses in the segment that are reached there.
    #[serde(default)]
    pub macs: Vec<Mac>,
    /// It gets a copy of the frames for many: its frames do not take VXLAN.
    #[serde(default)]
    pub gets_floods: bool,
    /// Other nodes may pass packets on to it.
    #[serde(default)]
    pub may_relay: bool,
    /// The nodes that it does not reach; None if it runs a release without relays.
    #[serde(default)]
    pub unreachable: Option<Vec<NodeId>>,
}

/// What the sleeve has to do; None if no packets may take it, and none are encrypted.
pub fn sleeve_setup(world: &World) -> Option<SleeveSetup> {
    let mut with_keys = world.peers.with_seal();
    let is_needed = world.networks.needs_sleeve() || with_keys.any(|peer| paths::has_keys(world, peer));
    let own = world.local.node().filter(|_| is_needed)?;
    let addresses = Family::ALL.into_iter().filter_map(|family| own.address(family)).collect();
    let segment =
        world.networks.segment(&world.local).filter(|network| paths::may_take_sleeve(world, network));
    let mut macs = segment.map(|_| world.workloads.claims().macs_by_node()).unwrap_or_default();
    let may_relay = world.networks.iter().any(|network| network.paths.contains(&Path::Relay));
    let peers = world.peers.iter().filter_map(|peer| {
        let reached = sleeve_peer(world, &own, peer)?;
        let path = segment.and_then(|network| segment::segment_path(world, network, &own, peer)?.selected);
        let gets_floods = path.is_some_and(|selected| selected.path.is_by_agents());
        let macs = macs.remove(&peer.id).unwrap_or_default();
        Some((peer.id, SleevePeer { macs, gets_floods, may_relay, ..reached }))
    });
    let (encryption, peers) = (world.networks.encryption(), peers.collect());
    Some(SleeveSetup { encryption, addresses, mtu: own.mtu, peers, has_segment: segment.is_some() })
}

fn sleeve_peer(world: &World, own: &Node, peer: &Node) -> Option<SleevePeer> {
    let end = peer.sleeve?;
    let underlay = tartan_paths::tunnel_ends(own, peer).ok()?;
    if paths::misdirected(world, peer, &SelectedPath { path: Path::Sleeve, underlay }).is_some() {
        return None;
    }
    // ESP has no ports that a NAT could tell nodes apart by.
    let has_nat = [own, peer].iter().any(|node| node.public_address(underlay.family).is_some());
    let is_vxlan_encrypted =
        paths::is_encrypted_to(world, peer) && end.key.is_some() && !world.networks.vxlan_ports().is_empty();
    let ipsec_from = Some(underlay.local).filter(|_| is_vxlan_encrypted && !has_nat);
    let networks = world.networks.names();
    let fails = |path| world.peers.path_state(peer, path).fault.is_some();
    Some(SleevePeer {
        address: SocketAddr::new(underlay.remote, end.port.get()),
        is_behind_nat: peer.public_address(underlay.family).is_some(),
        key: end.key,
        blocks: networks.flat_map(|network| world.ipam.served_blocks(network, &peer.id)).collect(),
        ipsec_from,
        is_on_vxlan: ipsec_from.is_some() && !fails(Path::Vxlan),
        is_fallback: fails(Path::Direct) || fails(Path::Vxlan),
        macs: Vec::new(),
        gets_floods: false,
        may_relay: false,
        unreachable: peer.unreachable.clone(),
    })
}
