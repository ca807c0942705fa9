//! Selects the path to each peer (direct, VXLAN, WireGuard, sleeve or relay), and explains why more preferred paths are rejected.
//! Also computes the MTU and the encryption of each path. What differs between paths is in their own files.

mod direct;
pub(crate) mod encryption;
mod kind;
pub(crate) mod probe_targets;
mod sleeve;
pub(crate) mod sleeve_setup;
pub(crate) mod vxlan;
pub(crate) mod wireguard;

use std::borrow::Cow;
use std::net::IpAddr;

use tartan_model::{Cidr, Cipher, Encryption, Family, Mtu, Node, NodeId, Path};
use tartan_objects::network::{MtuChoice, Network};
use tartan_paths::{Carrier, PathSelection, Payload, Reason, RejectedPath, SelectedPath, path_mtu};

pub(crate) use direct::uplink_source;
pub(crate) use encryption::{blackholed_blocks, blackholed_ranges, has_keys, is_encrypted_to};
pub use sleeve::blocked_by_nat;

use crate::{Choice, PeerRoutes, RetriedPath, Scope, World, segment};
use encryption::KeyState;
use kind::PathKind;

pub(crate) fn kind(path: Path) -> &'static dyn PathKind {
    match path {
        Path::Direct => &direct::Direct,
        Path::Vxlan => &vxlan::Vxlan,
        Path::WireGuard => &wireguard::WireGuard,
        Path::Sleeve | Path::Relay => &sleeve::Sleeve,
    }
}

/// A class of packets that all take the same path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Traffic<'a> {
    pub(crate) family: Family,
    /// The allowed paths, in order of preference.
    pub(crate) paths: &'a [Path],
}

/// Returns the paths that packets may take, in order of preference. With encryption the sleeve is always allowed,
/// because some kernels lack IPsec and some firewalls block it. If relays are allowed, the sleeve is tried before them.
pub(crate) fn allowed_paths<'a>(world: &World, paths: &'a [Path]) -> Cow<'a, [Path]> {
    with_sleeve(paths, world.networks.is_encrypted())
}

/// Adds the sleeve to a list of paths if packets are encrypted or if relays are allowed.
fn with_sleeve(paths: &[Path], is_encrypted: bool) -> Cow<'_, [Path]> {
    let relay = paths.iter().position(|path| *path == Path::Relay);
    if paths.contains(&Path::Sleeve) || relay.is_none() && !is_encrypted {
        return Cow::Borrowed(paths);
    }
    let mut all = paths.to_vec();
    all.insert(relay.unwrap_or(paths.len()), Path::Sleeve);
    Cow::Owned(all)
}

/// Returns true if a network's packets may pass through the sleeve.
pub(crate) fn may_take_sleeve(world: &World, network: &Network) -> bool {
    allowed_paths(world, &network.paths).contains(&Path::Sleeve)
}

/// Returns the MTU of a network's pods, or `None` until the agent has searched for an uplink.
pub fn pod_mtu(world: &World, network: &Network) -> Option<Mtu> {
    let fixed = match network.mtu {
        MtuChoice::Auto => None,
        MtuChoice::Bytes(mtu) => Some(mtu),
    };
    let mtu = world.local.node().map(|own| fitting_mtu(world, &own, network, fixed))?;
    // The kernel disables IPv6 on a link with an MTU below 1280. Keep 1280, and let the tunnel's packets be fragmented.
    Some(if world.ipam.carries(network, Family::Ipv6) { mtu.max(Mtu::IPV6_MIN) } else { mtu })
}

/// Returns the MTU of a network's pods on a node, before it is raised to the minimum for IPv6.
pub(crate) fn fitting_mtu(world: &World, own: &Node, network: &Network, fixed: Option<Mtu>) -> Mtu {
    tartan_paths::pod_mtu(
        own,
        &allowed_paths(world, &network.paths),
        payload(world, network.is_segment()),
        fixed,
    )
}

fn payload(world: &World, is_frame: bool) -> Payload {
    Payload { is_sealed: world.networks.is_encrypted(), is_frame }
}

/// Returns the MTU of the sleeve's device, or `None` if the agent does not run the sleeve. The device exists even if no
/// network allows the sleeve any more, because peers may learn of that change later than this node.
pub(crate) fn sleeve_mtu(world: &World) -> Option<Mtu> {
    world.local.sleeve().and_then(|_| shared_mtu(world))
}

