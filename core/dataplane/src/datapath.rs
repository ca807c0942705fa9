//! The desired state of the Open vSwitch kernel datapath that carries a layer 2 segment between nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{IfName, Mac, Mtu, Vni};

/// The configuration and forwarding table of an Open vSwitch datapath that is attached to the segment's bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatapathSetup {
    /// The end of a veth pair that is a port of the bridge; the other end is a port of the datapath.
    pub link: IfName,
    pub vni: Vni,
    /// The UDP port for VXLAN.
    pub port: u16,
    /// The MAC address of `link`.
    pub mac: Mac,
    /// The MTU of `link`.
    pub mtu: Mtu,
    /// The MAC addresses on other nodes, each with the underlay address of its node.
    pub remote_macs: BTreeMap<Mac, IpAddr>,
    /// The underlay addresses of the nodes that receive a copy of each broadcast or multicast frame.
    pub flood_targets: BTreeSet<IpAddr>,
}
