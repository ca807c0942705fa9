//! How a node reaches each of its peers, and how large packets may be on the way.

mod mtu;
mod reason;

use std::net::IpAddr;

use tartan_model::{Family, IfName, InterfaceAddress, Mtu, Node, Path, PathFault, Vni};

pub use mtu::{Payload, path_mtu, pod_mtu};
pub use reason::{Carrier, Families, Reason};

/// Both ends of a way between two nodes, on the network that connects them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Underlay {
    /// The family of both addresses.
    pub family: Family,
    /// This node's address.
    pub local: IpAddr,
    /// The peer's address.
    pub remote: IpAddr,
}

/// The way to a peer for packets of one family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathSelection {
    /// The best path that works; if packets are lost on all that there are, the best of those.
    pub selected: Option<SelectedPath>,
    /// The other paths that packets are lost on: they may work again.
    pub retried: Vec<SelectedPath>,
    /// The better paths, all where none works, each with its reason.
    pub rejected: Vec<RejectedPath>,
}

/// A path that can be taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SelectedPath {
    /// The path.
    pub path: Path,
    /// Its ends.
    pub underlay: Underlay,
}

/// A path that is not taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedPath {
    /// The path.
    pub path: Path,
    /// Why.
    pub reason: Reason,
}

/// What is known of a path beside what the two nodes publish.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PathState {
    /// Which packets are lost on it, if some are.
    pub fault: Option<PathFault>,
    /// The largest packet between pods that it carries whole, in bytes, if that is less than the nodes' links would take.
    pub mtu: Option<Mtu>,
}

/// The way to a peer for packets of a family: the first of `paths` (best first) that works. `against` gives what speaks against
/// a path that the nodes' addresses allow. If all those lose packets, the first of them is selected: a node that is down
/// must not be without a way once it is back.
pub fn choose(
    own: &Node,
    peer: &Node,
    paths: &[Path],
    pods: Family,
    against: impl Fn(&SelectedPath) -> Option<Reason>,
) -> PathSelection {
    let mut rejected = Vec::new();
    // Each with how many were rejected before it.
    let mut faulty: Vec<(usize, SelectedPath)> = Vec::new();
    for path in paths.iter().copied() {
        let ends = match path {
            Path::Direct => same_link(own, peer, pods),
            Path::Vxlan => tunnel_ends(own, peer).and_then(|ends| without_observed_nat(own, peer, ends)),
            Path::WireGuard => both_wireguards(own, peer).and_then(|()| tunnel_ends(own, peer)),
            Path::Sleeve | Path::Relay => both_sleeves(own, peer).and_then(|()| tunnel_ends(own, peer)),
        };
        let possible = ends.map(|underlay| SelectedPath { path, underlay });
        let reason = match possible.map(|possible| (possible, against(&possible))) {
            Ok((selected, None)) => {
                let retried = faulty.into_iter().map(|(_, path)| path).collect();
                return PathSelection { selected: Some(selected), retried, rejected };
            }
            Ok((possible, Some(reason))) => {
                if matches!(reason, Reason::Fault { .. } | Reason::BlockedByNat { .. }) {
                    faulty.push((rejected.len(), possible));
                }
                reason
            }
            Err(reason) => reason,
        };
        rejected.push(RejectedPath { path, reason });
    }
    // A path that loses some packets is better than one that loses all.
    let is_partial = |(before, _): &(usize, SelectedPath)| matches!(rejected.get(*before), Some(RejectedPath { reason: Reason::Fault { fault, .. }, .. }) if fault.is_partial());
    let best = faulty.iter().position(is_partial).or((!faulty.is_empty()).then_some(0));
    let selected = best.map(|best| faulty.remove(best)).map(|(before, path)| {
        rejected.truncate(before);
        path
    });
    PathSelection { selected, retried: faulty.into_iter().map(|(_, path)| path).collect(), rejected }
}

