//! Path attributes of an UPDATE message (RFC 4271, section 5), with the error handling of RFC 7606.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::Asn;
use crate::wire::{Reader, byte, two_bytes};

/// The ORIGIN attribute. Lower values are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Origin {
    /// The route originated inside its AS.
    Igp,
    /// The route was learned through the obsolete EGP protocol.
    Egp,
    /// The route was learned in another way, for example from a static route.
    Incomplete,
}

/// A segment of the AS_PATH attribute.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Segment {
    /// AS_SEQUENCE: an ordered list of the ASes that the route has traversed.
    Sequence(Vec<Asn>),
    /// AS_SET: an unordered set of ASes, which results from route aggregation.
    Set(Vec<Asn>),
    /// AS_CONFED_SEQUENCE: an ordered list of member ASes of the local confederation (RFC 5065).
    ConfedSequence(Vec<Asn>),
    /// AS_CONFED_SET: an unordered set of member ASes of the local confederation.
    ConfedSet(Vec<Asn>),
}

/// A standard BGP community: a route tag of two 16-bit numbers (RFC 1997).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Community(pub u32);

/// A large BGP community: a route tag of three 32-bit numbers (RFC 8092).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LargeCommunity(pub [u32; 3]);

/// A standard or a large community.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AnyCommunity {
    /// A standard community (RFC 1997).
    Plain(Community),
    /// A large community (RFC 8092).
    Large(LargeCommunity),
}

/// The path attributes that the routes of one UPDATE message share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attributes {
    /// ORIGIN: how the originating AS learned the route.
    pub origin: Origin,
    /// AS_PATH: the ASes that the route has traversed, most recent first.
    pub as_path: Vec<Segment>,
    /// Address of the router to which packets are forwarded.
    pub next_hop: IpAddr,
    /// The next hop's IPv6 link-local address, if the peer sent one.
    pub next_hop_on_link: Option<Ipv6Addr>,
    /// MULTI_EXIT_DISC: the neighboring AS's preference among several links to it. The lowest value wins.
    pub med: Option<u32>,
    /// LOCAL_PREF: the local AS's preference for the route. The highest value wins.
    pub local_pref: Option<u32>,
    /// Standard communities (RFC 1997).
    pub communities: Vec<Community>,
    /// Large communities (RFC 8092).
    pub large_communities: Vec<LargeCommunity>,
    /// ORIGINATOR_ID of a reflected route: the ID of the router that first announced it within this AS (RFC 4456).
    pub originator: Option<Ipv4Addr>,
    /// CLUSTER_LIST: the cluster IDs of the route reflectors that the route has passed, most recent first.
    pub clusters: Vec<Ipv4Addr>,
    /// The Only to Customer (OTC) attribute (RFC 9234): the AS that restricted the route to be propagated only to customers.
    pub only_to_customer: Option<Asn>,
    /// Unrecognized optional transitive attributes, as type code and value. They are passed on with the route.
    pub unknown: Vec<(u8, Vec<u8>)>,
}

/// Type codes of path attributes.
pub(crate) mod code {
    pub(crate) const ORIGIN: u8 = 1;
    pub(crate) const AS_PATH: u8 = 2;
    pub(crate) const NEXT_HOP: u8 = 3;
    pub(crate) const MED: u8 = 4;
    pub(crate) const LOCAL_PREF: u8 = 5;
    pub(crate) const ATOMIC_AGGREGATE: u8 = 6;
    pub(crate) const AGGREGATOR: u8 = 7;
    pub(crate) const COMMUNITIES: u8 = 8;
    pub(crate) const ORIGINATOR_ID: u8 = 9;
    pub(crate) const CLUSTER_LIST: u8 = 10;
    pub(crate) const MP_REACH: u8 = 14;
    pub(crate) const MP_UNREACH: u8 = 15;
    pub(crate) const EXTENDED_COMMUNITIES: u8 = 16;
    pub(crate) const AS4_PATH: u8 = 17;
    pub(crate) const AS4_AGGREGATOR: u8 = 18;
    pub(crate) const IPV6_COMMUNITIES: u8 = 25;
    pub(crate) const LARGE_COMMUNITIES: u8 = 32;
    pub(crate) const ONLY_TO_CUSTOMER: u8 = 35;
}

pub(crate) const OPTIONAL: u8 = 0x80;
pub(crate) const TRANSITIVE: u8 = 0x40;
const PARTIAL: u8 = 0x20;
pub(crate) const EXTENDED: u8 = 0x10;

impl Community {
    /// The route will soon be withdrawn, so other routes should be preferred (RFC 8326).
    pub const GRACEFUL_SHUTDOWN: Community = Community(0xffff_0000);
    /// The route must not be advertised outside this AS.
    pub const NO_EXPORT: Community = Community(0xffff_ff01);
    /// The route must not be advertised to any peer.
    pub const NO_ADVERTISE: Community = Community(0xffff_ff02);
    /// The route must not be advertised to external peers, including other member ASes of a confederation.
    pub const NO_EXPORT_SUBCONFED: Community = Community(0xffff_ff03);
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Origin::Igp => "IGP",
            Origin::Egp => "EGP",
            Origin::Incomplete => "incomplete",
        })
    }
}