/// Returns the MTU of the WireGuard device, or `None` if this node has none.
pub(crate) fn wireguard_mtu(world: &World) -> Option<Mtu> {
    world.local.wireguard().and_then(|_| shared_mtu(world))
}

/// Returns the MTU of the tunnel devices that all networks share.
fn shared_mtu(world: &World) -> Option<Mtu> {
    world.networks.iter().filter_map(|network| pod_mtu(world, network)).max()
}

/// Divides a network's traffic to a peer into classes, by address family and allowed paths.
pub(crate) fn traffic_to<'a>(world: &World, network: &'a Network, peer: &NodeId) -> Vec<Traffic<'a>> {
    let mut all = Vec::new();
    for family in Family::ALL.into_iter().filter(|family| world.ipam.carries(network, *family)) {
        let blocks = world.ipam.blocks_of(&network.name, peer).filter(|block| block.family() == family);
        let mut paths: Vec<&[Path]> = blocks.map(|block| network.paths_to(&block)).collect();
        // The peer has no block yet, and may get one from any pool.
        if paths.is_empty() && peer.previous_daemon().is_none() {
            paths.push(&network.paths);
        }
        paths.sort_unstable();
        paths.dedup();
        all.extend(paths.into_iter().map(|paths| Traffic { family, paths }));
    }
    all
}

/// Selects the path to a peer for one class of a network's traffic.
pub(crate) fn select_path(
    world: &World,
    network: &Network,
    (own, peer): (&Node, &Node),
    Traffic { family, paths }: Traffic<'_>,
) -> PathSelection {
    // When encryption is disabled, a segment loses its sleeve device at once, even if keys with a peer remain.
    let paths = if network.is_segment() {
        allowed_paths(world, paths)
    } else {
        with_sleeve(paths, is_encrypted_to(world, peer))
    };
    let needs_ipsec = |path: &SelectedPath| path.path == Path::Vxlan && world.networks.is_encrypted();
    let against = |path: &SelectedPath| {
        why_misdirected(world, peer, path)
            .or_else(|| needs_ipsec(path).then(|| wireguard::why_no_ipsec(network, (own, peer), path))?)
            .or_else(|| why_unencrypted(world, peer, path.path, &network.paths))
            .or_else(|| kind(path.path).why_blocked(world, (own, peer), path))
            .or_else(|| path_fault(world, network, peer, path.path))
    };
    let mut selection = tartan_paths::choose(own, peer, &paths, family, against);
    // Without a tunnel to fall back to, packets go to the routers, which have learned the pods' routes. Probes show if they have.
    let needs_routers =
        selection.selected.is_none() && network.bgp.is_some() && paths.contains(&Path::Direct);
    let routed = needs_routers.then(|| tartan_paths::through_routers(own, peer, family)).flatten();
    let Some(routed) = routed else { return selection };
    match against(&routed) {
        None | Some(Reason::Fault { .. }) => {
            PathSelection { selected: Some(routed), retried: Vec::new(), rejected: Vec::new() }
        }
        // The peer's subnet is not what rules the path out.
        Some(reason) => {
            if let Some(direct) = selection.rejected.iter_mut().find(|it| it.path == Path::Direct) {
                direct.reason = reason;
            }
            selection
        }
    }
}

/// Returns true if a node's packets to a block of another node, or to its own, count as taking the path `direct`. Faults are
/// known only of this node's own paths.
pub(crate) fn is_direct_between(
    world: &World,
    network: &Network,
    (from, to): (&Node, &Node),
    block: &Cidr,
) -> bool {
    let (family, paths) = (block.family(), network.paths_to(block));
    let may_be_direct = paths.contains(&Path::Direct) && !world.networks.is_encrypted();
    let pair = [(from, to), (to, from)].into_iter().find(|(own, _)| own.id == world.local.id());
    let selected = match pair {
        _ if from.id == to.id => return may_be_direct,
        Some(pair) => select_path(world, network, pair, Traffic { family, paths }).selected,
        None if may_be_direct => {
            let selected = tartan_paths::choose(from, to, paths, family, |_| None).selected;
            selected.or_else(|| tartan_paths::through_routers(from, to, family))
        }
        None => None,
    };
    selected.is_some_and(|selected| selected.path == Path::Direct)
}

