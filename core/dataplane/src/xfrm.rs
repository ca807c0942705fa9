//! IPsec between nodes: XFRM states and policies (ip-xfrm(8)).
//!
//! A state holds the key for one direction between two nodes. A policy makes the kernel encrypt the tunnel traffic from
//! this node to a peer. It matches only two addresses and a UDP port, so that SSH and access to the cluster's store
//! never depend on IPsec.

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;

/// The request ID that marks IPsec states and policies as Tartan's (`reqid` in ip-xfrm(8)).
pub const XFRM_REQID: u32 = 0x7a71_0001;

/// The lowest SPI that may be used (RFC 4303, section 2.1).
pub(crate) const MIN_SPI: u32 = 256;

/// An AES-256-GCM key for ESP: 32 bytes of key and 4 bytes of salt (RFC 4106, section 8.1). It is never printed or
/// serialized.
#[derive(Clone, PartialEq, Eq)]
pub struct EspKey([u8; 36]);

impl EspKey {
    pub const fn new(bytes: [u8; 36]) -> EspKey {
        EspKey(bytes)
    }

    /// Returns the secret bytes, to be passed to the kernel.
    pub const fn bytes(&self) -> &[u8; 36] {
        &self.0
    }
}

impl fmt::Debug for EspKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EspKey(secret)")
    }
}

/// An IPsec object in the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum XfrmRow {
    /// A key for one direction.
    State(XfrmState),
    /// A selector for packets that must be encrypted.
    Policy(XfrmPolicy),
}

/// An ESP security association in transport mode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct XfrmState {
    /// The node that encrypts.
    pub source: IpAddr,
    /// The node that decrypts, and that chose the SPI.
    pub destination: IpAddr,
    /// The Security Parameters Index, which the destination uses to look up the key. Each new key has a new SPI.
    pub spi: u32,
    /// The encryption key, which is only needed to create the state. `None` for a state that was read from the kernel.
    #[serde(skip)]
    pub key: Option<EspKey>,
}

/// A policy that requires ESP for outgoing UDP packets. The kernel drops these packets while no matching state exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct XfrmPolicy {
    /// This node.
    pub source: IpAddr,
    /// The peer.
    pub destination: IpAddr,
    /// The destination port.
    pub port: u16,
}

/// The unique identifier of an IPsec object. States sort before the policies that need them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum XfrmKey {
    /// A state's destination and SPI. The kernel's lookup ignores the source (net/xfrm/xfrm_state.c,
    /// `__xfrm_state_lookup`).
    State(IpAddr, u32),
    /// A policy's selector: source, destination and port.
    Policy(IpAddr, IpAddr, u16),
}

impl XfrmRow {
    /// Returns the IPsec object's identifier, not its encryption key.
    pub const fn key(&self) -> XfrmKey {
        match self {
            XfrmRow::State(row) => XfrmKey::State(row.destination, row.spi),
            XfrmRow::Policy(row) => XfrmKey::Policy(row.source, row.destination, row.port),
        }
    }

    /// Returns the source and destination addresses.
    pub const fn ends(&self) -> (IpAddr, IpAddr) {
        match self {
            XfrmRow::State(row) => (row.source, row.destination),
            XfrmRow::Policy(row) => (row.source, row.destination),
        }
    }

    /// Returns true if the IPsec object can be created. A previous agent's state cannot, because its key is unknown.
    pub(crate) const fn can_be_created(&self) -> bool {
        match self {
            XfrmRow::State(row) => row.key.is_some(),
            XfrmRow::Policy(_) => true,
        }
    }

    /// Returns the IPsec object without its encryption key, as it is when read from the kernel.
    pub(crate) fn without_key(&self) -> XfrmRow {
        match self {
            XfrmRow::State(row) => XfrmRow::State(XfrmState { key: None, ..row.clone() }),
            XfrmRow::Policy(_) => self.clone(),
        }
    }

    /// Returns true if the observed IPsec object `found` satisfies this one. Encryption keys are not compared: each has
    /// a unique SPI, and a locked-down kernel hides them (`LOCKDOWN_XFRM_SECRET`).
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
