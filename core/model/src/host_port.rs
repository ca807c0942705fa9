//! Host ports: ports of a node that are forwarded to a pod.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{Family, Port};

/// Maximum number of host ports of one pod. It is high because runtimes expand a published port range into single ports.
pub const MAX_HOST_PORTS: usize = 4096;

/// A transport protocol that has port numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    pub const ALL: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

    /// Returns the IP protocol number (IANA, Protocol Numbers).
    pub const fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
            Protocol::Sctp => 132,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        })
    }
}

/// A port of a node that is forwarded to a port of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostPort {
    pub protocol: Protocol,
    /// The node's port.
    pub port: Port,
    /// The node address on which the port is published. `0.0.0.0` or `::` means all addresses of that family, and `None` means
    /// all addresses of both families.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The pod's port.
    pub to: Port,
}

impl HostPort {
    /// Returns true if the port is published on addresses of `family`.
    pub fn is_of(&self, family: Family) -> bool {
        self.address.is_none_or(|address| Family::of(address) == family)
    }

    /// Returns the one address on which the port is published, or `None` if it is published on a wildcard address.
    pub fn single_address(&self) -> Option<IpAddr> {
        self.address.filter(|address| !address.is_unspecified())
    }

    /// Returns true if a packet could match both host ports.
    pub fn overlaps(&self, other: &HostPort) -> bool {
        let is_apart = match (self.single_address(), other.single_address()) {
            (Some(one), Some(other)) => one != other,
            _ => !Family::ALL.into_iter().any(|family| self.is_of(family) && other.is_of(family)),
        };
        (self.protocol, self.port) == (other.protocol, other.port) && !is_apart
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "{address} port {}/{}", self.port, self.protocol),
            None => write!(f, "port {}/{}", self.port, self.protocol),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_overlap_where_a_packet_could_be_for_both() {
        let port = |address: &str| HostPort {
            protocol: Protocol::Tcp,
            port: Port::new(8080).unwrap(),
            address: address.parse().ok(),
            to: Port::new(80).unwrap(),
        };
        for (one, other, overlaps) in [
            ("", "", true),
            ("", "192.0.2.1", true),
            ("", "::", true),
            ("0.0.0.0", "192.0.2.1", true),
            ("0.0.0.0", "2001:db8::1", false),
            ("0.0.0.0", "::", false),
            ("192.0.2.1", "192.0.2.1", true),
            ("192.0.2.1", "127.0.0.1", false),
        ] {
            assert_eq!(port(one).overlaps(&port(other)), overlaps, "{one} {other}");
            assert_eq!(port(other).overlaps(&port(one)), overlaps, "{other} {one}");
        }
        assert!(!port("").overlaps(&HostPort { protocol: Protocol::Udp, ..port("") }));
        assert!(!port("").overlaps(&HostPort { port: Port::new(8081).unwrap(), ..port("") }));
    }
}