/// Returns the reason why packets sent to a path's remote address would not arrive at the peer.
pub(crate) fn why_misdirected(world: &World, peer: &Node, path: &SelectedPath) -> Option<Reason> {
    let address = path.underlay.remote;
    // If the address is in a pool of any network, packets to it would be routed to that network's pods.
    let over = |network: &Network| pool_containing(network, address).map(|pool| (pool, network.name.clone()));
    if let Some((pool, network)) = world.networks.iter().find_map(over) {
        return Some(Reason::InPool { address, pool, network });
    }
    if peer.public_address(path.underlay.family) != Some(address)
        || peer.address(path.underlay.family) == Some(address)
    {
        return None;
    }
    // A router can forward a different sleeve port to each node. All nodes share the VXLAN port.
    let port = |node: &Node| node.sleeve.map(|end| end.port).filter(|_| path.path.properties().is_userspace);
    let mut others = world.peers.sharing_address(address, peer.id).filter_map(|id| world.peers.get(&id));
    let other = others.find(|other| port(other) == port(peer))?;
    Some(Reason::SharedAddress { peer: peer.name.clone(), other: other.name.clone(), address })
}

/// Returns the reason why encryption rules out a path. `paths` are the paths that the network's configuration lists.
fn why_unencrypted(world: &World, peer: &Node, path: Path, paths: &[Path]) -> Option<Reason> {
    let keys = KeyState::of(world, peer, paths);
    if !keys.is_plain() {
        return kind(path).why_unencrypted(keys);
    }
    let is_pointless = path.properties().is_userspace && keys.is_sleeve_only_for_encryption();
    Some(Reason::NoKeys { cause: keys.no_key.filter(|_| is_pointless)?, peer: peer.name.clone() })
}

/// Returns the reason why packets to a peer cannot be encrypted, if encryption is enabled.
pub(crate) fn why_not_encrypted(world: &World, peer: &Node) -> Option<Reason> {
    if world.networks.is_encrypted() { why_unencrypted(world, peer, Path::Sleeve, &[]) } else { None }
}

/// Returns the reason why packets to a peer are sent unencrypted although encryption is preferred.
pub fn sent_in_the_clear(world: &World, peer: &Node) -> Option<Reason> {
    let is_plain = world.networks.encryption() == Encryption::Preferred
        && cipher_of(world, &peer.id, Path::Vxlan).is_none();
    why_not_encrypted(world, peer).filter(|_| is_plain && !wireguard::is_used_for(world, peer))
}

/// Returns the reason why there are no keys for a peer although encryption is required. Packets to that peer are
/// dropped.
pub fn missing_keys(world: &World, peer: &NodeId) -> Option<Reason> {
    let peer = world.peers.get(peer).filter(|_| world.networks.encryption() == Encryption::Required)?;
    why_not_encrypted(world, peer).filter(|_| !wireguard::is_used_for(world, peer))
}

/// Returns the reason why encrypted packets to a peer fall back from VXLAN with IPsec to the sleeve. NAT between the
/// nodes does not count as a failure, because IPsec is not expected to work through it.
pub fn ipsec_failure(world: &World, peer: &Node) -> Option<Reason> {
    let own = world.local.node()?;
    let has_nat = Family::ALL.into_iter().any(|family| tartan_paths::is_translated(&own, peer, family));
    // If the peer does not answer through the sleeve either, it may simply be down.
    if has_nat || !has_keys(world, peer) || world.peers.path_state(peer, Path::Sleeve).fault.is_some() {
        return None;
    }
    let network = world.networks.iter().find(|network| network.paths.contains(&Path::Vxlan))?;
    let lost = || path_fault(world, network, peer, Path::Vxlan);
    why_unencrypted(world, peer, Path::Vxlan, &network.paths)
        .or_else(lost)
        .filter(|_| !wireguard::is_used_for(world, peer))
}

/// Returns the packet loss that probes or the sleeve have detected on a path, as a reason to reject the path.
fn path_fault(world: &World, network: &Network, peer: &Node, path: Path) -> Option<Reason> {
    let fault = world.peers.path_state(peer, path).fault?;
    Some(Reason::Fault { peer: peer.name.clone(), fault, carrier: carrier(world, network, peer, path)? })
}

/// Returns what a firewall between the nodes must let pass for a path, or `None` if the peer has no such path.
pub fn carrier(world: &World, network: &Network, peer: &Node, path: Path) -> Option<Carrier> {
    kind(path).carrier(world, network, peer, cipher_of(world, &peer.id, path).is_some())
}

