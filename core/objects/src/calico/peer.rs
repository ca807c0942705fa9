//! BGPPeer: which nodes speak with which routers, or with which other nodes.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::{Name, NodeName};

use super::check::{Checked, Treatment, Unserved};
use super::{AsNumber, ObjectSelector, PeerAddress, Resource, RestartTime};
use crate::meta::nullable;
use crate::secret::PasswordSource;
use crate::written::{Ignored, unless_empty};

/// A BGPPeer.
pub type BgpPeer = Resource<BgpPeerKind, BgpPeerSpec>;

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BgpPeerKind {
    /// Sessions of nodes.
    #[serde(rename = "BGPPeer")]
    BgpPeer,
}

/// Which nodes speak with whom, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct BgpPeerSpec {
    /// The only node that speaks with the peer. Without this and `node_selector` all nodes do.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    /// The nodes that speak with the peer.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<ObjectSelector>,
    /// The address of a router, or of a node.
    #[serde(rename = "peerIP", deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub peer_ip: Option<PeerAddress>,
    /// The AS number of the peer at that address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub as_number: Option<AsNumber>,
    /// The nodes that are spoken with, instead of an address.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub peer_selector: Option<ObjectSelector>,
    /// Where the password of the sessions is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<PasswordSource>,
    /// The maximum number of links to the peer, which its packets prove by their TTL (RFC 5082).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_security: Option<u8>,
    /// How long the peer keeps a node's routes while its agent restarts.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub max_restart_time: Option<RestartTime>,
    /// The BGPFilters that decide about routes, in this order.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<Name>,
    /// Where the peer sends packets for routes that a node has learned and passes on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_hop_mode: Option<NextHopMode>,
    /// An older way to write the mode `Keep`; without effect beside a mode.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "std::ops::Not::not")]
    pub keep_original_next_hop: bool,
    /// Whether peers that are nodes speak with the selected nodes because of this object, too; they do unless given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reverse_peering: Option<ReversePeering>,
    /// How often a node's own AS may be in the AS path of the peer's routes. Default: 0.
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

/// Who sets up the other side of a session between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReversePeering {
    /// The same object.
    Auto,
    /// Another one.
    Manual,
}

/// Where a peer sends packets for routes that a node has learned and passes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NextHopMode {
    /// To the router that the node has learned; peers in other ASes send them to the node.
    Auto,
    /// To the node.
    #[serde(rename = "Self")]
    Own,
    /// To the router that the node has learned.
    Keep,
}

impl Checked for BgpPeer {
    const UNSERVED: &'static [Unserved] = &[
        Unserved {
            key: "keepaliveTime",
            usual: &["\"\""],
            treatment: Treatment::Ignored,
            advice: "nodes send a keepalive every 30 s, or more often if the peer has a shorter hold time",
        },
        Unserved {
            key: "localASNumber",
            usual: &[],
            treatment: Treatment::Refused,
            advice: "a node has one AS number for all sessions: set it in spec.bgp of its Node",
        },
        Unserved {
            key: "localWorkloadSelector",
            usual: &["\"\""],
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
