//! A connection as conntrack reports it to the flow log.

use std::net::SocketAddr;

use crate::policy::EpochLevel;

/// A conntrack entry. For ICMP, the client's port is the identifier, and the server's is `type * 256 + code`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackedConnection {
    /// Distinguishes the connection from others with the same addresses.
    pub id: u64,
    /// The IP protocol number.
    pub protocol: u8,
    /// The client and server addresses in the first packet, before NAT.
    pub original: [SocketAddr; 2],
    /// The client and the server after NAT.
    pub translated: [SocketAddr; 2],
    /// The start time in microseconds since the Unix epoch. `None` if the entry has no timestamps.
    pub start_us: Option<u64>,
    /// The end time in microseconds since the Unix epoch. `None` while the connection is open.
    pub end_us: Option<u64>,
    /// True if the server has sent a packet.
    pub is_answered: bool,
    /// True if conntrack has marked the entry as assured. For TCP, this means that the handshake is complete.
    pub is_assured: bool,
    pub origin: ConnectionOrigin,
    /// The generation of the policies in which the connection was last allowed. Unknown once conntrack has forgotten it.
    pub allowed_in: Option<EpochLevel>,
    /// The bytes sent by the client and by the server, including IP headers. `None` if they were not counted.
    pub bytes: Option<[u64; 2]>,
}

/// How a conntrack entry came into being.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionOrigin {
    /// An application opened the connection.
    Application,
    /// Conntrack missed the TCP handshake, and took the first sender that it saw for the client.
    PickedUp,
    /// `tartan explain --probe` opened the connection.
    Probe,
}
