//! Address and address range types that work for both IPv4 and IPv6.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::name::shorten;
use crate::{NodeId, NodeName};

/// An error from parsing or validating an address, range or identifier.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AddressError {
    /// The text does not have the form `ADDRESS/LENGTH`.
    #[error(
        "{text:?} is not an address range: write ADDRESS/LENGTH, as in 10.244.0.0/16 or fd00:10:244::/56"
    )]
    Cidr {
        /// The rejected text, truncated.
        text: String,
    },
    /// The text has the form `FIRST-LAST`.
    #[error("{text:?} is not of the form ADDRESS/LENGTH: write it as {parts}")]
    Range { text: String, parts: String },
    /// Host bits (the bits after the prefix) are set.
    #[error("{given} has host bits set: write {network}")]
    HostBits {
        /// The range as given.
        given: IpNet,
        /// The range with its host bits cleared, which is probably what the user meant.
        network: IpNet,
    },
    /// Not a MAC address.
    #[error("{text:?} is not a MAC address: write six hexadecimal bytes, as in 02:00:5e:10:00:01")]
    Mac {
        /// The rejected text, truncated.
        text: String,
    },
    /// A VNI out of range.
    #[error("{0} is not a VXLAN network identifier: expected 1 to 16777215 (RFC 7348)")]
    Vni(u32),
    /// An MTU out of range.
    #[error("{0} is not an MTU: expected 576 to 65535 bytes, and at least 1280 where IPv6 is used")]
    Mtu(u32),
}

/// An address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// Internet Protocol version 4.
    Ipv4,
    /// Internet Protocol version 6.
    Ipv6,
}

impl Family {
    /// Both families, IPv4 first.
    pub const ALL: [Family; 2] = [Family::Ipv4, Family::Ipv6];

    /// Returns the family of an address.
    pub const fn of(address: IpAddr) -> Family {
        match address {
            IpAddr::V4(_) => Family::Ipv4,
            IpAddr::V6(_) => Family::Ipv6,
        }
    }

    /// Returns `ipv4` or `ipv6`, as in the names of sets and the labels of metrics.
    pub const fn lowercase(self) -> &'static str {
        match self {
            Family::Ipv4 => "ipv4",
            Family::Ipv6 => "ipv6",
        }
    }

    /// Returns the number of bits in an address: 32 or 128.
    pub const fn bits(self) -> u8 {
        match self {
            Family::Ipv4 => 32,
            Family::Ipv6 => 128,
        }
    }

    /// Returns the bytes that VXLAN adds to a packet on an underlay of this family: 50 or 70, for the outer IP, UDP, VXLAN and
    /// inner Ethernet headers (RFC 7348, section 5).
    pub const fn vxlan_overhead(self) -> u32 {
        match self {
            Family::Ipv4 => 50,
            Family::Ipv6 => 70,
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Family::Ipv4 => "ipv4",
            Family::Ipv6 => "ipv6",
        })
    }
}

/// An address range in CIDR notation. All host bits are zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cidr(IpNet);

impl Cidr {
    /// Parses `FIRST-LAST` into the fewest prefixes that cover exactly these addresses.
    pub fn split_range(text: &str) -> Option<Vec<Cidr>> {
        let (first, last) = text.split_once('-')?;
        let parts: ipnet::IpSubnets = match (first.trim().parse().ok()?, last.trim().parse().ok()?) {
            (IpAddr::V4(first), IpAddr::V4(last)) if first <= last => {
                ipnet::Ipv4Subnets::new(first, last, 0).into()
            }
            (IpAddr::V6(first), IpAddr::V6(last)) if first <= last => {
                ipnet::Ipv6Subnets::new(first, last, 0).into()
            }
            _ => return None,
        };
        Some(parts.map(Cidr).collect())
    }

    /// Returns the range with prefix length `length` that contains `address`, or `None` if `length` is too large for the
    /// family.
    pub fn containing(address: IpAddr, length: u8) -> Option<Cidr> {
        IpNet::new(address, length).ok().map(|net| Cidr(net.trunc()))
    }

    /// Returns the /32 or /128 range that contains only `address`.
    pub fn host(address: IpAddr) -> Cidr {
        Cidr(IpNet::from(address))
    }

    /// Returns the range of all addresses of a family (`0.0.0.0/0` or `::/0`), which is the destination of a default route.
    pub fn everything(family: Family) -> Cidr {
        match family {
            Family::Ipv4 => Cidr(IpNet::V4(ipnet::Ipv4Net::default())),
            Family::Ipv6 => Cidr(IpNet::V6(ipnet::Ipv6Net::default())),
        }
    }

