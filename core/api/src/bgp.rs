//! The JSON of `tartan bgp`.

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use tartan_model::Cidr;

/// A row of `tartan bgp peers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BgpPeerRow {
    /// The node's name, or the router's address.
    pub name: String,
    /// The address that the session is with.
    pub address: IpAddr,
    /// The number of its autonomous system.
    #[serde(rename = "as")]
    pub asn: u32,
    /// How far the session is, by its name in RFC 4271; `Established` where routes are exchanged.
    pub state: String,
    /// The state of its BFD session, by its name in RFC 5880; None if BFD does not watch it.
    pub bfd: Option<String>,
    /// How many prefixes it announces.
    pub received: usize,
    /// How many of them are used.
    pub accepted: usize,
    /// How many of them are discarded as loops or as malformed.
    #[serde(default)]
    pub discarded: usize,
    /// How many prefixes were announced to it.
    pub advertised: usize,
    /// Since when the session is established.
    pub since: Option<String>,
    /// Its BGP identifier, while the session is established. Addresses of one AS with the same one are one router.
    pub router_id: Option<Ipv4Addr>,
    /// Why the session ended last, or does not come up.
    pub last_error: Option<String>,
}

/// A row of `tartan bgp routes`: a path that a peer announces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BgpRouteRow {
    /// The destination.
    pub prefix: Cidr,
    /// The routers that packets go to.
    pub next_hops: Vec<IpAddr>,
    /// The peer, by the name that it has in `tartan bgp peers`.
    pub peer: String,
    /// The autonomous systems that the path passes, the nearest first.
    pub as_path: Vec<u32>,
    /// Its communities: `65000:1`, and large ones as `65000:1:2`.
    pub communities: Vec<String>,
    /// Whether this node uses it. Several paths to one prefix may be in use.
    pub best: bool,
    /// Why this node does not use it.
    pub reason: Option<String>,
}