/// Selects the path `direct` to a peer on another subnet, for a network whose routers have routes to the pods. Returns `None`
/// if something other than the subnet rules out that path, such as NAT.
pub fn through_routers(own: &Node, peer: &Node, pods: Family) -> Option<SelectedPath> {
    let underlay = next_hops(pods).iter().find_map(|family| {
        let (here, there) = own.interface_address(*family).zip(peer.interface_address(*family))?;
        let reason = check_link(own, peer, here, there)?;
        let underlay = Underlay { family: *family, local: here.address(), remote: there.address() };
        matches!(reason, Reason::OtherLink { .. } | Reason::OneSided { .. }).then_some(underlay)
    })?;
    Some(SelectedPath { path: Path::Direct, underlay })
}

/// Returns true if two nodes are on one link, so that each can be the other's next hop for packets of a family.
pub fn are_on_link(own: &Node, peer: &Node, pods: Family) -> bool {
    same_link(own, peer, pods).is_ok()
}

/// The VXLAN device of a network on an underlay of this family: `tartan.<vni>` or `tart6.<vni>`.
pub fn vxlan_device(vni: Vni, underlay: Family) -> IfName {
    let name = match underlay {
        Family::Ipv4 => format!("tartan.{vni}"),
        Family::Ipv6 => format!("tart6.{vni}"),
    };
    #[allow(clippy::expect_used, reason = "7 bytes and the 8 digits of the largest VNI are the 15 allowed")]
    name.parse().expect("a VXLAN device's name fits")
}

fn both_wireguards(own: &Node, peer: &Node) -> Result<(), Reason> {
    let without = [own, peer].into_iter().find(|node| node.wireguard.is_none());
    without.map_or(Ok(()), |node| Err(Reason::NoWireGuard { node: node.name.clone() }))
}

fn both_sleeves(own: &Node, peer: &Node) -> Result<(), Reason> {
    let without = [own, peer].into_iter().find(|node| node.sleeve.is_none());
    without.map_or(Ok(()), |node| Err(Reason::NoSleeve { node: node.name.clone() }))
}

/// Both ends of a tunnel: on the first family (IPv4 first) in which both nodes have an address of their own, as others
/// see it. Nodes behind the same router use their own addresses.
///
/// # Errors
/// When there is no such family, or both nodes name one address.
pub fn tunnel_ends(own: &Node, peer: &Node) -> Result<Underlay, Reason> {
    let mut same = None;
    for family in Family::ALL {
        let ends = own.address(family).zip(own.outer_address(family)).zip(peer.outer_address(family));
        let Some(((local, seen), remote)) = ends else { continue };
        if let Some(remote) = peer.address(family).filter(|_| are_on_one_side(own, peer, family)) {
            return Ok(Underlay { family, local, remote });
        }
        // Nodes behind a carrier's NAT may share both addresses, and still reach each other through a relay.
        if seen != remote || own.nat(family).and(peer.nat(family)).is_some() {
            return Ok(Underlay { family, local, remote });
        }
        same = Some(remote);
    }
    let name = peer.name.clone();
    Err(match same {
        Some(address) => Reason::SameAddress { peer: name, address },
        None => Reason::NoCommonFamily { own: Families::of(own), peer: name, theirs: Families::of(peer) },
    })
}

/// Returns true if NAT translates the packets of a family between two nodes.
pub fn is_translated(own: &Node, peer: &Node, family: Family) -> bool {
    let has_nat = [own, peer].iter().any(|node| node.translated_address(family).is_some());
    has_nat && !are_on_one_side(own, peer, family)
}

