//! UPDATE messages, which announce and withdraw routes (RFC 4271, section 4.3; RFC 4760). Errors are handled as in RFC 7606: a
//! malformed attribute causes the message's routes to be treated as withdrawn, and the session ends only if the routes cannot
//! be parsed.

mod encode;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use tartan_model::Family;

use crate::Asn;
use crate::attribute::{
    Attributes, Community, EXTENDED, LargeCommunity, OPTIONAL, Origin, Segment, TRANSITIVE, code, join_paths,
    read_path,
};
use crate::message::unicast;
use crate::notification::Notification;
use crate::prefix::{self, Nlri};
use crate::wire::Reader;

pub use encode::encode_updates;
pub(crate) use encode::end_of_rib;

/// The session parameters that determine how UPDATE messages are decoded and encoded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Decoding {
    /// True if the peer is in the same AS.
    pub is_internal: bool,
    /// True if both sides use four-byte AS numbers.
    pub four_byte_as: bool,
    /// True if both sides accept IPv4 routes with an IPv6 next hop.
    pub ipv4_by_ipv6: bool,
    /// True if the peer sends path identifiers with IPv4 prefixes (RFC 7911). This side always announces one path, without an
    /// identifier.
    pub ipv4_path_ids: bool,
    /// True if the peer sends path identifiers with IPv6 prefixes.
    pub ipv6_path_ids: bool,
}

/// Routes that a peer announces and withdraws.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Update {
    /// Withdrawn routes. They are applied first, so a route that is in both lists ends up announced.
    pub withdrawn: Vec<Nlri>,
    /// Announced routes, grouped by their attributes.
    pub announced: Vec<(Arc<Attributes>, Vec<Nlri>)>,
    /// Set if this is an End-of-RIB marker: the peer has announced all its initial routes of this family (RFC 4724).
    pub end_of_rib: Option<Family>,
    /// The type code of a malformed attribute that caused the announced routes to be treated as withdrawn.
    pub malformed: Option<u8>,
    /// The routes that were added to `withdrawn` because of the malformed attribute.
    pub treated_as_withdrawn: Vec<Nlri>,
}

/// The ways to handle a malformed attribute, from least to most severe.
#[derive(Debug, PartialEq, Eq)]
enum ErrorAction {
    /// Ignore the attribute.
    Discard,
    /// Treat the message's routes as withdrawn.
    Withdraw,
    /// End the session with this error subcode.
    Reset(u8),
}

/// The attributes parsed so far from one message.
#[derive(Default)]
struct ParsedAttributes {
    seen: BTreeSet<u8>,
    origin: Option<Origin>,
    path: Option<Vec<Segment>>,
    long_path: Option<Vec<Segment>>,
    next_hop: Option<Ipv4Addr>,
    med: Option<u32>,
    local_pref: Option<u32>,
    communities: Vec<Community>,
    large_communities: Vec<LargeCommunity>,
    originator: Option<Ipv4Addr>,
    clusters: Vec<Ipv4Addr>,
    only_to_customer: Option<Asn>,
    unknown: Vec<(u8, Vec<u8>)>,
    reached: Option<Reached>,
    unreached: Option<(Family, Vec<Nlri>)>,
}

/// The routes of MP_REACH_NLRI.
struct Reached {
    next_hop: IpAddr,
    on_link: Option<Ipv6Addr>,
    routes: Vec<Nlri>,
}

impl Decoding {
    fn has_path_ids(&self, family: Family) -> bool {
        match family {
            Family::Ipv4 => self.ipv4_path_ids,
            Family::Ipv6 => self.ipv6_path_ids,
        }
    }

    /// Reads routes until the end of the input.
    fn routes(&self, family: Family, from: Reader<'_>) -> Option<Vec<Nlri>> {
        prefix::read_all(family, from, self.has_path_ids(family))
    }
}

