//! Node: the labels of a node, and its part in BGP.

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use super::check::Checked;
use super::{AsNumber, Resource};
use crate::meta::nullable;
use crate::written::{Ignored, unless_empty};

/// A Node as Calico has it.
pub type CalicoNode = Resource<CalicoNodeKind, CalicoNodeSpec>;

/// The one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CalicoNodeKind {
    /// A node.
    Node,
}

/// The settings of a node. Only `bgp` affects a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CalicoNodeSpec {
    /// Its part in BGP.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "NodeBgp::is_empty")]
    pub bgp: NodeBgp,
    /// The node's addresses, which are set only for analyzing files. In a cluster, nodes publish their own.
    #[serde(skip)]
    pub addresses: Vec<IpAddr>,
}

/// A node's part in BGP.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NodeBgp {
    /// Its AS number; that of all nodes unless given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub as_number: Option<AsNumber>,
    /// Makes it a route reflector (RFC 4456) of the cluster with this id.
    #[serde(
        rename = "routeReflectorClusterID",
        deserialize_with = "unless_empty",
        skip_serializing_if = "Option::is_none"
    )]
    pub route_reflector_cluster_id: Option<Ipv4Addr>,
    /// Nodes publish their addresses themselves.
    #[serde(skip_serializing)]
    ipv4_address: Ignored,
    #[serde(skip_serializing)]
    ipv6_address: Ignored,
    #[serde(rename = "ipv4IPIPTunnelAddr", skip_serializing)]
    ipv4_ipip_tunnel_addr: Ignored,
}

impl NodeBgp {
    fn is_empty(&self) -> bool {
        *self == NodeBgp::default()
    }
}

impl Checked for CalicoNode {}
