//! The way to each peer: which of the allowed paths is taken, and why no better one.

pub(crate) mod probe_targets;
pub(crate) mod sleeve;

use std::borrow::Cow;
use std::net::IpAddr;

use tartan_model::{Cidr, Cipher, Encryption, Family, Mtu, NetworkName, Node, NodeId, Path};
use tartan_objects::network::{MtuChoice, Network};
use tartan_paths::{Carrier, PathSelection, Payload, Reason, SelectedPath, path_mtu};

use crate::{PeerRoutes, RetriedPath, World, segment};

/// Packets that all take the same way to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Traffic<'a> {
    family: Family,
    /// The paths that they may take, best first.
    paths: &'a [Path],
}

/// How packets to a peer are encrypted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Seal {
    /// By what in the sleeve; None as long as the two have no keys.
    pub sleeve: Option<Cipher>,
    /// Why they have none.
    pub no_keys: Option<String>,
    /// By what in VXLAN, by IPsec; None if the kernels do not.
    pub vxlan: Option<Cipher>,
    /// Why they do not, if they cannot.
    pub no_ipsec: Option<String>,
}

/// Whether this node and a peer have keys. They keep them until both have heard that no network is encrypted any more.
pub(crate) fn has_keys(world: &World, peer: &Node) -> bool {
    let mut ends = [world.local.sleeve(), peer.sleeve].into_iter();
    let can_encrypt = ends.all(|end| end.is_some_and(|end| end.key.is_some()));
    can_encrypt && world.peers.seal(&peer.id).is_some_and(|seal| seal.sleeve.is_some())
}

/// Whether packets to a peer have to be encrypted. A peer that has not yet heard of the end of `required` refuses plain ones.
pub(crate) fn is_encrypted_to(world: &World, peer: &Node) -> bool {
    world.networks.is_encrypted() || has_keys(world, peer)
}

/// The paths that packets may take, best first. If they are encrypted the sleeve is among them, whatever the network says: some
/// kernels have no IPsec, and some firewalls do not let it pass. Packets that others may pass on go there directly if they can.
pub(crate) fn allowed_paths<'a>(world: &World, paths: &'a [Path]) -> Cow<'a, [Path]> {
    with_sleeve(paths, world.networks.is_encrypted())
}

/// Whether agents may carry packets of a network.
pub(crate) fn may_take_sleeve(world: &World, network: &Network) -> bool {
    allowed_paths(world, &network.paths).contains(&Path::Sleeve)
}

/// The MTU of a network's pods on a node.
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

/// The MTU of the sleeve's device; None if the agent carries no packets. The device is there as long as it does: peers may
/// learn later than this node that a network does not use it any more.
pub(crate) fn sleeve_mtu(world: &World) -> Option<Mtu> {
    world.local.sleeve()?;
    world.networks.iter().filter_map(|network| pod_mtu(world, network)).max()
}

/// The packets of a network that go to a peer, by what decides about their way.
pub(crate) fn traffic_to<'a>(world: &World, network: &'a Network, peer: &NodeId) -> Vec<Traffic<'a>> {
    let mut all = Vec::new();
    for family in Family::ALL.into_iter().filter(|family| world.ipam.carries(network, *family)) {
        let blocks = world.ipam.blocks_of(&network.name, peer).filter(|block| block.family() == family);
        let mut paths: Vec<&[Path]> = blocks.map(|block| network.paths_to(&block)).collect();
        // It may get a block of any pool.
        if paths.is_empty() {
            paths.push(&network.paths);
        }
        paths.sort_unstable();
        paths.dedup();
        all.extend(paths.into_iter().map(|paths| Traffic { family, paths }));
    }
    all
}

/// The way to a peer for packets of a network.
pub(crate) fn select_path(
    world: &World,
    network: &Network,
    (own, peer): (&Node, &Node),
    Traffic { family, paths }: Traffic<'_>,
) -> PathSelection {
    let paths = with_sleeve(paths, is_encrypted_to(world, peer));
    tartan_paths::choose(own, peer, &paths, family, |path| {
        let unencrypted = || unencrypted(world, peer, path.path, &network.paths);
        let no_relay = || if path.path == Path::Relay { no_relay(world, peer) } else { None };
        let lost = || path_fault(world, network, peer, path.path);
        misdirected(world, peer, path).or_else(unencrypted).or_else(no_relay).or_else(lost)
    })
}

