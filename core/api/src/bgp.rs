//! The JSON output of `tartan bgp`.

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use tartan_model::Cidr;

/// A row of `tartan bgp peers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BgpPeerRow {
    /// The peer's node name, or its address if the peer is an external router.
    pub name: String,
    /// The remote address of the BGP session.
    pub address: IpAddr,
    /// The peer's autonomous system number.
    #[serde(rename = "as")]
    pub asn: u32,
    /// The session state, as named in RFC 4271. Routes are exchanged in the state `Established`.
    pub state: String,
    /// The state of the peer's BFD session, as named in RFC 5880. `None` if BFD is not used for the peer.
    pub bfd: Option<String>,
    /// The number of prefixes received from the peer.
    pub received: usize,
    /// The number of received prefixes that are in use.
    pub accepted: usize,
    /// The number of received prefixes that were discarded because they loop or are malformed.
    #[serde(default)]
    pub discarded: usize,
    /// The number of prefixes advertised to the peer.
    pub advertised: usize,
    /// The time at which the session was established.
    pub since: Option<String>,
    /// The peer's BGP identifier, while the session is established. Peers with the same AS and identifier are the same
    /// router.
    pub router_id: Option<Ipv4Addr>,
    /// The reason why the session last ended, or why it cannot be established.
    pub last_error: Option<String>,
}

/// A row of `tartan bgp routes`: a path that a peer announces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BgpRouteRow {
    pub prefix: Cidr,
    pub next_hops: Vec<IpAddr>,
    /// The peer's name, as shown by `tartan bgp peers`.
    pub peer: String,
    /// The autonomous systems that the path traverses, nearest first.
    pub as_path: Vec<u32>,
    /// The path's communities, formatted as `65000:1`, or as `65000:1:2` for large communities.
    pub communities: Vec<String>,
    /// True if this node uses the path. Several paths to one prefix may be in use.
    pub best: bool,
    /// The reason why this node does not use the path.
    pub reason: Option<String>,
}
