//! Selects the path by which a node reaches each of its peers, and computes the MTU of that path.

mod mtu;
mod reason;

use std::net::IpAddr;

use tartan_model::{Family, IfName, InterfaceAddress, Mtu, Node, Path, PathFault, Vni};

pub use mtu::{Payload, path_mtu, pod_mtu};
pub use reason::{Carrier, Families, Reason};

/// The two endpoints of a path on the underlay, which is the network that connects the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Underlay {
    /// The family of both addresses.
    pub family: Family,
    /// This node's address.
    pub local: IpAddr,
    /// The peer's address.
    pub remote: IpAddr,
}

/// The result of selecting a path to a peer, for packets of one address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathSelection {
    /// The best path that works. If all possible paths lose packets, this is the best of them.
    pub selected: Option<SelectedPath>,
    /// The unselected paths that currently lose packets. They are still probed, because they may recover.
    pub retried: Vec<SelectedPath>,
    /// The paths that rank above the selected one, each with the reason for its rejection. Lists all paths if none is selected.
    pub rejected: Vec<RejectedPath>,
}

/// A usable path to a peer, with its underlay addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SelectedPath {
    pub path: Path,
    pub underlay: Underlay,
}

/// A path that is not used, with the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedPath {
    pub path: Path,
    pub reason: Reason,
}

/// The measured state of a path, which complements the information that the two nodes publish.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PathState {
    /// The kind of packet loss on the path, if any.
    pub fault: Option<PathFault>,
    /// The size in bytes of the largest pod packet that the path carries unfragmented. Set only if it is less than the MTUs of
    /// the nodes' interfaces would allow.
    pub mtu: Option<Mtu>,
}

/// Selects the path to a peer for packets of one family: the first working path in `paths`, which is ordered best first.
///
/// For each path that the nodes' addresses allow, `against` returns the reason not to use it, if any. If all possible paths
/// lose packets, one of them is selected anyway, so that a peer that is down is reachable as soon as it returns.
pub fn choose(
    own: &Node,
    peer: &Node,
    paths: &[Path],
    pods: Family,
    against: impl Fn(&SelectedPath) -> Option<Reason>,
) -> PathSelection {
    let mut rejected = Vec::new();
    // The paths that lose packets, each with its index in `rejected`.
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

/// Returns the name of a network's VXLAN device: `tartan.<vni>` on an IPv4 underlay, `tart6.<vni>` on IPv6.
pub fn vxlan_device(vni: Vni, underlay: Family) -> IfName {
    let name = match underlay {
        Family::Ipv4 => format!("tartan.{vni}"),
        Family::Ipv6 => format!("tart6.{vni}"),
    };
    #[allow(clippy::expect_used, reason = "a 7-byte prefix and a VNI of up to 8 digits fit in 15 bytes")]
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

/// Returns the endpoints of a tunnel between two nodes. Uses the first family (IPv4, then IPv6) in which the nodes have
/// different externally visible addresses. Nodes behind the same NAT router use their private addresses.
///
/// # Errors
/// Fails if the nodes have no address family in common, or if both publish the same address.
pub fn tunnel_ends(own: &Node, peer: &Node) -> Result<Underlay, Reason> {
    let mut same = None;
    for family in Family::ALL {
        let ends = own.address(family).zip(own.outer_address(family)).zip(peer.outer_address(family));
        let Some(((local, seen), remote)) = ends else { continue };
        if let Some(remote) = peer.address(family).filter(|_| are_on_same_side_of_nat(own, peer, family)) {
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
    has_nat && !are_on_same_side_of_nat(own, peer, family)
}

/// Returns true if two nodes reach each other at their own addresses, because no NAT router is between them.
fn are_on_same_side_of_nat(own: &Node, peer: &Node, family: Family) -> bool {
    let Some((here, there)) = own.interface_address(family).zip(peer.interface_address(family)) else {
        return false;
    };
    let is_one_link = here.network().contains(there.address()) && there.network().contains(here.address());
    let is_one_side = match [own, peer].map(|node| node.translated_address(family)) {
        [ours, theirs] if ours == theirs => true,
        _ if are_known_neighbors(own, peer, family) => true,
        [Some(_), Some(_)] => false,
        // Only one node is known to be behind NAT. The other may not have been observed from outside yet, or may be the NAT
        // router itself.
        _ => own
            .nat(family)
            .or(peer.nat(family))
            .is_some_and(|nat| is_one_link || [here.address(), there.address()].contains(&nat.address)),
    };
    is_one_side && here.address() != there.address()
}

/// Returns true if gossip has shown that the two nodes see each other without address translation, even though they are behind
/// NAT. Cloud machines that share a private network are an example.
pub fn are_known_neighbors(own: &Node, peer: &Node, family: Family) -> bool {
    let is_seen_directly = |node: &Node, by: &Node| match node.nat(family) {
        Some(nat) => nat.neighbors.contains(&by.id),
        None => node.public_address(family).is_none(),
    };
    is_seen_directly(own, peer) && is_seen_directly(peer, own)
}

/// Rejects VXLAN if NAT was observed between the nodes. VXLAN sends to a fixed port and does not reply to the source port, so
/// it only passes NAT that was configured for it.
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

/// Returns the nodes' addresses on a shared link, preferring the family of the pods' packets. Based on the published addresses:
/// each node's address must be in the other node's subnet.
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

/// Returns the next-hop families that Linux accepts for packets of a family. IPv4 packets can use an IPv6 next hop (RTA_VIA,
/// RFC 5549), but IPv6 packets cannot use an IPv4 next hop.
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
        _ if are_on_same_side_of_nat(own, peer, family) => {}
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
