//! Calico's Node object: the labels and BGP settings of a node.

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use super::check::Checked;
use super::{AsNumber, Resource};
use crate::meta::nullable;
use crate::written::{Ignored, unless_empty};

/// Calico's Node object, as opposed to Kubernetes' Node.
pub type CalicoNode = Resource<CalicoNodeKind, CalicoNodeSpec>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CalicoNodeKind {
    Node,
}

/// The `spec` of Calico's Node. Only `bgp` has an effect in a running cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CalicoNodeSpec {
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "NodeBgp::is_empty")]
    pub bgp: NodeBgp,
    /// The node's addresses, which are set only for analyzing files. In a cluster, nodes publish their own.
    #[serde(skip)]
    pub addresses: Vec<IpAddr>,
}

/// The BGP settings of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NodeBgp {
    /// The node's AS number. Default: the cluster-wide AS number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub as_number: Option<AsNumber>,
    /// Makes the node a route reflector (RFC 4456) with this cluster ID.
    #[serde(
        rename = "routeReflectorClusterID",
        deserialize_with = "unless_empty",
        skip_serializing_if = "Option::is_none"
    )]
    pub route_reflector_cluster_id: Option<Ipv4Addr>,
    /// The address keys are ignored, because nodes publish their own addresses.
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
