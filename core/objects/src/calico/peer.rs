//! BGPPeer: BGP sessions between selected nodes and an external router or other nodes.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::{Name, NodeName};

use super::check::{Checked, Treatment, UnsupportedKey};
use super::{AsNumber, ObjectSelector, PeerAddress, Resource, RestartTime};
use crate::meta::nullable;
use crate::secret::PasswordSource;
use crate::written::{Ignored, unless_empty};

pub type BgpPeer = Resource<BgpPeerKind, BgpPeerSpec>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BgpPeerKind {
    #[serde(rename = "BGPPeer")]
    BgpPeer,
}

/// The `spec` of a BGPPeer: both ends of the sessions, and the session settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct BgpPeerSpec {
    /// The single node that has the session. If neither this nor `node_selector` is set, all nodes do.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    /// Selects the nodes that have a session with the peer.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<ObjectSelector>,
    /// The peer's address, which may belong to a router or a node.
    #[serde(rename = "peerIP", deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub peer_ip: Option<PeerAddress>,
    /// The AS number of the peer at `peer_ip`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub as_number: Option<AsNumber>,
    /// Selects nodes as the peers, as an alternative to `peer_ip`.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub peer_selector: Option<ObjectSelector>,
    /// A reference to the sessions' password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<PasswordSource>,
    /// The maximum number of hops to the peer, enforced by checking the TTL of its packets (RFC 5082).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_security: Option<u8>,
    /// How long the peer keeps a node's routes while the node's agent restarts.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub max_restart_time: Option<RestartTime>,
    /// The BGPFilters to apply to routes, in this order.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<Name>,
    /// The next hop for routes that a node has learned and re-advertises to the peer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_hop_mode: Option<NextHopMode>,
    /// The older form of `nextHopMode: Keep`. Ignored if `nextHopMode` is set.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "std::ops::Not::not")]
    pub keep_original_next_hop: bool,
    /// Whether this object also configures the reverse session on peers that are nodes. Default: `Auto`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reverse_peering: Option<ReversePeering>,
    /// How many times the node's own AS may appear in the AS path of the peer's routes. Default: 0.
    #[serde(rename = "numAllowedLocalASNumbers", skip_serializing_if = "Option::is_none")]
    pub num_allowed_local_as_numbers: Option<u32>,
    /// The gateway through which nodes reach `peerIP`. They add a host route for it.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub reachable_by: Option<IpAddr>,
    #[serde(skip_serializing)]
    source_address: Ignored,
    #[serde(skip_serializing)]
    keepalive_time: Ignored,
    #[serde(rename = "localASNumber", skip_serializing)]
    local_as_number: Ignored,
    #[serde(skip_serializing)]
    local_workload_selector: Ignored,
}

/// How the other end of a session between two nodes is configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReversePeering {
    /// The same BGPPeer configures both ends.
    Auto,
    /// The other end needs a separate BGPPeer.
    Manual,
}

/// The next hop for routes that a node has learned and re-advertises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NextHopMode {
    /// Keeps the original next hop for iBGP peers, and uses the node's address for eBGP peers.
    Auto,
    /// Always uses the node's address (next-hop-self).
    #[serde(rename = "Self")]
    Own,
    /// Always keeps the original next hop.
    Keep,
}

impl Checked for BgpPeer {
    const UNSUPPORTED: &'static [UnsupportedKey] = &[
        UnsupportedKey {
            key: "keepaliveTime",
            supported_values: &["\"\""],
            treatment: Treatment::Ignored,
            advice: "nodes send a keepalive every 30 s, or more often if the peer has a shorter hold time",
        },
        UnsupportedKey {
            key: "localASNumber",
            supported_values: &[],
            treatment: Treatment::Refused,
            advice: "a node has one AS number for all sessions: set it in spec.bgp of its Node",
        },
        UnsupportedKey {
            key: "localWorkloadSelector",
            supported_values: &["\"\""],
            treatment: Treatment::Refused,
            advice: "nodes do not speak BGP with pods; remove this BGPPeer",
        },
    ];

    fn mistake(&self) -> Option<(&'static str, String)> {
        let BgpPeerSpec { node, node_selector, peer_ip, as_number, peer_selector, ttl_security, .. } =
            &self.spec;
        let is_of_family =
            |gateway: IpAddr| peer_ip.is_some_and(|PeerAddress(peer)| peer.is_ipv4() == gateway.is_ipv4());
        let (key, reason) = match (peer_ip, as_number, peer_selector) {
            _ if node.is_some() && node_selector.is_some() => {
                ("nodeSelector", "set either node or nodeSelector, not both")
            }
            _ if *ttl_security == Some(0) => {
                ("ttlSecurity", "write the number of links to the peer, at least 1")
            }
            _ if self.spec.reachable_by.is_some_and(|gateway| !is_of_family(gateway)) => {
                ("reachableBy", "reachableBy needs a peerIP of the same address family")
            }
            (None, _, None) => ("name", "no peer is specified: set peerIP with asNumber, or peerSelector"),
            (Some(_), _, Some(_)) => ("peerSelector", "set either peerIP or peerSelector, not both"),
            (Some(_), None, None) => ("peerIP", "asNumber is missing: write the peer's AS number"),
            (None, Some(_), Some(_)) => {
                ("asNumber", "peers that are nodes use their own AS numbers: remove asNumber, or use peerIP")
            }
            (Some(_), Some(_), None) | (None, None, Some(_)) => return None,
        };
        Some((key, reason.into()))
    }
}
