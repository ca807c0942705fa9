//! Path attributes: what an UPDATE says of its routes (RFC 4271, section 5), with the errors of RFC 7606.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::Asn;
use crate::wire::{Reader, byte, two_bytes};

/// Where a route comes from; the lowest is preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Origin {
    /// The AS itself.
    Igp,
    /// The old protocol EGP.
    Egp,
    /// Something else, such as a static route.
    Incomplete,
}

/// A part of an AS path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Segment {
    /// Passed in this order.
    Sequence(Vec<Asn>),
    /// Passed in any order: the routes of several paths were joined.
    Set(Vec<Asn>),
    /// Member ASes of the local confederation, passed in this order (RFC 5065).
    ConfedSequence(Vec<Asn>),
    /// Member ASes of the local confederation, passed in any order.
    ConfedSet(Vec<Asn>),
}

/// A tag of two numbers (RFC 1997).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Community(pub u32);

/// A tag of three numbers (RFC 8092).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LargeCommunity(pub [u32; 3]);

/// A tag of either kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AnyCommunity {
    /// One of two numbers.
    Plain(Community),
    /// One of three numbers.
    Large(LargeCommunity),
}

/// What routes have in common that came in one message.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attributes {
    /// Where the route comes from.
    pub origin: Origin,
    /// The ASes that it passed, the last one first.
    pub as_path: Vec<Segment>,
    /// The router that packets go to.
    pub next_hop: IpAddr,
    /// Its link-local address, if it gave one.
    pub next_hop_on_link: Option<Ipv6Addr>,
    /// Which of several links to one AS its owner prefers; the lowest is the best.
    pub med: Option<u32>,
    /// How much this AS prefers the route; the highest is the best.
    pub local_pref: Option<u32>,
    /// Tags.
    pub communities: Vec<Community>,
    /// Tags.
    pub large_communities: Vec<LargeCommunity>,
    /// The router that announced it to this AS, where it was reflected (RFC 4456).
    pub originator: Option<Ipv4Addr>,
    /// The reflectors that it passed, the last one first.
    pub clusters: Vec<Ipv4Addr>,
    /// Marks a route that only customers may get from here on (RFC 9234): the AS that has said so.
    pub only_to_customer: Option<Asn>,
    /// Attributes that mean nothing here, and travel on: type and value.
    pub unknown: Vec<(u8, Vec<u8>)>,
}

/// Codes of attributes.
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
    /// The route is about to go: others are preferred to it (RFC 8326).
    pub const GRACEFUL_SHUTDOWN: Community = Community(0xffff_0000);
    /// Stays within this AS.
    pub const NO_EXPORT: Community = Community(0xffff_ff01);
    /// Stays with this router.
    pub const NO_ADVERTISE: Community = Community(0xffff_ff02);
    /// Stays within this AS, and within this part of a confederation.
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
    /// The preference of routes that have none.
    const USUAL_PREFERENCE: u32 = 100;

    /// Those of a route that this AS announces itself.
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

    /// How much this AS prefers the route, whether it says so or not.
    pub fn preference(&self) -> u32 {
        self.local_pref.unwrap_or(Self::USUAL_PREFERENCE)
    }

    /// Whether the route is about to go, and has a preference all the same.
    pub(crate) fn has_to_yield(&self) -> bool {
        self.preference() > 0 && self.communities.contains(&Community::GRACEFUL_SHUTDOWN)
    }

    /// How many ASes the route passed.
    pub fn path_length(&self) -> usize {
        self.as_path.iter().map(Segment::length).sum()
    }

    /// The ASes that the route passed, the last one first.
    pub fn asns(&self) -> impl Iterator<Item = Asn> {
        self.as_path.iter().flat_map(Segment::asns).copied()
    }

    /// The AS that announced the route to this one.
    pub fn neighbor_as(&self) -> Option<Asn> {
        match self.as_path.iter().find(|segment| !segment.is_confederation())? {
            Segment::Sequence(asns) => asns.first().copied(),
            _ => None,
        }
    }

    /// Puts an AS in front of the path.
    pub fn prepend(&mut self, asn: Asn) {
        // A segment has at most 255 ASes.
        match self.as_path.first_mut() {
            Some(Segment::Sequence(asns)) if asns.len() < 255 => asns.insert(0, asn),
            _ => self.as_path.insert(0, Segment::Sequence(vec![asn])),
        }
    }

    /// Whether the route has a community.
    pub fn has(&self, community: AnyCommunity) -> bool {
        match community {
            AnyCommunity::Plain(plain) => self.communities.contains(&plain),
            AnyCommunity::Large(large) => self.large_communities.contains(&large),
        }
    }

    /// Adds a community, unless the route has it.
    pub fn add(&mut self, community: AnyCommunity) {
        match community {
            _ if self.has(community) => {}
            AnyCommunity::Plain(plain) => self.communities.push(plain),
            AnyCommunity::Large(large) => self.large_communities.push(large),
        }
    }

    /// Writes all but next hop and routes, in the order of their codes.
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

/// Writes an attribute.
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
    /// Stands for an AS number that does not fit into two bytes.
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

/// Reads an AS path; None if it is malformed.
pub(crate) fn read_path(mut value: Reader<'_>, four_bytes: bool) -> Option<Vec<Segment>> {
    let mut path = Vec::new();
    while !value.is_empty() {
        let (kind, count) = (value.u8()?, value.u8().filter(|count| *count > 0)?);
        let read = |_| if four_bytes { value.u32() } else { value.u16().map(Asn::from) };
        let asns: Vec<Asn> = (0..count).map(read).collect::<Option<_>>()?;
        // No AS has the number 0 (RFC 7607).
        if asns.contains(&0) {
            return None;
        }
        // Most paths are one sequence, and there may be a million of them.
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

/// Puts the ASes that only the long form has in the place of those that stand for them (RFC 6793, section 4.2.3).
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