impl fmt::Display for Community {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.0 >> 16, self.0 & 0xffff)
    }
}

impl fmt::Display for LargeCommunity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c] = self.0;
        write!(f, "{a}:{b}:{c}")
    }
}

impl Segment {
    fn asns(&self) -> &[Asn] {
        let (Segment::Sequence(asns)
        | Segment::Set(asns)
        | Segment::ConfedSequence(asns)
        | Segment::ConfedSet(asns)) = self;
        asns
    }

    /// Returns the segment's type on the wire.
    fn code(&self) -> u8 {
        match self {
            Segment::Set(_) => 1,
            Segment::Sequence(_) => 2,
            Segment::ConfedSequence(_) => 3,
            Segment::ConfedSet(_) => 4,
        }
    }

    /// Returns true if the segment is valid only inside a confederation.
    pub(crate) fn is_confederation(&self) -> bool {
        matches!(self, Segment::ConfedSequence(_) | Segment::ConfedSet(_))
    }

    /// Returns what the segment adds to the path's length. A set counts as one AS, and a confederation's members do not
    /// count (RFC 5065, section 5.3).
    fn length(&self) -> usize {
        match self {
            Segment::Sequence(asns) => asns.len(),
            Segment::Set(_) => 1,
            Segment::ConfedSequence(_) | Segment::ConfedSet(_) => 0,
        }
    }
}

impl Attributes {
    /// The local preference of routes without a LOCAL_PREF attribute.
    const DEFAULT_LOCAL_PREF: u32 = 100;

    /// Returns the attributes of a locally originated route.
    pub fn own(next_hop: IpAddr) -> Attributes {
        Attributes {
            origin: Origin::Igp,
            as_path: Vec::new(),
            next_hop,
            next_hop_on_link: None,
            med: None,
            local_pref: None,
            communities: Vec::new(),
            large_communities: Vec::new(),
            originator: None,
            clusters: Vec::new(),
            only_to_customer: None,
            unknown: Vec::new(),
        }
    }

    /// Returns the route's LOCAL_PREF, or the default if it has none.
    pub fn preference(&self) -> u32 {
        self.local_pref.unwrap_or(Self::DEFAULT_LOCAL_PREF)
    }

    /// Returns true if the route has the GRACEFUL_SHUTDOWN community, but its local preference has not been lowered to 0 yet.
    pub(crate) fn needs_shutdown_preference(&self) -> bool {
        self.preference() > 0 && self.communities.contains(&Community::GRACEFUL_SHUTDOWN)
    }

    /// Returns the length of the AS path, as used in best path selection.
    pub fn path_length(&self) -> usize {
        self.as_path.iter().map(Segment::length).sum()
    }

    /// Returns the ASes in the AS path, most recent first.
    pub fn asns(&self) -> impl Iterator<Item = Asn> {
        self.as_path.iter().flat_map(Segment::asns).copied()
    }

    /// Returns the neighboring AS that announced the route: the first AS in the path outside the confederation.
    pub fn neighbor_as(&self) -> Option<Asn> {
        match self.as_path.iter().find(|segment| !segment.is_confederation())? {
            Segment::Sequence(asns) => asns.first().copied(),
            _ => None,
        }
    }

    /// Prepends an AS to the AS path.
    pub fn prepend(&mut self, asn: Asn) {
        // A segment has at most 255 ASes.
        match self.as_path.first_mut() {
            Some(Segment::Sequence(asns)) if asns.len() < 255 => asns.insert(0, asn),
            _ => self.as_path.insert(0, Segment::Sequence(vec![asn])),
        }
    }

    /// Returns true if the route has this community.
    pub fn has(&self, community: AnyCommunity) -> bool {
        match community {
            AnyCommunity::Plain(plain) => self.communities.contains(&plain),
            AnyCommunity::Large(large) => self.large_communities.contains(&large),
        }
    }

    /// Adds a community, unless the route already has it.
    pub fn add(&mut self, community: AnyCommunity) {
        match community {
            _ if self.has(community) => {}
            AnyCommunity::Plain(plain) => self.communities.push(plain),
            AnyCommunity::Large(large) => self.large_communities.push(large),
        }
    }