    /// Returns the range of multicast addresses (RFC 5771 and RFC 4291).
    pub fn multicast(family: Family) -> Cidr {
        let (first, length) = match family {
            Family::Ipv4 => (IpAddr::from([224, 0, 0, 0]), 4),
            Family::Ipv6 => (IpAddr::from([0xff00, 0, 0, 0, 0, 0, 0, 0]), 8),
        };
        Cidr::containing(first, length).unwrap_or_else(|| Cidr::host(first))
    }

    pub fn family(&self) -> Family {
        Family::of(self.0.network())
    }

    /// Returns the first address of the range.
    pub fn first(&self) -> IpAddr {
        self.0.network()
    }

    /// Returns the last address of the range.
    pub fn last(&self) -> IpAddr {
        self.0.broadcast()
    }

    /// Returns the range from `first` to `last`, or `None` if no single prefix covers exactly these addresses.
    pub fn between(first: IpAddr, last: IpAddr) -> Option<Cidr> {
        let family = Family::of(first);
        let inside = to_number(last).checked_sub(to_number(first)).filter(|_| Family::of(last) == family)?;
        let bits = u8::try_from(128 - inside.leading_zeros()).ok()?;
        let range = Cidr::containing(first, family.bits().checked_sub(bits)?)?;
        (range.first() == first && range.last() == last).then_some(range)
    }

    /// Returns the prefix length in bits.
    pub fn length(&self) -> u8 {
        self.0.prefix_len()
    }

    /// Returns the number of addresses in the range. For `::/0`, returns `u128::MAX` instead of 2^128.
    pub fn size(&self) -> u128 {
        ones(self.family().bits() - self.length()).saturating_add(1)
    }

    /// Returns the address at a zero-based position, or `None` if the position is past the end of the range.
    pub fn nth(&self, position: u128) -> Option<IpAddr> {
        if position > ones(self.family().bits() - self.length()) {
            return None;
        }
        Some(from_number(self.family(), to_number(self.first()).checked_add(position)?))
    }

    /// Returns the zero-based position of an address, or `None` if the address is outside the range.
    pub fn position(&self, address: IpAddr) -> Option<u128> {
        self.contains(address).then(|| to_number(address).wrapping_sub(to_number(self.first())))
    }

    /// Returns true if the address is in the range.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }

    /// Returns true if this range contains all of `other`.
    pub fn covers(&self, other: &Cidr) -> bool {
        self.family() == other.family() && self.length() <= other.length() && self.contains(other.first())
    }

    /// Returns true if the ranges share an address.
    pub fn overlaps(&self, other: &Cidr) -> bool {
        self.covers(other) || other.covers(self)
    }

    /// Splits the range into subnets with prefix length `length`, and returns the subnet at a zero-based position, if there is
    /// one.
    pub fn part(&self, length: u8, position: u128) -> Option<Cidr> {
        let host_bits = self.family().bits().checked_sub(length)?;
        if position > ones(length.checked_sub(self.length())?) {
            return None;
        }
        // The shift overflows only if the subnet is `::/0` itself, whose offset is 0.
        let offset = position.checked_shl(u32::from(host_bits)).unwrap_or(0);
        let first = from_number(self.family(), to_number(self.first()).checked_add(offset)?);
        Cidr::containing(first, length)
    }

    /// Returns the number of subnets with prefix length `length`, or 0 if such a subnet would be larger than this range.
    /// Returns `u128::MAX` instead of 2^128.
    pub fn parts(&self, length: u8) -> u128 {
        match length.checked_sub(self.length()) {
            Some(bits) if length <= self.family().bits() => ones(bits).saturating_add(1),
            _ => 0,
        }
    }

    /// Merges `ranges` into the shortest sorted list of ranges that covers exactly the same addresses.
    pub fn aggregate(ranges: impl IntoIterator<Item = Cidr>) -> Vec<Cidr> {
        let nets: Vec<IpNet> = ranges.into_iter().map(|range| range.0).collect();
        let mut fewest: Vec<Cidr> = IpNet::aggregate(&nets).into_iter().map(Cidr).collect();
        fewest.sort();
        fewest
    }

    /// Returns the parts of this range that overlap none of the `taken` ranges.
    pub fn without(self, taken: &[Cidr]) -> Vec<Cidr> {
        let taken: Vec<Cidr> = taken.iter().copied().filter(|other| other.overlaps(&self)).collect();
        if taken.is_empty() {
            return vec![self];
        }
        if taken.iter().any(|other| other.covers(&self)) {
            return Vec::new();
        }
        let halves = [0, 1].map(|half| self.part(self.length() + 1, half));
        halves.into_iter().flatten().flat_map(|half| half.without(&taken)).collect()
    }

