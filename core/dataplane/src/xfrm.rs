//! IPsec between nodes as rows: XFRM states and policies (ip-xfrm(8)).
//!
//! A state holds the key for one direction between two nodes. A policy has the kernel encrypt what a tunnel of this node
//! sends to a peer. It names two addresses and a UDP port and nothing else, so that SSH and the cluster's store never
//! depend on it.

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;

/// The request id of our states and policies, by which they are known as ours (`reqid` of ip-xfrm(8)).
pub const XFRM_REQID: u32 = 0x7a71_0001;

/// The lowest SPI that may be used (RFC 4303, section 2.1).
pub(crate) const LEAST_SPI: u32 = 256;

/// A key of AES-256-GCM for ESP: 32 bytes of key and 4 of salt (RFC 4106, section 8.1). Nothing prints or serializes it.
#[derive(Clone, PartialEq, Eq)]
pub struct EspKey([u8; 36]);

impl EspKey {
    /// The key made of these bytes.
    pub const fn new(bytes: [u8; 36]) -> EspKey {
        EspKey(bytes)
    }

    /// Its bytes, for the kernel.
    pub const fn bytes(&self) -> &[u8; 36] {
        &self.0
    }
}

impl fmt::Debug for EspKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EspKey(secret)")
    }
}

/// A kernel object of IPsec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum XfrmRow {
    /// A key for one direction.
    State(XfrmState),
    /// Packets that have to be encrypted.
    Policy(XfrmPolicy),
}

/// A security association of ESP in transport mode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct XfrmState {
    /// The node that encrypts.
    pub source: IpAddr,
    /// The node that decrypts, and that chose the SPI.
    pub destination: IpAddr,
    /// The number by which the destination finds the key. New keys have a new one.
    pub spi: u32,
    /// Only needed to create the state. None for a state that was read from the kernel.
    #[serde(skip)]
    pub key: Option<EspKey>,
}

/// UDP packets that leave this node only under ESP. While there is no state for them, the kernel drops them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct XfrmPolicy {
    /// This node.
    pub source: IpAddr,
    /// The peer.
    pub destination: IpAddr,
    /// The destination port.
    pub port: u16,
}

/// What tells such an object from others. States come before the policies that need them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum XfrmKey {
    /// A state, by its destination and SPI. The kernel does not look at the source (net/xfrm/xfrm_state.c,
    /// `__xfrm_state_lookup`).
    State(IpAddr, u32),
    /// A policy, by its selector: source, destination and port.
    Policy(IpAddr, IpAddr, u16),
}

impl XfrmRow {
    /// Its key.
    pub const fn key(&self) -> XfrmKey {
        match self {
            XfrmRow::State(row) => XfrmKey::State(row.destination, row.spi),
            XfrmRow::Policy(row) => XfrmKey::Policy(row.source, row.destination, row.port),
        }
    }

    /// The nodes that send and receive.
    pub const fn ends(&self) -> (IpAddr, IpAddr) {
        match self {
            XfrmRow::State(row) => (row.source, row.destination),
            XfrmRow::Policy(row) => (row.source, row.destination),
        }
    }

    /// Whether it could be created. The key of a state that a previous agent created is not known.
    pub(crate) const fn can_be_made(&self) -> bool {
        match self {
            XfrmRow::State(row) => row.key.is_some(),
            XfrmRow::Policy(_) => true,
        }
    }

    /// The same as the kernel reports it.
    pub(crate) fn without_key(&self) -> XfrmRow {
        match self {
            XfrmRow::State(row) => XfrmRow::State(XfrmState { key: None, ..row.clone() }),
            XfrmRow::Policy(_) => self.clone(),
        }
    }

    /// Whether the kernel has what is wanted. Keys are not compared: each has an SPI of its own, and a locked-down kernel
    /// hides them (`LOCKDOWN_XFRM_SECRET`).
    pub(crate) fn matches(&self, found: &XfrmRow) -> bool {
        self.key() == found.key() && self.ends() == found.ends()
    }
}

impl fmt::Display for XfrmRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            XfrmRow::State(XfrmState { source, destination, spi, .. }) => {
                write!(f, "xfrm state src {source} dst {destination} proto esp spi {spi:#010x}")
            }
            XfrmRow::Policy(XfrmPolicy { source, destination, port }) => {
                write!(f, "xfrm policy src {source} dst {destination} proto udp dport {port} dir out")
            }
        }
    }
}