impl Update {
    /// Reads a message's body.
    ///
    /// # Errors
    /// Returns the NOTIFICATION to send if the error requires ending the session, for example if the routes cannot be parsed.
    pub fn decode(body: &[u8], how: &Decoding) -> Result<Update, Notification> {
        let reset = |subcode| Notification::new(Notification::UPDATE, subcode);
        let mut reader = Reader(body);
        let withdrawn = reader.long_part().ok_or_else(|| reset(1))?;
        let attributes = reader.long_part().ok_or_else(|| reset(1))?;
        let mut withdrawn = how.routes(Family::Ipv4, withdrawn).ok_or_else(|| reset(10))?;
        let routes = how.routes(Family::Ipv4, reader).ok_or_else(|| reset(10))?;
        if withdrawn.is_empty() && routes.is_empty() && attributes.is_empty() {
            return Ok(Update { end_of_rib: Some(Family::Ipv4), ..Update::default() });
        }
        let mut found = ParsedAttributes::default();
        let mut malformed = found.read_all(attributes, how).map_err(reset)?;
        let unreached = found.unreached.take();
        let is_end = |(_, gone): &&(Family, Vec<Nlri>)| {
            gone.is_empty() && withdrawn.is_empty() && routes.is_empty() && found.seen.len() == 1
        };
        let end_of_rib = unreached.as_ref().filter(is_end).map(|(family, _)| *family);
        withdrawn.extend(unreached.into_iter().flat_map(|(_, gone)| gone));
        let reached = found.reached.take().filter(|reached| !reached.routes.is_empty());
        let has_routes = !routes.is_empty() || reached.is_some();
        if has_routes && malformed.is_none() {
            malformed = found.missing(how, !routes.is_empty());
        }
        if malformed.is_some() {
            // No routes were found, so the error may have hidden them (RFC 7606, section 5.2).
            if !has_routes {
                return Err(reset(1));
            }
            let reached = reached.into_iter().flat_map(|reached| reached.routes);
            let treated_as_withdrawn: Vec<Nlri> = routes.into_iter().chain(reached).collect();
            withdrawn.extend(&treated_as_withdrawn);
            return Ok(Update {
                withdrawn,
                end_of_rib,
                malformed,
                treated_as_withdrawn,
                ..Update::default()
            });
        }
        let mut announced = Vec::new();
        if has_routes {
            let next_hop = found.next_hop.unwrap_or(Ipv4Addr::UNSPECIFIED).into();
            let attributes = found.into_attributes(next_hop, how);
            if let Some(Reached { next_hop, on_link, routes }) = reached {
                let attributes = Attributes { next_hop, next_hop_on_link: on_link, ..attributes.clone() };
                announced.push((Arc::new(attributes), routes));
            }
            if !routes.is_empty() {
                announced.push((Arc::new(attributes), routes));
            }
        }
        Ok(Update { withdrawn, announced, end_of_rib, ..Update::default() })
    }
}

impl ParsedAttributes {
    /// Reads all attributes. Returns the type code of the first one that causes the routes to be treated as withdrawn.
    ///
    /// # Errors
    /// Returns the error subcode if the session must end.
    fn read_all(&mut self, mut reader: Reader<'_>, how: &Decoding) -> Result<Option<u8>, u8> {
        let mut malformed = None;
        while !reader.is_empty() {
            // An attribute that is longer than the remaining bytes hides all later attributes. The routes are still readable,
            // unless that attribute contains them (RFC 7606, sections 4 and 3 j).
            let head = (|| Some((reader.u8()?, reader.u8()?)))();
            let Some((flags, code)) = head else { return Ok(malformed.or(Some(0))) };
            let has_routes = matches!(code, code::MP_REACH | code::MP_UNREACH);
            let value = if flags & EXTENDED == 0 { reader.part() } else { reader.long_part() };
            let Some(value) = value else {
                return if has_routes { Err(1) } else { Ok(malformed.or(Some(0))) };
            };
            if !self.seen.insert(code) {
                if has_routes {
                    return Err(1);
                }
                continue;
            }
            match self.read(flags, code, value, how) {
                Ok(()) | Err(ErrorAction::Discard) => {}
                Err(ErrorAction::Withdraw) => malformed = malformed.or(Some(code)),
                Err(ErrorAction::Reset(subcode)) => return Err(subcode),
            }
        }
        Ok(malformed)
    }

