//! The paths `sleeve` and `relay`: the agents carry packets in UDP datagrams, directly or through other nodes.

use tartan_dataplane::{Route, Row};
use tartan_model::{Cipher, Encryption, IfName, Mac, Mtu, Node, NodeId, Path, PathFault};
use tartan_objects::network::Network;
use tartan_paths::{Carrier, Reason, SelectedPath};

use super::encryption::{KeyState, PeerEncryption, is_encrypted_to};
use super::kind::PathKind;
use crate::{PeerRoutes, World};

pub(super) struct Sleeve;

impl PathKind for Sleeve {
    fn why_unencrypted(&self, keys: KeyState<'_>) -> Option<Reason> {
        if keys.has_keys || keys.encryption == Encryption::Preferred && !keys.is_sleeve_only_for_encryption()
        {
            return None;
        }
        let cause = keys.no_key.or_else(|| keys.tunnel?.no_keys.clone());
        let cause = cause.unwrap_or_else(|| "the key exchange has not completed yet".into());
        Some(Reason::NoKeys { peer: keys.peer.name.clone(), cause })
    }

    fn why_blocked(&self, world: &World, (own, peer): (&Node, &Node), path: &SelectedPath) -> Option<Reason> {
        if path.path == Path::Relay {
            why_no_relay(world, peer)
        } else {
            why_nat_blocks(world, (own, peer), path)
        }
    }

    fn cipher(&self, state: Option<&PeerEncryption>) -> Option<Cipher> {
        state?.sleeve
    }

    fn carrier(&self, _: &World, _: &Network, peer: &Node, _: bool) -> Option<Carrier> {
        Some(Carrier::Udp(peer.sleeve?.port.get()))
    }

    fn device(&self, _: &PeerRoutes, _: &SelectedPath) -> IfName {
        IfName::SLEEVE
    }

    fn link_mtu(
        &self,
        network: &Network,
        _: &Node,
        pods: Mtu,
        shared: &dyn Fn() -> Option<Mtu>,
    ) -> Option<Mtu> {
        // In a segment the outgoing link is the bridge.
        if network.is_segment() { Some(pods) } else { shared() }
    }

    fn rows(&self, routes: &PeerRoutes, _: &SelectedPath, _: Mac) -> Vec<Row> {
        routes
            .blocks
            .iter()
            .map(|(block, source)| Row::Route(Route::onto(*block, &IfName::SLEEVE, *source)))
            .collect()
    }
}

/// Returns NAT as the reason why a peer does not answer directly through the sleeve, if NAT explains the silence.
pub fn blocked_by_nat(world: &World, peer: &Node) -> Option<Reason> {
    let own = world.local.node()?;
    let underlay = tartan_paths::tunnel_ends(&own, peer).ok()?;
    why_nat_blocks(world, (&own, peer), &SelectedPath { path: Path::Sleeve, underlay })
}

fn why_nat_blocks(world: &World, (own, peer): (&Node, &Node), path: &SelectedPath) -> Option<Reason> {
    let family = path.underlay.family;
    let is_silent = world.peers.path_state(peer, Path::Sleeve).fault == Some(PathFault::NoAnswer);
    if !is_silent || tartan_paths::are_known_neighbors(own, peer, family) {
        return None;
    }
    let hidden = [own, peer].map(|node| node.nat(family).is_some_and(|nat| !nat.is_forwarded));
    let is_encrypted = is_encrypted_to(world, peer);
    let is_cause = if is_encrypted { hidden == [true; 2] } else { hidden.contains(&true) };
    is_cause.then(|| Reason::BlockedByNat { peer: peer.name.clone(), is_encrypted })
}

/// Returns the reason why no node can relay packets to a peer, based on the reachability that nodes publish.
fn why_no_relay(world: &World, peer: &Node) -> Option<Reason> {
    let fault = |path| world.peers.path_state(peer, path).fault;
    // The sleeve has already found a working route, possibly through two relays.
    if fault(Path::Sleeve).is_some() && fault(Path::Relay).is_none() {
        return None;
    }
    let no_relay = |cause: String| Some(Reason::NoRelay { peer: peer.name.clone(), cause });
    let Some(not_reached) = &peer.unreachable else {
        return no_relay(format!("{} runs a release without relays; upgrade it", peer.name));
    };
    let others = || world.peers.iter().filter(|other| other.id != peer.id);
    let is_between = |other: &Node| {
        let reaches = |id: &NodeId| other.unreachable.as_ref().is_some_and(|all| !all.contains(id));
        let is_silent = world.peers.path_state(other, Path::Sleeve).fault.is_some();
        reaches(&world.local.id()) && reaches(&peer.id) && !not_reached.contains(&other.id) && !is_silent
    };
    if others().any(is_between) {
        return None;
    }
    match others().count() {
        0 => no_relay("there is no third node".into()),
        count => no_relay(format!(
            "none of the {count} other nodes can reach both the peer and {}",
            world.local.name()
        )),
    }
}
