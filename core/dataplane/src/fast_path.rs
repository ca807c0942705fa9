//! The links whose packets the flow cache may forward.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::IfName;

/// The desired state of a node's BPF flow cache. A flow is cached only between two of these links.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FastPathSetup {
    /// The host-side interfaces of the pods' veth pairs, each with its pod's addresses.
    pub pods: BTreeMap<IfName, Vec<IpAddr>>,
    /// The VXLAN devices.
    pub tunnels: BTreeSet<IfName>,
    /// The interface through which this node reaches the other nodes.
    pub uplink: Option<IfName>,
    /// Additional interfaces through which this node reaches BGP routers.
    pub router_links: BTreeSet<IfName>,
    /// True if the cache may encapsulate VXLAN packets. False while the underlay drops packets without a UDP checksum.
    pub encapsulates: bool,
    /// True if the cache may decapsulate VXLAN packets at the uplink. False if any network is encrypted.
    pub decapsulates: bool,
    /// True if the flow log needs a byte count for each connection.
    pub counts_bytes: bool,
}
