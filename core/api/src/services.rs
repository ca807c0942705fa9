//! The answer to `tartan services`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRow {
    pub namespace: String,
    pub name: String,
    #[serde(rename = "type")]
    pub kind: String,
    /// The cluster addresses.
    pub addresses: Vec<IpAddr>,
    /// The LoadBalancer addresses and external IPs.
    pub external_addresses: Vec<IpAddr>,
    pub ports: Vec<ServicePortRow>,
    pub endpoints: Vec<ServiceEndpointRow>,
    /// The nodes that answer ARP or NDP for an external address, or that announce it by BGP. A host that is not a known node
    /// is listed by its MAC address.
    pub announced_by: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePortRow {
    pub port: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    pub node_port: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceEndpointRow {
    pub address: IpAddr,
    pub port: u16,
    pub pod: Option<String>,
    pub node: Option<String>,
    pub ready: bool,
}

/// The result of removing kube-proxy's rules from one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedRules {
    /// The number of deleted tables, chains and rules.
    pub removed: usize,
    /// What may be left.
    pub note: Option<String>,
}