    fn read(
        &mut self,
        flags: u8,
        code: u8,
        mut value: Reader<'_>,
        how: &Decoding,
    ) -> Result<(), ErrorAction> {
        let wanted = match code {
            code::ORIGIN | code::AS_PATH | code::NEXT_HOP | code::LOCAL_PREF | code::ATOMIC_AGGREGATE => {
                TRANSITIVE
            }
            code::MED | code::ORIGINATOR_ID | code::CLUSTER_LIST | code::MP_REACH | code::MP_UNREACH => {
                OPTIONAL
            }
            code::COMMUNITIES
            | code::EXTENDED_COMMUNITIES
            | code::IPV6_COMMUNITIES
            | code::LARGE_COMMUNITIES
            | code::ONLY_TO_CUSTOMER
            | code::AGGREGATOR
            | code::AS4_PATH
            | code::AS4_AGGREGATOR => OPTIONAL | TRANSITIVE,
            _ => return self.keep_unknown(flags, code, value),
        };
        if flags & (OPTIONAL | TRANSITIVE) != wanted {
            return Err(match code {
                code::MP_REACH | code::MP_UNREACH => ErrorAction::Reset(4),
                code::ATOMIC_AGGREGATE | code::AGGREGATOR | code::AS4_PATH | code::AS4_AGGREGATOR => {
                    ErrorAction::Discard
                }
                _ => ErrorAction::Withdraw,
            });
        }
        // These three attributes are meaningless between ASes, so ignore them from external peers (RFC 7606, sections 7.5, 7.9
        // and 7.10).
        let is_of_inside = matches!(code, code::LOCAL_PREF | code::ORIGINATOR_ID | code::CLUSTER_LIST);
        if is_of_inside && !how.is_internal {
            return Err(ErrorAction::Discard);
        }
        let number = |value: &Reader<'_>| {
            value.0.try_into().map(u32::from_be_bytes).map_err(|_| ErrorAction::Withdraw)
        };
        match code {
            code::ORIGIN => {
                self.origin = Some(match value.0 {
                    [0] => Origin::Igp,
                    [1] => Origin::Egp,
                    [2] => Origin::Incomplete,
                    _ => return Err(ErrorAction::Withdraw),
                });
            }
            code::AS_PATH => {
                // Confederation segments never leave their confederation (RFC 5065, section 5).
                let is_valid =
                    |path: &Vec<Segment>| how.is_internal || !path.iter().any(Segment::is_confederation);
                self.path =
                    Some(read_path(value, how.four_byte_as).filter(is_valid).ok_or(ErrorAction::Withdraw)?);
            }
            code::NEXT_HOP => self.next_hop = Some(number(&value)?.into()),
            code::MED => self.med = Some(number(&value)?),
            code::LOCAL_PREF => self.local_pref = Some(number(&value)?),
            code::COMMUNITIES => {
                self.communities = numbers::<1>(value)?.into_iter().map(|[one]| Community(one)).collect();
            }
            code::LARGE_COMMUNITIES => {
                self.large_communities = numbers(value)?.into_iter().map(LargeCommunity).collect();
            }
            // These are only passed on, but check their length, because routers that parse them would reject the route (RFC
            // 7606, sections 7.14 and 7.15).
            code::EXTENDED_COMMUNITIES | code::IPV6_COMMUNITIES => {
                let size = if code == code::IPV6_COMMUNITIES { 20 } else { 8 };
                if value.is_empty() || !value.0.len().is_multiple_of(size) {
                    return Err(ErrorAction::Withdraw);
                }
                self.unknown.push((code, value.0.to_vec()));
            }
            code::ORIGINATOR_ID => self.originator = Some(number(&value)?.into()),
            code::CLUSTER_LIST => {
                self.clusters = numbers::<1>(value)?.into_iter().map(|[one]| Ipv4Addr::from(one)).collect();
            }
            code::ONLY_TO_CUSTOMER => self.only_to_customer = Some(number(&value)?),
            // AS4_PATH must be ignored if the peer uses four-byte AS numbers (RFC 6793, section 4.1).
            code::AS4_PATH if !how.four_byte_as => {
                self.long_path = Some(read_path(value, true).ok_or(ErrorAction::Discard)?);
            }
            code::MP_REACH => self.reached = reach(&mut value, how)?,
            code::MP_UNREACH => {
                let family = (|| Some((value.u16()?, value.u8()?)))().ok_or(ErrorAction::Reset(9))?;
                if let Some(family) = unicast(family.0, family.1) {
                    self.unreached = Some((family, how.routes(family, value).ok_or(ErrorAction::Reset(9))?));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Keeps an unknown attribute for passing on if it is optional and transitive (RFC 4271, section 5).
    fn keep_unknown(&mut self, flags: u8, code: u8, value: Reader<'_>) -> Result<(), ErrorAction> {
        if flags & OPTIONAL == 0 {
            return Err(ErrorAction::Reset(2));
        }
        if flags & TRANSITIVE != 0 {
            self.unknown.push((code, value.0.to_vec()));
        }
        Ok(())
    }

    /// Returns the type code of the first mandatory attribute that is missing.
    fn missing(&self, how: &Decoding, has_next_hop: bool) -> Option<u8> {
        [
            (code::ORIGIN, self.origin.is_none()),
            (code::AS_PATH, self.path.is_none()),
            (code::NEXT_HOP, has_next_hop && self.next_hop.is_none()),
            (code::LOCAL_PREF, how.is_internal && self.local_pref.is_none()),
        ]
        .into_iter()
        .find_map(|(code, is_missing)| is_missing.then_some(code))
    }

    fn into_attributes(self, next_hop: IpAddr, how: &Decoding) -> Attributes {
        let path = self.path.unwrap_or_default();
        let as_path = match self.long_path.filter(|_| !how.four_byte_as) {
            Some(long) => join_paths(path, long),
            None => path,
        };
        Attributes {
            origin: self.origin.unwrap_or(Origin::Incomplete),
            as_path,
            next_hop,
            next_hop_on_link: None,
            med: self.med,
            local_pref: self.local_pref,
            communities: self.communities,
            large_communities: self.large_communities,
            originator: self.originator,
            clusters: self.clusters,
            only_to_customer: self.only_to_customer,
            unknown: self.unknown,
        }
    }
}

/// Reads one or more groups of `N` four-byte numbers.
fn numbers<const N: usize>(value: Reader<'_>) -> Result<Vec<[u32; N]>, ErrorAction> {
    let (bytes, cut) = value.0.as_chunks::<4>();
    let numbers: Vec<u32> = bytes.iter().copied().map(u32::from_be_bytes).collect();
    let (groups, rest) = numbers.as_chunks::<N>();
    if groups.is_empty() || !rest.is_empty() || !cut.is_empty() {
        return Err(ErrorAction::Withdraw);
    }
    Ok(groups.to_vec())
}

/// Reads MP_REACH_NLRI (RFC 4760, section 3). Returns `None` for anything but IPv4 and IPv6 unicast.
fn reach(value: &mut Reader<'_>, how: &Decoding) -> Result<Option<Reached>, ErrorAction> {
    let head = (|| Some((value.u16()?, value.u8()?, value.part()?, value.u8()?)))();
    let (afi, safi, next_hop, _) = head.ok_or(ErrorAction::Reset(9))?;
    let Some(family) = unicast(afi, safi) else { return Ok(None) };
    let (next_hop, on_link) = match *next_hop.0 {
        [a, b, c, d] if family == Family::Ipv4 => (IpAddr::from([a, b, c, d]), None),
        ref bytes if family == Family::Ipv6 || how.ipv4_by_ipv6 => match bytes.as_chunks::<16>() {
            ([global], []) => (IpAddr::from(*global), None),
            ([global, on_link], []) => (IpAddr::from(*global), Some(Ipv6Addr::from(*on_link))),
            _ => return Err(ErrorAction::Reset(9)),
        },
        _ => return Err(ErrorAction::Reset(9)),
    };
    let routes = how.routes(family, *value).ok_or(ErrorAction::Reset(9))?;
    Ok(Some(Reached { next_hop, on_link: on_link.filter(|address| !address.is_unspecified()), routes }))
}

#[cfg(test)]
mod tests {
    use tartan_model::Cidr;

    use super::*;
    use crate::message::Frame;
    use crate::wire::two_bytes;

    const INTERNAL: Decoding = Decoding {
        is_internal: true,
        four_byte_as: true,
        ipv4_by_ipv6: true,
        ipv4_path_ids: false,
        ipv6_path_ids: false,
    };
    const EXTERNAL: Decoding = Decoding { is_internal: false, ..INTERNAL };

    fn cidrs(texts: &[&str]) -> Vec<Cidr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    /// Returns one route for each prefix, as from a peer without path identifiers.
    fn routes(prefixes: &[Cidr]) -> Vec<Nlri> {
        prefixes.iter().map(|prefix| Nlri { prefix: *prefix, path_id: 0 }).collect()
    }

    fn decode_all(mut bytes: &[u8], how: &Decoding) -> Vec<Update> {
        let mut updates = Vec::new();
        while let Some(frame) = Frame::read(bytes).unwrap() {
            updates.push(Update::decode(frame.body, how).unwrap());
            bytes = &bytes[frame.length..];
        }
        assert!(bytes.is_empty());
        updates
    }

    fn attributes(next_hop: &str) -> Attributes {
        Attributes {
            as_path: vec![Segment::Sequence(vec![65001, 4_200_000_001]), Segment::Set(vec![7, 8])],
            med: Some(5),
            local_pref: Some(100),
            communities: vec![Community(0xfde9_0007), Community::NO_EXPORT],
            large_communities: vec![LargeCommunity([1, 2, 3])],
            originator: Some(Ipv4Addr::new(1, 1, 1, 1)),
            clusters: vec![Ipv4Addr::new(2, 2, 2, 2)],
            only_to_customer: Some(65001),
            unknown: vec![(99, vec![1, 2, 3])],
            ..Attributes::own(next_hop.parse().unwrap())
        }
    }

    #[test]
    fn routes_of_both_families_are_read_as_they_are_written() {
        for (next_hop, prefixes) in [
            ("10.0.0.1", cidrs(&["10.1.0.0/16", "10.2.3.0/26", "0.0.0.0/0"])),
            ("fd00::1", cidrs(&["fd01::/64", "fd02::1/128"])),
            ("fd00::1", cidrs(&["10.1.0.0/16"])),
        ] {
            let attributes = Arc::new(attributes(next_hop));
            let sent = encode_updates(&[], &[(attributes.clone(), prefixes.clone())], &INTERNAL);
            let announced = vec![(attributes, routes(&prefixes))];
            assert_eq!(decode_all(&sent, &INTERNAL), [Update { announced, ..Update::default() }]);
            let gone = decode_all(&encode_updates(&prefixes, &[], &INTERNAL), &INTERNAL);
            assert_eq!(gone, [Update { withdrawn: routes(&prefixes), ..Update::default() }]);
        }
    }

    #[test]
    fn many_routes_take_several_messages_of_the_allowed_length() {
        let prefixes: Vec<Cidr> = (0..5000_u32)
            .map(|number| Cidr::containing(Ipv4Addr::from(0x1400_0000 + number * 256).into(), 24).unwrap())
            .collect();
        let sent = (Arc::new(attributes("10.0.0.1")), prefixes.clone());
        let read = decode_all(&encode_updates(&prefixes, &[sent], &INTERNAL), &INTERNAL);
        assert_eq!(read.iter().map(|update| update.withdrawn.len()).sum::<usize>(), 5000);
        let announced = read.into_iter().flat_map(|update| update.announced);
        let announced: Vec<Nlri> = announced.flat_map(|(_, some)| some).collect();
        assert_eq!(announced, routes(&prefixes));
    }

    /// RFC 7911, section 3: path identifiers appear in every field that contains routes.
    #[test]
    fn paths_have_identifiers_if_the_peer_sends_them() {
        let how = Decoding { ipv4_path_ids: true, ..EXTERNAL };
        let route = |prefix: &str, path_id| Nlri { prefix: prefix.parse().unwrap(), path_id };
        // IPv6 routes have no path identifiers in this session.
        let ipv6 = [&[0x80_u8, 14, 23, 0, 2, 1, 16, 0xfd][..], &[0; 15], &[0, 8, 0xfd]].concat();
        let attributes = [VALID_ATTRIBUTES.as_slice(), &ipv6].concat();
        let paths = [0, 0, 0, 1, 8, 10, 0, 0, 0, 2, 8, 10];
        let length = two_bytes(attributes.len());
        let body = [&[0, 0], length.as_slice(), &attributes, &paths].concat();
        let update = Update::decode(&body, &how).unwrap();
        let announced: Vec<&[Nlri]> = update.announced.iter().map(|(_, some)| some.as_slice()).collect();
        assert_eq!(announced[0], [route("fd00::/8", 0)]);
        assert_eq!(announced[1], [route("10.0.0.0/8", 1), route("10.0.0.0/8", 2)]);
        let gone = [0, 6, 0, 0, 0, 2, 8, 10, 0, 12, 0x80, 15, 9, 0, 1, 1, 0, 0, 0, 3, 8, 11];
        let withdrawn = Update::decode(&gone, &how).unwrap().withdrawn;
        assert_eq!(withdrawn, [route("10.0.0.0/8", 2), route("11.0.0.0/8", 3)]);
    }

    /// RFC 6793: for a peer that supports only two-byte AS numbers, the full path is carried in AS4_PATH.
    #[test]
    fn as_numbers_of_four_bytes_cross_an_old_peer() {
        let old = Decoding { four_byte_as: false, ..INTERNAL };
        let (attributes, prefixes) = (Arc::new(attributes("10.0.0.1")), cidrs(&["10.1.0.0/16"]));
        let sent = encode_updates(&[], &[(attributes.clone(), prefixes.clone())], &old);
        assert_eq!(decode_all(&sent, &old)[0].announced, [(attributes, routes(&prefixes))]);
    }

    #[test]
    fn end_of_rib_is_sent_for_each_family() {
        for family in Family::ALL {
            assert_eq!(decode_all(&end_of_rib(family), &INTERNAL)[0].end_of_rib, Some(family));
        }
    }

    fn body(attributes: &[u8]) -> Vec<u8> {
        [&[0, 0], two_bytes(attributes.len()).as_slice(), attributes, &[8, 10]].concat()
    }

    /// A valid set of attributes: ORIGIN, AS_PATH and NEXT_HOP.
    const VALID_ATTRIBUTES: [u8; 20] =
        [0x40, 1, 1, 0, 0x40, 2, 6, 2, 1, 0, 0, 0xfd, 0xe9, 0x40, 3, 4, 10, 0, 0, 1];

    #[test]
    fn a_malformed_attribute_withdraws_routes_but_keeps_the_session() {
        let ten = routes(&cidrs(&["10.0.0.0/8"]));
        let whole = Update::decode(&body(&VALID_ATTRIBUTES), &EXTERNAL).unwrap();
        assert_eq!(whole.announced[0].1, ten);
        let changed = |at: usize, to: u8| {
            let mut bytes = VALID_ATTRIBUTES;
            bytes[at] = to;
            Update::decode(&body(&bytes), &EXTERNAL)
        };
        // Corrupt, in turn: the ORIGIN value, the ORIGIN flags, a segment's type, a segment's length, and an attribute's
        // length.
        for (at, to, code) in [(3, 3, 1), (0, 0xc0, 1), (7, 9, 2), (8, 0, 2), (15, 5, 0)] {
            let update = changed(at, to).unwrap();
            assert_eq!((update.withdrawn, update.malformed), (ten.clone(), Some(code)), "{at}");
        }
        // Extended communities are passed on if their length is valid.
        let other = |code: u8, length: u8| {
            let value = vec![1_u8; length.into()];
            let attributes = [VALID_ATTRIBUTES.as_slice(), &[0xc0, code, length], value.as_slice()].concat();
            Update::decode(&body(&attributes), &EXTERNAL).unwrap().malformed
        };
        let codes = [(16, 8), (16, 9), (25, 20), (25, 8)].map(|(code, length)| other(code, length));
        assert_eq!(codes, [None, Some(16), None, Some(25)]);
        // NEXT_HOP is mandatory for these routes.
        assert_eq!(Update::decode(&body(&VALID_ATTRIBUTES[..13]), &EXTERNAL).unwrap().malformed, Some(3));
        // LOCAL_PREF is mandatory for an internal peer.
        assert_eq!(Update::decode(&body(&VALID_ATTRIBUTES), &INTERNAL).unwrap().malformed, Some(5));
    }

    #[test]
    fn only_errors_that_hide_routes_end_the_session() {
        let subcode = |body: &[u8]| Update::decode(body, &EXTERNAL).unwrap_err().subcode;
        assert_eq!(subcode(&[0, 9, 0, 0]), 1, "lengths contradict the message");
        assert_eq!(subcode(&[0, 0, 0, 0, 33, 1, 2, 3, 4, 5]), 10, "a prefix longer than an address");
        let next_hop_of_five = [0x80, 14, 11, 0, 1, 1, 5, 1, 2, 3, 4, 5, 0, 0];
        assert_eq!(subcode(&body(&next_hop_of_five)), 9);
        let twice = [0x80, 15, 3, 0, 2, 1, 0x80, 15, 3, 0, 2, 1];
        assert_eq!(subcode(&body(&twice)), 1);
        let origin_without_routes = [0, 0, 0, 4, 0x40, 1, 1, 9];
        assert_eq!(subcode(&origin_without_routes), 1);
        let origin_beside_no_route = [0, 0, 0, 16, 0x40, 1, 1, 9, 0x80, 14, 9, 0, 1, 1, 4, 10, 0, 0, 1, 0];
        assert_eq!(subcode(&origin_beside_no_route), 1);
        let routes_past_the_end = [VALID_ATTRIBUTES.as_slice(), &[0x80, 14, 99, 0, 2, 1]].concat();
        assert_eq!(subcode(&body(&routes_past_the_end)), 1);
    }

    #[test]
    fn internal_attributes_from_external_peers_are_ignored() {
        let local_pref = [VALID_ATTRIBUTES.as_slice(), &[0x40, 5, 4, 0, 0, 0, 9]].concat();
        let update = Update::decode(&body(&local_pref), &EXTERNAL).unwrap();
        assert_eq!(update.announced[0].0.local_pref, None);
    }
}
