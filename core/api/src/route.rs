//! The JSON output of `tartan routes`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, IfName};

/// A row of `tartan routes`: one of Tartan's routes on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRow {
    pub dst: Cidr,
    /// The gateway of the first next hop.
    pub via: Option<IpAddr>,
    /// The interface of the first next hop.
    pub dev: Option<IfName>,
    /// The purpose of the route: `peer NODE`, `pod NAMESPACE/NAME`, `block`, or `learned` if it comes from a routing
    /// protocol.
    pub purpose: String,
    /// True if the route is in the kernel.
    pub installed: bool,
    #[serde(default)]
    pub next_hops: Vec<NextHopRow>,
    /// The sources of a learned route, each formatted as `PROTOCOL PEER`.
    #[serde(default)]
    pub sources: Vec<String>,
}

/// A next hop of a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextHopRow {
    pub gateway: IpAddr,
    pub dev: IfName,
    /// This next hop's share of the flows, relative to the other next hops.
    pub weight: u8,
}
