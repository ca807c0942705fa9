//! How large packets between pods may be.

use tartan_model::{Family, Mtu, Node, Path};

use crate::SelectedPath;

/// What a tunnel carries, which decides how many bytes it adds to a packet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Payload {
    /// It is encrypted.
    pub is_sealed: bool,
    /// It has an Ethernet header, as the frames of a segment over all nodes have. VXLAN always carries that.
    pub is_frame: bool,
}

/// Bytes of an Ethernet header.
const ETHERNET_HEADER: u32 = 14;

/// The MTU of a node's pods in bytes: what fits into the widest encapsulation that any peer may be reached by on one of
/// these paths, or the fixed one where that is smaller.
pub fn pod_mtu(own: &Node, paths: &[Path], payload: Payload, fixed: Option<Mtu>) -> Mtu {
    let widest = own.address(Family::Ipv6).map_or(Family::Ipv4, Family::of);
    let overheads = paths.iter().map(|path| overhead(*path, widest, own.mtu, payload));
    let fitting = own.mtu.less(overheads.max().unwrap_or(0));
    fixed.map_or(fitting, |fixed| fixed.min(fitting))
}

/// The largest packet between pods of two nodes in bytes, as far as both ends of a path tell.
pub fn path_mtu(own: &Node, peer: &Node, reached: &SelectedPath, payload: Payload) -> Mtu {
    let underlay = own.mtu.min(peer.mtu);
    underlay.less(overhead(reached.path, reached.underlay.family, underlay, payload))
}

fn overhead(path: Path, family: Family, underlay: Mtu, Payload { is_sealed, is_frame }: Payload) -> u32 {
    match path {
        Path::Direct => 0,
        Path::Vxlan if is_sealed => family.sealed_vxlan_overhead(underlay.into()),
        Path::Vxlan => family.vxlan_overhead(),
        Path::WireGuard => family.wireguard_overhead(),
        // What is relayed may be fragmented, so that a relay on the way makes no packet smaller.
        Path::Sleeve | Path::Relay => {
            family.sleeve_overhead(is_sealed) + if is_frame { ETHERNET_HEADER } else { 0 }
        }
    }
}
