//! A node's endpoint for the `wireguard` path.

use serde::{Deserialize, Serialize};

use crate::{Port, PublicKey};

/// A node's WireGuard device, as the node publishes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WireGuardEnd {
    /// The UDP port on which the device listens.
    pub port: Port,
    pub key: PublicKey,
    /// True if the node's kernel can also encrypt VXLAN with IPsec. A restarted agent needs this before its first handshake, or it
    /// would move traffic from WireGuard to VXLAN.
    pub has_ipsec: bool,
}

impl WireGuardEnd {
    /// The default port. It differs from WireGuard's usual 51820, which a VPN or the previous pod network may be using.
    pub const PORT: Port = Port::new(8477).unwrap();
}
