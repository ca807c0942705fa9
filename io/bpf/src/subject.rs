//! The addresses and links whose cached flows can be invalidated selectively (changes.h).

use std::net::IpAddr;

use tartan_model::Mac;

/// The size of the map `changes`, as a power of two.
const SUBJECT_BITS: u32 = 14;

/// An address or link whose cached flows can be invalidated. Subjects with the same hash are invalidated together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The flows from or to an address, before or after NAT.
    Address(IpAddr),
    /// The flows that arrive or leave on the pod's link with this index.
    Link(u32),
    /// The flows that arrive from a MAC address, or are forwarded to it, also in an outer header.
    Mac(Mac),
}

impl Subject {
    /// Returns the subject's key in the map `changes`, as `has_changed` computes it.
    pub(crate) fn slot(self) -> u32 {
        const MIX: u64 = 0x9e37_79b9_7f4a_7c15;
        let (first, second) = match self {
            Subject::Address(IpAddr::V4(address)) => {
                let [a, b, c, d] = address.octets();
                (u64::from_ne_bytes([a, b, c, d, 0, 0, 0, 0]), 0)
            }
            Subject::Address(IpAddr::V6(address)) => {
                let word = |half: u128| u64::from_ne_bytes((half as u64).to_be_bytes());
                (word(address.to_bits() >> 64), word(address.to_bits()))
            }
            Subject::Link(index) => (index.into(), 1),
            Subject::Mac(mac) => {
                let [a, b, c, d, e, f] = mac.bytes();
                let part = |bytes| u64::from(u16::from_ne_bytes(bytes));
                (part([a, b]) | part([c, d]) << 16 | part([e, f]) << 32, 2)
            }
        };
        let hash = first.wrapping_mul(MIX) ^ second;
        ((hash ^ hash >> 32).wrapping_mul(MIX) >> (u64::BITS - SUBJECT_BITS)) as u32
    }
}
