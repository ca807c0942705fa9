//! IP protocol numbers.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// An IP protocol number, as assigned by IANA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolNumber(pub u8);

/// The error for text that is neither the name nor the number of a protocol.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0:?} is not a protocol: write tcp, udp, sctp, icmp or a number from 0 to 255")]
pub struct InvalidProtocol(String);

const PROTOCOLS: [(&str, u8); 5] = [("tcp", 6), ("udp", 17), ("sctp", 132), ("icmp", 1), ("icmpv6", 58)];

impl FromStr for ProtocolNumber {
    type Err = InvalidProtocol;
    fn from_str(text: &str) -> Result<ProtocolNumber, InvalidProtocol> {
        let named = PROTOCOLS.iter().find(|(name, _)| text.eq_ignore_ascii_case(name));
        let number = named.map(|(_, number)| *number).or_else(|| text.parse().ok());
        number.map(ProtocolNumber).ok_or_else(|| InvalidProtocol(text.chars().take(80).collect()))
    }
}

impl ProtocolNumber {
    /// The Transmission Control Protocol.
    pub const TCP: ProtocolNumber = ProtocolNumber(6);
    /// The User Datagram Protocol.
    pub const UDP: ProtocolNumber = ProtocolNumber(17);

    /// Returns the name of the protocol, or its number if it has no name here.
    pub fn word(self) -> String {
        let named = PROTOCOLS.iter().find(|(_, number)| *number == self.0);
        named.map_or_else(|| self.0.to_string(), |(name, _)| (*name).into())
    }

    /// Returns true for TCP, UDP and SCTP.
    pub fn has_ports(self) -> bool {
        [6, 17, 132].contains(&self.0)
    }
}

impl fmt::Display for ProtocolNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match PROTOCOLS.iter().find(|(_, number)| *number == self.0) {
            Some((name, _)) => f.write_str(name),
            None => write!(f, "protocol {}", self.0),
        }
    }
}
