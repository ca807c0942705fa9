//! What a datapath of the kernel module `openvswitch` has to do for a segment over all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{IfName, Mac, Mtu, Vni};

/// A datapath behind a port of the segment's bridge, and where it sends which frames.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatapathSetup {
    /// The end of a veth pair that is a port of the bridge; the other end is a port of the datapath.
    pub link: IfName,
    /// VXLAN's identifier.
    pub vni: Vni,
    /// VXLAN's UDP port.
    pub port: u16,
    /// The MAC address of the link.
    pub mac: Mac,
    /// The MTU of the link.
    pub mtu: Mtu,
    /// The MAC addresses on other nodes, each with the underlay address of its node.
    pub stations: BTreeMap<Mac, IpAddr>,
    /// The nodes that get a copy of each frame for many, by their underlay addresses.
    pub floods: BTreeSet<IpAddr>,
}
