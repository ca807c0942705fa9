//! The BGP settings of a ClusterNetwork.

use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::secret::PasswordSource;

/// Maximum number of external routers that nodes peer with.
pub const MAX_BGP_PEERS: usize = 64;

/// The BGP settings of a network's nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Bgp {
    /// The autonomous system (AS) of the nodes. Default: 64512.
    #[serde(default = "Bgp::default_as")]
    pub as_number: NonZeroU32,
    /// Whether nodes use BFD to detect that another node is down or unreachable. Default: `true`.
    #[serde(default = "Bgp::default_bfd")]
    pub bfd: bool,
    /// Up to 64 routers outside the cluster that every node exchanges routes with. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<BgpRouter>,
}

/// A BGP router outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BgpRouter {
    /// The router's address. Default: required.
    pub address: IpAddr,
    /// The router's AS. Default: required.
    pub as_number: NonZeroU32,
    /// The maximum number of prefixes that the router may announce. If it announces more, its session is closed for a
    /// minute and none of its routes are used. Default: 1000.
    #[serde(default = "BgpRouter::default_max_prefixes")]
    pub max_prefixes: u32,
    /// `{secretKeyRef: {name, key}}`: a file on each node with the password for TCP MD5, RFC 2385
    /// (docs/guides/bgp.md#passwords-and-ttl-security). Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<PasswordSource>,
    /// Whether nodes accept the router's packets only if it is directly connected (RFC 5082). Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ttl_security: bool,
    /// The nodes' role towards the router (RFC 9234): `customer`, `provider`, `peer`, `rs-client` or `rs-server`
    /// (docs/guides/bgp.md#roles). Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_role: Option<BgpRole>,
    /// Whether nodes use BFD to detect that the router is down (docs/guides/bgp.md#restarts-and-failures). The router
    /// must also run BFD. Default: `false`.
    #[serde(default)]
    pub bfd: bool,
}

/// The role of an autonomous system towards its BGP peer (RFC 9234). The names follow FRR.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BgpRole {
    /// Provides transit to the peer.
    Provider,
    /// Receives transit from the peer.
    Customer,
    /// Exchanges only its own and its customers' routes with the peer.
    Peer,
    /// A route server, which redistributes routes among its clients.
    RsServer,
    /// A client of the peer, which is a route server.
    RsClient,
}

impl Bgp {
    fn default_as() -> NonZeroU32 {
        const { NonZeroU32::new(64512).unwrap() }
    }

    fn default_bfd() -> bool {
        true
    }
}

impl Default for Bgp {
    fn default() -> Self {
        Bgp { as_number: Self::default_as(), bfd: Self::default_bfd(), peers: Vec::new() }
    }
}

impl BgpRouter {
    /// Returns a router with default settings, or `None` if `as_number` is 0.
    pub fn new(address: IpAddr, as_number: u32) -> Option<BgpRouter> {
        Some(BgpRouter {
            address,
            as_number: NonZeroU32::new(as_number)?,
            max_prefixes: Self::default_max_prefixes(),
            password: None,
            ttl_security: false,
            local_role: None,
            bfd: false,
        })
    }

    fn default_max_prefixes() -> u32 {
        1000
    }
}

impl BgpRole {
    /// Returns the role that the peer must have.
    pub fn counterpart(self) -> BgpRole {
        match self {
            BgpRole::Provider => BgpRole::Customer,
            BgpRole::Customer => BgpRole::Provider,
            BgpRole::Peer => BgpRole::Peer,
            BgpRole::RsServer => BgpRole::RsClient,
            BgpRole::RsClient => BgpRole::RsServer,
        }
    }
}

impl fmt::Display for BgpRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            BgpRole::Provider => "provider",
            BgpRole::Customer => "customer",
            BgpRole::Peer => "peer",
            BgpRole::RsServer => "rs-server",
            BgpRole::RsClient => "rs-client",
        })
    }
}
