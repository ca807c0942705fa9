//! The path `wireguard`: the kernel encrypts packets with keys that nodes publish in the store, so it needs no running agent.

use std::net::SocketAddr;

use tartan_dataplane::reserved::metric;
use tartan_dataplane::wireguard::{WireGuardPeer, WireGuardPeers};
use tartan_dataplane::{Route, Row};
use tartan_model::{Cidr, Cipher, IfName, InterfaceAddress, Mac, Mtu, Node, Path, PathFault};
use tartan_objects::network::Network;
use tartan_paths::{Carrier, Reason, SelectedPath};

use super::encryption::{KeyState, PeerEncryption, shared_key};
use super::kind::PathKind;
use crate::{Choice, PeerRoutes, Scope, World};

/// The interval of keepalive packets through NAT in seconds, as wg(8) recommends.
const KEEPALIVE_SECONDS: u16 = 25;

pub(super) struct WireGuard;

impl PathKind for WireGuard {
    fn why_unencrypted(&self, _: KeyState<'_>) -> Option<Reason> {
        None
    }

    fn why_blocked(&self, world: &World, (_, peer): (&Node, &Node), _: &SelectedPath) -> Option<Reason> {
        Some(Reason::NoKeys { peer: peer.name.clone(), cause: shared_key(world, peer)? })
    }

    fn cipher(&self, _: Option<&PeerEncryption>) -> Option<Cipher> {
        Some(Cipher::ChaCha20Poly1305)
    }

    fn carrier(&self, _: &World, _: &Network, peer: &Node, _: bool) -> Option<Carrier> {
        Some(Carrier::Udp(peer.wireguard?.port.get()))
    }

    fn device(&self, _: &PeerRoutes, _: &SelectedPath) -> IfName {
        IfName::WIREGUARD
    }

    fn link_mtu(&self, _: &Network, _: &Node, _: Mtu, shared: &dyn Fn() -> Option<Mtu>) -> Option<Mtu> {
        shared()
    }

    fn rows(&self, routes: &PeerRoutes, _: &SelectedPath, _: Mac) -> Vec<Row> {
        let blocks = routes.blocks.iter();
        blocks.map(|(block, source)| Row::Route(Route::onto(*block, &IfName::WIREGUARD, *source))).collect()
    }

    fn retry_metric(&self) -> Option<u32> {
        Some(metric::RETRIED_WIREGUARD)
    }
}

/// Returns the desired peers of the WireGuard device. They do not depend on the selected paths, because a peer may choose this
/// path while this node takes another.
pub fn wireguard_peers(world: &World) -> WireGuardPeers {
    let mut all = WireGuardPeers::default();
    let Some(own) = world.local.node() else { return all };
    for peer in world.peers.iter().filter(|peer| shared_key(world, peer).is_none()) {
        let Some(end) = peer.wireguard else { continue };
        let Ok(underlay) = tartan_paths::tunnel_ends(&own, peer) else { continue };
        if super::why_misdirected(world, peer, &SelectedPath { path: Path::WireGuard, underlay }).is_some() {
            continue;
        }
        let has_nat = tartan_paths::is_translated(&own, peer, underlay.family);
        let settings = WireGuardPeer {
            endpoint: Some(SocketAddr::new(underlay.remote, end.port.get())),
            keepalive: if has_nat { KEEPALIVE_SECONDS } else { 0 },
            has_preshared_key: false,
        };
        all.peers.insert(end.key, settings);
        // Through NAT, the learned endpoint is better than the published one, as long as it works.
        let answers = world.peers.path_state(peer, Path::WireGuard).fault != Some(PathFault::NoAnswer);
        if has_nat && answers {
            all.roaming.insert(end.key);
        }
        let blocks = world.networks.names().flat_map(|network| world.ipam.served_blocks(network, &peer.id));
        all.allowed.extend(blocks.map(|block| (block, end.key)));
        // A node's connection to a Service can keep the source address that the kernel chose before DNAT.
        for address in peer.addresses.iter().map(InterfaceAddress::address).map(Cidr::host) {
            // The record of a dead node may still have this address.
            if answers || !all.allowed.contains_key(&address) {
                all.allowed.insert(address, end.key);
            }
        }
    }
    for (range, node) in &world.gateways.steering().destinations {
        if let Some(end) = world.peers.get(node).and_then(|node| node.wireguard)
            && all.peers.contains_key(&end.key)
        {
            all.allowed.entry(*range).or_insert(end.key);
        }
    }
    all
}

/// Returns why IPsec cannot work with a peer that WireGuard can reach. Unlike the result of a handshake, this is known as soon as
/// an agent starts.
pub(super) fn why_no_ipsec(
    network: &Network,
    (own, peer): (&Node, &Node),
    path: &SelectedPath,
) -> Option<Reason> {
    if !network.paths.contains(&Path::WireGuard) {
        return None;
    }
    for (node, end) in [(own, own.wireguard?), (peer, peer.wireguard?)] {
        if !end.has_ipsec {
            return Some(Reason::NoIpsec {
                cause: format!("the kernel of {} lacks ESP with AES-GCM", node.name),
            });
        }
    }
    if tartan_paths::is_translated(own, peer, path.underlay.family) {
        return Some(Reason::NoIpsec { cause: "it is not supported through NAT".into() });
    }
    None
}

/// Returns true if all traffic to a peer takes WireGuard.
pub(super) fn is_used_for(world: &World, peer: &Node) -> bool {
    if peer.wireguard.is_none() {
        return false;
    }
    let Some(Choice::Peer(choice)) = world.decide(&Scope::Peer(peer.id)).choice else { return false };
    !choice.routes.is_empty() && choice.routes.iter().all(|routes| routes.selected.path == Path::WireGuard)
}
