//! A connection as conntrack reports it to the flow log.

use std::net::SocketAddr;

use crate::policy::Epoch;

/// A conntrack entry. For ICMP, the client's port is the identifier, and the server's is `type * 256 + code`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackedConnection {
    /// Distinguishes the connection from others with the same addresses.
    pub id: u64,
    /// The IP protocol number.
    pub protocol: u8,
    /// The client and the server as the first packet named them.
    pub original: [SocketAddr; 2],
    /// The client and the server after NAT.
    pub translated: [SocketAddr; 2],
    /// In microseconds since 1970. `None` if the entry has no timestamps.
    pub start_us: Option<u64>,
    /// In microseconds since 1970. `None` while the connection is open.
    pub end_us: Option<u64>,
    /// True if the server has sent a packet.
    pub is_answered: bool,
    /// The policy epoch in which the connection was last allowed.
    pub allowed_in: Option<Epoch>,
    /// The IP bytes from the client and from the server. `None` if they were not counted.
    pub bytes: Option<[u64; 2]>,
}