    /// Returns the addresses that both ranges have.
    pub fn intersection(self, other: Cidr) -> Option<Cidr> {
        self.overlaps(&other).then(|| if self.covers(&other) { other } else { self })
    }

    /// Removes from each range the addresses of the ranges before it.
    pub fn first_matches<T: Clone>(ranges: impl IntoIterator<Item = (Cidr, T)>) -> Vec<(Cidr, T)> {
        let mut taken = Vec::new();
        let mut parts = Vec::new();
        for (range, value) in ranges {
            parts.extend(range.without(&taken).into_iter().map(|part| (part, value.clone())));
            taken.push(range);
        }
        parts
    }

    /// Returns the range as an `IpNet`, for use in wire formats.
    pub fn net(&self) -> IpNet {
        self.0
    }
}

/// Returns a number with the lowest `bits` bits set. `bits` must be at most 128.
fn ones(bits: u8) -> u128 {
    u128::MAX.checked_shr(128 - u32::from(bits)).unwrap_or(0)
}

fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(u32::from(v4)),
        IpAddr::V6(v6) => u128::from(v6),
    }
}

fn from_number(family: Family, number: u128) -> IpAddr {
    match family {
        // The cast is lossless, because an address within an IPv4 range fits in 32 bits.
        Family::Ipv4 => IpAddr::V4((number as u32).into()),
        Family::Ipv6 => IpAddr::V6(number.into()),
    }
}

impl TryFrom<IpNet> for Cidr {
    type Error = AddressError;
    fn try_from(given: IpNet) -> Result<Self, AddressError> {
        let network = given.trunc();
        if network == given { Ok(Cidr(given)) } else { Err(AddressError::HostBits { given, network }) }
    }
}

impl FromStr for Cidr {
    type Err = AddressError;
    fn from_str(text: &str) -> Result<Self, AddressError> {
        if let Some(parts) = Cidr::split_range(text) {
            let parts: Vec<String> = parts.iter().map(Cidr::to_string).collect();
            return Err(AddressError::Range { text: shorten(text), parts: parts.join(", ") });
        }
        let net: IpNet = text.parse().map_err(|_| AddressError::Cidr { text: shorten(text) })?;
        net.try_into()
    }
}

/// An address with the prefix length of its subnet, as assigned to an interface: `10.244.1.1/24`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InterfaceAddress(IpNet);

impl InterfaceAddress {
    /// Returns `address` with prefix length `length`, or `None` if `length` is too large for the family.
    pub fn new(address: IpAddr, length: u8) -> Option<Self> {
        IpNet::new(address, length).ok().map(Self)
    }

    /// Returns `address` with prefix length 32 or 128.
    pub fn host(address: IpAddr) -> Self {
        Self(IpNet::from(address))
    }

    pub fn address(&self) -> IpAddr {
        self.0.addr()
    }

    /// Returns the prefix length in bits.
    pub fn length(&self) -> u8 {
        self.0.prefix_len()
    }

    pub fn family(&self) -> Family {
        Family::of(self.0.addr())
    }

    /// Returns the subnet that contains the address.
    pub fn network(&self) -> Cidr {
        Cidr(self.0.trunc())
    }
}

impl FromStr for InterfaceAddress {
    type Err = AddressError;
    fn from_str(text: &str) -> Result<Self, AddressError> {
        text.parse().map(Self).map_err(|_| AddressError::Cidr { text: shorten(text) })
    }
}

/// Implements string conversion and formatting for the two types that wrap an `IpNet`.
macro_rules! net_text {
    ($($name:ident)*) => {$(
        impl TryFrom<String> for $name {
            type Error = AddressError;
            fn try_from(text: String) -> Result<Self, AddressError> {
                text.parse()
            }
        }
        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.to_string()
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0.to_string())
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    )*};
}
net_text!(Cidr InterfaceAddress);

/// An Ethernet address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Mac([u8; 6]);

impl Mac {
    /// Returns the IPv6 link-local address that is derived from this address (RFC 4291, appendix A).
    pub fn link_local(self) -> IpAddr {
        let [a, b, c, d, e, f] = self.bytes();
        let interface = u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
        IpAddr::V6((0xfe80_u128 << 112 | u128::from(interface)).into())
    }

