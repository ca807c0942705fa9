//! The state of EgressGateways.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::Name;

/// An EgressGateway, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRow {
    pub name: Name,
    /// The node through which the selected pods leave now.
    pub active: Option<String>,
    /// The source addresses that servers may see. If the object lists none, these are the candidate nodes' addresses.
    pub sources: Vec<IpAddr>,
    /// The number of pods to which the object applies.
    pub pods: u64,
}