/// Why no node could pass packets on to a peer, as far as the nodes tell whom they reach.
fn no_relay(world: &World, peer: &Node) -> Option<Reason> {
    let fault = |path| world.peers.path_state(peer, path).fault;
    // The sleeve has found relays, maybe two in a row.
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
        count => no_relay(format!("of {count} others none reaches both it and {}", world.local.name())),
    }
}

/// Why packets that are sent to the other end of a path would not reach the peer.
pub(crate) fn misdirected(world: &World, peer: &Node, path: &SelectedPath) -> Option<Reason> {
    let address = path.underlay.remote;
    // Of any network: packets to it would go to that network's pods.
    let over = |network: &Network| pool_over(network, address).map(|pool| (pool, network.name.clone()));
    if let Some((pool, network)) = world.networks.iter().find_map(over) {
        return Some(Reason::InPool { address, pool, network });
    }
    if peer.address(path.underlay.family) == Some(address) {
        return None;
    }
    let other = world.peers.sharing_address(address, peer.id).find_map(|id| world.peers.get(&id))?;
    Some(Reason::SharedAddress { peer: peer.name.clone(), other: other.name.clone(), address })
}

/// Why packets must not take a path although it may carry them: they would not be encrypted. VXLAN stays allowed while there
/// are no keys yet. If encryption is required, plain packets are dropped there, and probes find that out. `paths` are those
/// that the network names.
fn unencrypted(world: &World, peer: &Node, path: Path, paths: &[Path]) -> Option<Reason> {
    let has_keys = has_keys(world, peer);
    // Without encryption, keys go once the peer has heard of that, too.
    let encryption = match world.networks.encryption() {
        Encryption::Off if has_keys => Encryption::Preferred,
        wanted => wanted,
    };
    let is_only_for_encryption = !paths.iter().any(|path| path.is_by_agents());
    let ends = [(world.local.name(), world.local.sleeve()), (&peer.name, peer.sleeve)];
    let no_password = ends.into_iter().find(|(_, end)| end.is_none_or(|end| end.key.is_none()));
    let no_password =
        no_password.map(|(node, _)| format!("{node} has no password; write one there: tartan mesh password"));
    if encryption == Encryption::Off || encryption == Encryption::Preferred && no_password.is_some() {
        let cause = no_password.filter(|_| path.is_by_agents() && is_only_for_encryption)?;
        return Some(Reason::NoKeys { peer: peer.name.clone(), cause });
    }
    let seal = world.peers.seal(&peer.id);
    match path {
        // Without VXLAN there is no other way yet.
        Path::Direct if encryption == Encryption::Preferred && !has_keys && !paths.contains(&Path::Vxlan) => {
            None
        }
        Path::Direct => Some(Reason::NotEncrypted { peer: peer.name.clone() }),
        Path::Vxlan => {
            let cause = seal.and_then(|seal| seal.no_ipsec.clone()).filter(|_| has_keys)?;
            Some(Reason::NoIpsec { cause })
        }
        Path::Sleeve | Path::Relay if has_keys => None,
        Path::Sleeve | Path::Relay if encryption == Encryption::Preferred && !is_only_for_encryption => None,
        Path::Sleeve | Path::Relay => {
            let cause = no_password.or_else(|| seal?.no_keys.clone());
            let cause = cause.unwrap_or_else(|| "the two have not agreed on any yet".into());
            Some(Reason::NoKeys { peer: peer.name.clone(), cause })
        }
    }
}

/// Why packets to a peer are not encrypted, where they should be.
pub(crate) fn plain_reason(world: &World, peer: &Node) -> Option<Reason> {
    if world.networks.is_encrypted() { unencrypted(world, peer, Path::Sleeve, &[]) } else { None }
}