/// Returns true if two nodes reach each other at their own addresses, because no NAT router is between them.
fn are_on_one_side(own: &Node, peer: &Node, family: Family) -> bool {
    let Some((here, there)) = own.interface_address(family).zip(peer.interface_address(family)) else {
        return false;
    };
    let is_one_link = here.network().contains(there.address()) && there.network().contains(here.address());
    let is_one_side = match [own, peer].map(|node| node.translated_address(family)) {
        [ours, theirs] if ours == theirs => true,
        _ if are_known_neighbors(own, peer, family) => true,
        [Some(_), Some(_)] => false,
        // The other node may not have been observed from outside, or it may be the router itself.
        _ => own
            .nat(family)
            .or(peer.nat(family))
            .is_some_and(|nat| is_one_link || [here.address(), there.address()].contains(&nat.address)),
    };
    is_one_side && here.address() != there.address()
}

/// Returns true if gossip has shown that observed NAT is not between two nodes, as with cloud machines that share a private network.
pub fn are_known_neighbors(own: &Node, peer: &Node, family: Family) -> bool {
    let is_seen_directly = |node: &Node, by: &Node| match node.nat(family) {
        Some(nat) => nat.neighbors.contains(&by.id),
        None => node.public_address(family).is_none(),
    };
    is_seen_directly(own, peer) && is_seen_directly(peer, own)
}

/// VXLAN sends to a fixed port and does not reply to the source port, so it passes only NAT that was set up for it.
fn without_observed_nat(own: &Node, peer: &Node, ends: Underlay) -> Result<Underlay, Reason> {
    match observed_nat(own, peer, ends.family) {
        Some(reason) => Err(reason),
        None => Ok(ends),
    }
}

fn observed_nat(own: &Node, peer: &Node, family: Family) -> Option<Reason> {
    let (node, nat) = [peer, own].into_iter().find_map(|node| Some((node, node.nat(family)?)))?;
    is_translated(own, peer, family)
        .then(|| Reason::ObservedNat { behind: node.name.clone(), address: nat.address })
}

/// Both ends on one link, of the packets' own family if there are such, as what both nodes publish tells: each must find
/// the other's address in the network of its own.
fn same_link(own: &Node, peer: &Node, pods: Family) -> Result<Underlay, Reason> {
    let mut first = None;
    for family in next_hops(pods) {
        let Some((here, there)) = own.interface_address(*family).zip(peer.interface_address(*family)) else {
            continue;
        };
        match check_link(own, peer, here, there) {
            None => {
                return Ok(Underlay { family: *family, local: here.address(), remote: there.address() });
            }
            reason => first = first.or(reason),
        }
    }
    Err(first.unwrap_or_else(|| Reason::NoNextHop {
        pods,
        own: Families::of(own),
        peer: peer.name.clone(),
        theirs: Families::of(peer),
    }))
}

/// The families of next hops that Linux takes for packets of one: IPv4 also by IPv6 (RTA_VIA, RFC 5549), not the other
/// way round.
fn next_hops(pods: Family) -> &'static [Family] {
    match pods {
        Family::Ipv4 => &[Family::Ipv4, Family::Ipv6],
        Family::Ipv6 => &[Family::Ipv6],
    }
}

fn check_link(own: &Node, peer: &Node, here: InterfaceAddress, there: InterfaceAddress) -> Option<Reason> {
    let family = here.family();
    let public = [own, peer].map(|node| node.public_address(family));
    let peer_name = peer.name.clone();
    if let Some(reason) = observed_nat(own, peer, family) {
        return Some(reason);
    }
    if here.address() == there.address() {
        return Some(Reason::SameAddress { peer: peer_name, address: there.address() });
    }
    match public {
        _ if are_on_one_side(own, peer, family) => {}
        [_, Some(address)] => return Some(Reason::Nat { behind: peer_name, address }),
        [Some(address), None] => return Some(Reason::Nat { behind: own.name.clone(), address }),
        [None, None] => {}
    }
    if !here.network().contains(there.address()) {
        return Some(Reason::OtherLink { peer: peer_name, address: there.address(), link: here.network() });
    }
    (!there.network().contains(here.address())).then(|| Reason::OneSided {
        peer: peer_name,
        address: here.address(),
        link: there.network(),
    })
}