/// Returns the path to a peer that is in use because better ones lose packets, and their faults.
pub fn fallback(world: &World, peer: &NodeId) -> Option<(Path, Vec<RejectedPath>)> {
    let Some(Choice::Peer(choice)) = world.decide(&Scope::Peer(*peer)).choice else { return None };
    choice.routes.into_iter().find_map(|mut routes| {
        routes.rejected.retain(|rejected| matches!(rejected.reason, Reason::Fault { .. }));
        (!routes.rejected.is_empty()).then_some((routes.selected.path, routes.rejected))
    })
}

/// Returns the cipher that encrypts packets to a peer on a path, or `None` if they are not encrypted.
pub(crate) fn cipher_of(world: &World, peer: &NodeId, path: Path) -> Option<Cipher> {
    let peer = world.peers.get(peer).filter(|peer| is_encrypted_to(world, peer))?;
    kind(path).cipher(world.peers.encryption_state(&peer.id))
}

/// Returns the size of the largest pod packet that a path to a peer carries without fragmentation. If `is_frame` is
/// set, the path also has to carry the packet's Ethernet header.
pub(crate) fn mtu_to(world: &World, own: &Node, peer: &Node, path: &SelectedPath, is_frame: bool) -> Mtu {
    let payload = Payload { is_sealed: is_encrypted_to(world, peer), is_frame };
    let whole = path_mtu(own, peer, path, payload);
    world.peers.path_state(peer, path.path).mtu.map_or(whole, |found| found.min(whole))
}

/// Returns the routes to those blocks of a peer that belong to these traffic classes, over the selected path.
pub(crate) fn peer_routes(
    world: &World,
    network: &Network,
    (own, peer): (&Node, &Node),
    selection: PathSelection,
    traffic: &[Traffic<'_>],
) -> Option<PeerRoutes> {
    let (selected, uplink) = selection.selected.zip(world.local.uplink())?;
    let to = |block: &Cidr| Traffic { family: block.family(), paths: network.paths_to(block) };
    let blocks = world
        .ipam
        .served_blocks(&network.name, &peer.id)
        .filter(|block| traffic.contains(&to(block)))
        .map(|block| (block, world.ipam.source(&network.name, block.family())));
    let blocks: Vec<_> = blocks.collect();
    let has_ipv6 = traffic.iter().any(|traffic| traffic.family == Family::Ipv6);
    let mtu = |path: &SelectedPath| route_mtu(world, network, (own, peer), path, has_ipv6);
    let retried = selection.retried.iter().filter(|path| kind(path.path).retry_metric().is_some());
    let retried = retried.map(|path| RetriedPath { path: *path, mtu: mtu(path) }).collect();
    let stations = segment::peer_stations(world, network, &peer.id);
    let is_on_link = traffic.iter().all(|traffic| tartan_paths::are_on_link(own, peer, traffic.family));
    (!blocks.is_empty() || stations.is_some()).then(|| PeerRoutes {
        vni: network.vxlan.vni,
        driver: network.vxlan.driver,
        selected,
        uplink: uplink.name.clone(),
        mtu: mtu(&selected),
        retried,
        blocks,
        rejected: selection.rejected,
        // Calico does not announce the blocks of VXLAN pools.
        uses_bgp: network.bgp.is_some() && !(peer.id.runs_calico() && is_on_link),
        is_on_link,
        direct_sources: Family::ALL
            .into_iter()
            .filter_map(|family| uplink_source(network, own, family))
            .collect(),
        stations,
    })
}

/// Returns the MTU to set on a route, or `None` if the MTU of the outgoing link is already low enough.
fn route_mtu(
    world: &World,
    network: &Network,
    (own, peer): (&Node, &Node),
    path: &SelectedPath,
    has_ipv6: bool,
) -> Option<Mtu> {
    let whole = mtu_to(world, own, peer, path, network.is_segment());
    // IPv6 requires an MTU of at least 1280 (RFC 8200, section 5).
    let whole = if has_ipv6 { whole.max(Mtu::IPV6_MIN) } else { whole };
    let pods = pod_mtu(world, network)?;
    let taken = kind(path.path).link_mtu(network, own, pods, &|| shared_mtu(world))?;
    let least = whole.min(pods);
    (least < taken).then_some(least)
}

/// Returns the network's pool that contains an address.
pub(crate) fn pool_containing(network: &Network, address: IpAddr) -> Option<Cidr> {
    network.ranges().find(|pool| pool.contains(address))
}