/// Why packets to a peer travel in the clear, if encryption is preferred and they do.
pub fn sent_in_the_clear(world: &World, peer: &Node) -> Option<Reason> {
    let is_plain = world.networks.encryption() == Encryption::Preferred
        && cipher_of(world, &peer.id, Path::Vxlan).is_none();
    plain_reason(world, peer).filter(|_| is_plain)
}

/// Why packets to a peer are dropped, if they have to be encrypted and the two have no keys.
pub fn missing_keys(world: &World, peer: &NodeId) -> Option<Reason> {
    let peer = world.peers.get(peer).filter(|_| world.networks.encryption() == Encryption::Required)?;
    plain_reason(world, peer)
}

/// Why encrypted packets to a peer take the sleeve, where a network would have them take VXLAN. That IPsec does not pass NAT is no
/// failure.
pub fn ipsec_failure(world: &World, peer: &Node) -> Option<Reason> {
    let own = world.local.uplink()?;
    let has_nat = !own.public_addresses.is_empty() || !peer.public_addresses.is_empty();
    // If the peer does not answer in the sleeve either, it may be down.
    if has_nat || !has_keys(world, peer) || world.peers.path_state(peer, Path::Sleeve).fault.is_some() {
        return None;
    }
    let network = world.networks.iter().find(|network| network.paths.contains(&Path::Vxlan))?;
    let lost = || path_fault(world, network, peer, Path::Vxlan);
    unencrypted(world, peer, Path::Vxlan, &network.paths).or_else(lost)
}

/// Which packets a path loses, as far as probes and the sleeve tell.
fn path_fault(world: &World, network: &Network, peer: &Node, path: Path) -> Option<Reason> {
    let fault = world.peers.path_state(peer, path).fault?;
    let carrier = match path {
        Path::Direct => Carrier::Pods,
        Path::Vxlan if cipher_of(world, &peer.id, path).is_some() => Carrier::Esp,
        Path::Vxlan => Carrier::Udp(network.vxlan.port.get()),
        Path::Sleeve | Path::Relay => Carrier::Udp(peer.sleeve?.port.get()),
    };
    Some(Reason::Fault { peer: peer.name.clone(), fault, carrier })
}

/// By what packets to a peer are encrypted on a path, if they are.
pub(crate) fn cipher_of(world: &World, peer: &NodeId, path: Path) -> Option<Cipher> {
    let peer = world.peers.get(peer).filter(|peer| is_encrypted_to(world, peer))?;
    let seal = world.peers.seal(&peer.id)?;
    match path {
        Path::Direct => None,
        Path::Vxlan => seal.vxlan,
        Path::Sleeve | Path::Relay => seal.sleeve,
    }
}

/// The largest packet between pods that a path to a peer carries whole, also with an Ethernet header if `is_frame`.
pub(crate) fn mtu_to(world: &World, own: &Node, peer: &Node, path: &SelectedPath, is_frame: bool) -> Mtu {
    let payload = Payload { is_sealed: is_encrypted_to(world, peer), is_frame };
    let whole = path_mtu(own, peer, path, payload);
    world.peers.path_state(peer, path.path).mtu.map_or(whole, |found| found.min(whole))
}