    /// The gateway's MAC address in a layer 2 segment that spans all nodes. Every node's bridge has it, so that a pod can move
    /// between nodes. After the locally administered prefix 0x02, the bytes spell `tart`.
    pub const GATEWAY: Mac = Mac([0x02, 0x74, 0x61, 0x72, 0x74, 0x01]);

    /// Returns true if an interface can have this address: it is neither zero nor multicast (IEEE 802, section 8.2).
    pub const fn is_unicast(&self) -> bool {
        let [first, b, c, d, e, f] = self.bytes();
        first & 1 == 0 && (first | b | c | d | e | f) != 0
    }

    pub const fn from_bytes(bytes: [u8; 6]) -> Mac {
        Mac(bytes)
    }

    pub const fn bytes(&self) -> [u8; 6] {
        self.0
    }

    /// Returns a unicast, locally administered address (IEEE 802, section 8.2) made from 46 bits of `seed`.
    pub const fn local(seed: [u8; 6]) -> Mac {
        let [a, b, c, d, e, f] = seed;
        Mac([a & 0xfc | 0x02, b, c, d, e, f])
    }

    /// Returns the MAC address of a node's VXLAN devices. Peers derive it from the node's ID, so it does not need to be
    /// published.
    pub const fn of_node(id: &NodeId) -> Mac {
        let [a, b, c, d, e, f, ..] = *id.bytes();
        Mac::local([a, b, c, d, e, f])
    }

    /// Returns the MAC address of a node's bridge with the given number, as a 64-bit FNV-1a hash. Pods cache it as their
    /// gateway's address, so it is derived from the node's name, which stays the same even if the node's disk is lost.
    pub fn of_bridge(node: &NodeName, number: u32) -> Mac {
        let bytes = node.as_str().bytes().chain(number.to_be_bytes());
        let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        let [_, _, a, b, c, d, e, f] = hash.to_be_bytes();
        Mac::local([a, b, c, d, e, f])
    }
}

impl FromStr for Mac {
    type Err = AddressError;
    fn from_str(text: &str) -> Result<Self, AddressError> {
        let refused = || AddressError::Mac { text: shorten(text) };
        let mut bytes = [0u8; 6];
        let mut parts = text.split(':');
        for byte in &mut bytes {
            // Check the digits first, because `from_str_radix` accepts a leading `+`.
            let is_byte = |part: &&str| part.len() == 2 && part.bytes().all(|b| b.is_ascii_hexdigit());
            let part = parts.next().filter(is_byte).ok_or_else(refused)?;
            *byte = u8::from_str_radix(part, 16).map_err(|_| refused())?;
        }
        if parts.next().is_none() { Ok(Mac(bytes)) } else { Err(refused()) }
    }
}

impl TryFrom<String> for Mac {
    type Error = AddressError;
    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<Mac> for String {
    fn from(mac: Mac) -> String {
        mac.to_string()
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A VXLAN network identifier: 1 to 2^24-1 (RFC 7348).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Vni(u32);

impl Vni {
    /// The default VNI of a network, as in flannel.
    pub const ONE: Vni = Vni(1);
}

impl TryFrom<u32> for Vni {
    type Error = AddressError;
    fn try_from(number: u32) -> Result<Self, AddressError> {
        if (1..1 << 24).contains(&number) { Ok(Vni(number)) } else { Err(AddressError::Vni(number)) }
    }
}

impl From<Vni> for u32 {
    fn from(vni: Vni) -> u32 {
        vni.0
    }
}

impl fmt::Display for Vni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A link's maximum transmission unit in bytes: 576 to 65535.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Mtu(u32);

impl Mtu {
    /// The smallest MTU that a link with IPv6 may have (RFC 8200, section 5).
    pub const IPV6_MIN: Mtu = Mtu(1280);
    /// The standard Ethernet MTU (RFC 894).
    pub const ETHERNET: Mtu = Mtu(1500);

    /// Returns this MTU minus `bytes` of encapsulation overhead, but at least 576.
    pub fn less(self, bytes: u32) -> Mtu {
        Mtu(self.0.saturating_sub(bytes).max(576))
    }
}

impl TryFrom<u32> for Mtu {
    type Error = AddressError;
    fn try_from(bytes: u32) -> Result<Self, AddressError> {
        if (576..=65535).contains(&bytes) { Ok(Mtu(bytes)) } else { Err(AddressError::Mtu(bytes)) }
    }
}

impl From<Mtu> for u32 {
    fn from(mtu: Mtu) -> u32 {
        mtu.0
    }
}

impl fmt::Display for Mtu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A TCP or UDP port, never 0.
pub type Port = std::num::NonZeroU16;
