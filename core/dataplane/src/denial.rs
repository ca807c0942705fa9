//! Types for denied or logged packets from the kernel's packet log, and for established connections.

use std::net::{IpAddr, SocketAddr};

use crate::policy::Direction;

/// A packet that a policy denied or logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Denial {
    /// Egress if the client's policies denied or logged the packet, ingress if the server's policies did.
    pub direction: Direction,
    /// True if a log rule reported the packet. The packet may then have been either allowed or denied.
    pub is_logged: bool,
    pub source: IpAddr,
    /// The destination address, after any NAT that was applied before policy evaluation.
    pub destination: IpAddr,
    /// The IANA protocol number, such as 6 for TCP.
    pub protocol: u8,
    /// `None` if the protocol has no ports.
    pub source_port: Option<u16>,
    pub destination_port: Option<u16>,
    /// The type of an ICMP or ICMPv6 message.
    pub icmp_type: Option<u8>,
    /// The packet's length in bytes according to its IP header, or 0 if the header does not give it.
    pub length: u32,
}

/// An established connection: both ends have sent packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Connection {
    /// The IANA protocol number, such as 6 for TCP.
    pub protocol: u8,
    /// The end that opened the connection.
    pub client: SocketAddr,
    /// The end that replies. This is its real address, after all NAT.
    pub server: SocketAddr,
}