/// The routes to a peer's blocks by the way that was chosen for these packets.
pub(crate) fn peer_routes(
    world: &World,
    network: &Network,
    (own, peer): (&Node, &Node),
    way: PathSelection,
    traffic: &[Traffic<'_>],
) -> Option<PeerRoutes> {
    let (selected, uplink) = way.selected.zip(world.local.uplink())?;
    let to = |block: &Cidr| Traffic { family: block.family(), paths: network.paths_to(block) };
    let blocks = world
        .ipam
        .served_blocks(&network.name, &peer.id)
        .filter(|block| traffic.contains(&to(block)))
        .map(|block| (block, world.ipam.source(&network.name, block.family())));
    let blocks: Vec<_> = blocks.collect();
    let has_ipv6 = traffic.iter().any(|traffic| traffic.family == Family::Ipv6);
    let mtu = |path: &SelectedPath| route_mtu(world, network, (own, peer), path, has_ipv6);
    let retried = way.retried.iter().filter(|path| !path.path.is_by_agents());
    let retried = retried.map(|path| RetriedPath { path: *path, mtu: mtu(path) }).collect();
    let stations = segment::peer_stations(world, network, &peer.id);
    (!blocks.is_empty() || stations.is_some()).then(|| PeerRoutes {
        vni: network.vxlan.vni,
        driver: network.vxlan.driver,
        selected,
        uplink: uplink.name.clone(),
        mtu: mtu(&selected),
        retried,
        blocks,
        rejected: way.rejected,
        is_told_by_bgp: network.bgp.is_some(),
        stations,
    })
}

/// The MTU of a route, where the link that it leaves by takes larger packets than may be sent.
fn route_mtu(
    world: &World,
    network: &Network,
    (own, peer): (&Node, &Node),
    path: &SelectedPath,
    has_ipv6: bool,
) -> Option<Mtu> {
    let whole = mtu_to(world, own, peer, path, network.is_segment());
    // IPv6 knows no less (RFC 8200, section 5).
    let whole = if has_ipv6 { whole.max(Mtu::IPV6_MIN) } else { whole };
    let pods = pod_mtu(world, network)?;
    let taken = match path.path {
        // Fragments that a bridge's netfilter has put together are cut again by the route's MTU alone
        // (net/bridge/br_netfilter_ipv6.c: what their sender's was is lost), so what pods may not send is said on the uplink, too.
        Path::Direct => own.mtu.max(pods),
        Path::Vxlan => pods,
        // In a segment they leave by the bridge.
        Path::Sleeve | Path::Relay if network.is_segment() => pods,
        Path::Sleeve | Path::Relay => sleeve_mtu(world)?,
    };
    let least = whole.min(pods);
    (least < taken).then_some(least)
}

/// The blocks of a peer that packets must not be sent to unencrypted, not even while no way leads there. Frames of a segment only
/// leave by tunnels.
pub(crate) fn withheld_blocks(world: &World, peer: &NodeId) -> Vec<Cidr> {
    let is_required = world.networks.encryption() == Encryption::Required;
    let blocks = world.ipam.owned_by(peer).iter().filter(|_| is_required);
    let is_segment = |name: &NetworkName| world.networks.get(name).is_some_and(Network::is_segment);
    let blocks = blocks.filter(|(name, block)| !is_segment(name) && !world.ipam.is_contested(name, block));
    blocks.map(|(_, block)| *block).collect()
}

/// The same of a network as a whole: this node may not know yet which peer has a block.
pub(crate) fn withheld_ranges(world: &World, network: &Network) -> Vec<Cidr> {
    network.ranges().filter(|_| world.networks.encryption() == Encryption::Required).collect()
}

/// The MTU of a network's pods; None without an uplink.
pub fn pod_mtu(world: &World, network: &Network) -> Option<Mtu> {
    let fixed = match network.mtu {
        MtuChoice::Auto => None,
        MtuChoice::Bytes(mtu) => Some(mtu),
    };
    let mtu = world.local.node().map(|own| fitting_mtu(world, &own, network, fixed))?;
    // Under 1280 the kernel takes IPv6 off a link; the tunnel's packets are then fragmented instead.
    Some(if world.ipam.carries(network, Family::Ipv6) { mtu.max(Mtu::IPV6_MIN) } else { mtu })
}

/// These paths, and the sleeve where packets are encrypted or others may pass them on.
fn with_sleeve(paths: &[Path], is_encrypted: bool) -> Cow<'_, [Path]> {
    let relay = paths.iter().position(|path| *path == Path::Relay);
    if paths.contains(&Path::Sleeve) || relay.is_none() && !is_encrypted {
        return Cow::Borrowed(paths);
    }
    let mut all = paths.to_vec();
    all.insert(relay.unwrap_or(paths.len()), Path::Sleeve);
    Cow::Owned(all)
}

/// The pool of a network that an address is in.
pub(crate) fn pool_over(network: &Network, address: IpAddr) -> Option<Cidr> {
    network.ranges().find(|pool| pool.contains(address))
}