    /// Encodes all attributes except the next hop and the multiprotocol route lists, in the order of their type codes.
    pub(crate) fn write(&self, four_byte_as: bool, bytes: &mut Vec<u8>) {
        write(bytes, TRANSITIVE, code::ORIGIN, &[self.origin as u8]);
        write(bytes, TRANSITIVE, code::AS_PATH, &encode_path(self.as_path.iter(), four_byte_as));
        if let Some(med) = self.med {
            write(bytes, OPTIONAL, code::MED, &med.to_be_bytes());
        }
        if let Some(preference) = self.local_pref {
            write(bytes, TRANSITIVE, code::LOCAL_PREF, &preference.to_be_bytes());
        }
        let communities: Vec<u8> = self.communities.iter().flat_map(|one| one.0.to_be_bytes()).collect();
        if !communities.is_empty() {
            write(bytes, OPTIONAL | TRANSITIVE, code::COMMUNITIES, &communities);
        }
        if let Some(originator) = self.originator {
            write(bytes, OPTIONAL, code::ORIGINATOR_ID, &originator.octets());
        }
        let clusters: Vec<u8> = self.clusters.iter().flat_map(Ipv4Addr::octets).collect();
        if !clusters.is_empty() {
            write(bytes, OPTIONAL, code::CLUSTER_LIST, &clusters);
        }
        if !four_byte_as && self.asns().any(|asn| u16::try_from(asn).is_err()) {
            // AS4_PATH must not have confederation segments (RFC 6793, section 3).
            let outside = self.as_path.iter().filter(|segment| !segment.is_confederation());
            write(bytes, OPTIONAL | TRANSITIVE, code::AS4_PATH, &encode_path(outside, true));
        }
        let large = self.large_communities.iter().flat_map(|one| one.0).flat_map(u32::to_be_bytes);
        let large: Vec<u8> = large.collect();
        if !large.is_empty() {
            write(bytes, OPTIONAL | TRANSITIVE, code::LARGE_COMMUNITIES, &large);
        }
        if let Some(asn) = self.only_to_customer {
            write(bytes, OPTIONAL | TRANSITIVE, code::ONLY_TO_CUSTOMER, &asn.to_be_bytes());
        }
        for (code, value) in &self.unknown {
            write(bytes, OPTIONAL | TRANSITIVE | PARTIAL, *code, value);
        }
    }
}

/// Encodes one attribute: flags, type code, length and value.
pub(crate) fn write(bytes: &mut Vec<u8>, flags: u8, code: u8, value: &[u8]) {
    if value.len() > 255 {
        bytes.extend([flags | EXTENDED, code]);
        bytes.extend(two_bytes(value.len()));
    } else {
        bytes.extend([flags, code, byte(value.len())]);
    }
    bytes.extend(value);
}

fn encode_path<'a>(path: impl Iterator<Item = &'a Segment>, four_bytes: bool) -> Vec<u8> {
    /// Placeholder for an AS number that does not fit into two bytes.
    const AS_TRANS: u16 = 23456;
    let mut bytes = Vec::new();
    for segment in path {
        bytes.extend([segment.code(), byte(segment.asns().len())]);
        for asn in segment.asns() {
            if four_bytes {
                bytes.extend(asn.to_be_bytes());
            } else {
                bytes.extend(u16::try_from(*asn).unwrap_or(AS_TRANS).to_be_bytes());
            }
        }
    }
    bytes
}

/// Parses an AS path. Returns `None` if it is malformed.
pub(crate) fn read_path(mut value: Reader<'_>, four_bytes: bool) -> Option<Vec<Segment>> {
    let mut path = Vec::new();
    while !value.is_empty() {
        let (kind, count) = (value.u8()?, value.u8().filter(|count| *count > 0)?);
        let read = |_| if four_bytes { value.u32() } else { value.u16().map(Asn::from) };
        let asns: Vec<Asn> = (0..count).map(read).collect::<Option<_>>()?;
        // AS 0 is reserved and invalid in a path (RFC 7607).
        if asns.contains(&0) {
            return None;
        }
        // Avoid spare capacity: most paths have only one segment, and there may be a million paths.
        path.reserve_exact(1);
        path.push(match kind {
            1 => Segment::Set(asns),
            2 => Segment::Sequence(asns),
            3 => Segment::ConfedSequence(asns),
            4 => Segment::ConfedSet(asns),
            _ => return None,
        });
    }
    Some(path)
}

/// Merges AS_PATH (`short`) and AS4_PATH (`long`), so that the four-byte AS numbers replace their AS_TRANS placeholders (RFC
/// 6793, section 4.2.3).
pub(crate) fn join_paths(short: Vec<Segment>, long: Vec<Segment>) -> Vec<Segment> {
    let length = |path: &[Segment]| path.iter().map(Segment::length).sum::<usize>();
    let Some(mut surplus) = length(&short).checked_sub(length(&long)) else { return short };
    let mut path = Vec::new();
    for segment in short {
        if surplus == 0 && !segment.is_confederation() {
            break;
        }
        let taken = segment.length().min(surplus);
        surplus -= taken;
        path.push(match segment {
            Segment::Sequence(asns) => Segment::Sequence(asns.into_iter().take(taken).collect()),
            whole => whole,
        });
    }
    path.extend(long.into_iter().filter(|segment| !segment.is_confederation()));
    path
}
