//! MTU calculation for traffic between pods.

use tartan_model::{Family, Mtu, Node, Path};

use crate::SelectedPath;

/// What a tunnel carries, which decides how many bytes it adds to a packet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Payload {
    /// True if the payload is encrypted.
    pub is_sealed: bool,
    /// True if the payload includes an Ethernet header, as in a layer 2 segment that spans all nodes. VXLAN always carries that
    /// header.
    pub is_frame: bool,
}

/// Size of an Ethernet header in bytes.
const ETHERNET_HEADER: u32 = 14;

/// Returns the MTU of a node's pods: the node's MTU minus the largest encapsulation overhead of any of `paths`. Returns the
/// configured MTU `fixed` instead if that is smaller.
pub fn pod_mtu(own: &Node, paths: &[Path], payload: Payload, fixed: Option<Mtu>) -> Mtu {
    let widest = own.address(Family::Ipv6).map_or(Family::Ipv4, Family::of);
    let overheads = paths.iter().map(|path| overhead(*path, widest, own.mtu, payload));
    let fitting = own.mtu.less(overheads.max().unwrap_or(0));
    fixed.map_or(fitting, |fixed| fixed.min(fitting))
}

/// Returns the MTU between the pods of two nodes on a path, based on the MTUs that the two nodes publish.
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
        // Relayed packets may be fragmented, so a relay does not reduce the MTU any further.
        Path::Sleeve | Path::Relay => {
            family.sleeve_overhead(is_sealed) + if is_frame { ETHERNET_HEADER } else { 0 }
        }
    }
}
