//! The wire format of prefixes (NLRI; RFC 4271, section 4.3): a length in bits, followed by only as many address bytes as that
//! length needs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tartan_model::{Cidr, Family};

use crate::wire::Reader;

/// A route as identified in an UPDATE message (NLRI).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nlri {
    /// The destination prefix.
    pub prefix: Cidr,
    /// Identifies one of the peer's paths to the prefix (RFC 7911). 0 if the peer announces only one path.
    pub path_id: u32,
}

/// Parses routes until the end of the input. Returns `None` if a prefix is truncated or longer than an address. Bits after the
/// prefix length are ignored.
pub(crate) fn read_all(family: Family, mut reader: Reader<'_>, has_path_ids: bool) -> Option<Vec<Nlri>> {
    let mut routes = Vec::new();
    while !reader.is_empty() {
        let path_id = if has_path_ids { reader.u32()? } else { 0 };
        let length = reader.u8().filter(|length| *length <= family.bits())?;
        let bytes = reader.take(usize::from(length).div_ceil(8))?;
        let mut octets = [0; 16];
        octets.get_mut(..bytes.len())?.copy_from_slice(bytes);
        let address = match family {
            Family::Ipv4 => IpAddr::V4(Ipv4Addr::from(*octets.first_chunk::<4>()?)),
            Family::Ipv6 => IpAddr::V6(Ipv6Addr::from(octets)),
        };
        routes.push(Nlri { prefix: Cidr::containing(address, length)?, path_id });
    }
    Some(routes)
}

/// Encodes a prefix.
pub(crate) fn write(prefix: &Cidr, bytes: &mut Vec<u8>) {
    let needed = usize::from(prefix.length()).div_ceil(8);
    bytes.push(prefix.length());
    match prefix.first() {
        IpAddr::V4(address) => bytes.extend(address.octets().into_iter().take(needed)),
        IpAddr::V6(address) => bytes.extend(address.octets().into_iter().take(needed)),
    }
}

/// Returns the encoded size of a prefix, in bytes.
pub(crate) fn size(prefix: &Cidr) -> usize {
    1 + usize::from(prefix.length()).div_ceil(8)
}
