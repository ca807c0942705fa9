//! The addresses, protocol and ports of a connection that is evaluated against policies.

use std::net::IpAddr;

use tartan_api::explain::Explain;

use crate::ports::{ECHO, ICMP};

/// Client port to assume if the user gives none. It lies in Linux's default ephemeral range, 32768 to 60999
/// (`ip_local_port_range`).
pub const DEFAULT_CLIENT_PORT: u16 = 40_000;

/// The 5-tuple of a connection to evaluate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Flow {
    pub client: IpAddr,
    /// The server's address after all NAT.
    pub server: IpAddr,
    /// IP protocol number (IANA).
    pub protocol: u8,
    /// The server's port. For ICMP, `type * 256 + code`. Zero for other protocols without ports.
    pub port: u16,
    pub client_port: u16,
}

impl Flow {
    /// Builds the flow for a user's explain query, given the resolved client and server addresses.
    pub fn from_query(query: &Explain, client: IpAddr, server: IpAddr) -> Flow {
        let client_port = query.source_port.unwrap_or(DEFAULT_CLIENT_PORT);
        let protocol = query.protocol.0;
        if !ICMP.contains(&protocol) {
            return Flow { client, server, protocol, port: query.port, client_port };
        }
        // Use ICMP or ICMPv6 according to the address family, whichever the query named.
        let ([icmp, icmpv6], [echo, echo_v6]) = (ICMP, ECHO);
        let (protocol, echo) = if server.is_ipv4() { (icmp, echo) } else { (icmpv6, echo_v6) };
        let (kind, code) = query.icmp.unwrap_or((echo, 0));
        Flow { client, server, protocol, port: u16::from_be_bytes([kind, code]), client_port }
    }
}
