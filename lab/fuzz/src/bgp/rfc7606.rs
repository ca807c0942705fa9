//! The error handling that RFC 7606 requires, as tables that follow its sections. Cases in which the RFC allows a choice are
//! omitted.

use std::net::Ipv4Addr;

use tartan_bgp::{Attributes, Community, LargeCommunity, Origin};

use Action::{Discard, Reset, Withdraw};

/// How a speaker handles an UPDATE, ordered from weakest to strongest action (RFC 7606, section 2).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    /// The UPDATE is accepted unchanged.
    #[default]
    Take,
    /// The UPDATE is accepted without the malformed attribute ("attribute discard").
    Discard,
    /// All routes in the UPDATE are withdrawn ("treat-as-withdraw").
    Withdraw,
    /// The session is reset.
    Reset,
}

/// A predicate that returns true if a route has a particular attribute.
pub(super) type AttributeCheck = fn(&Attributes) -> bool;

/// A path attribute with valid and malformed values, and the required action for each kind of error.
pub(super) struct Attribute {
    pub(super) code: u8,
    pub(super) flags: u8,
    /// A well-formed value.
    pub(super) right: &'static [u8],
    /// Malformed values.
    pub(super) wrong: &'static [&'static [u8]],
    pub(super) if_wrong: Action,
    /// The required action if the Optional or Transitive flag is wrong (RFC 7606, section 3 (c), and 3 (f) for two attributes).
    /// None if it is unspecified.
    pub(super) if_misflagged: Option<Action>,
    /// True if the attribute is valid only in iBGP. From an external peer it is discarded, whatever its value.
    pub(super) is_internal: bool,
    /// Checks that a route has the well-formed value. None for attributes that the decoder does not keep.
    pub(super) is_on: Option<AttributeCheck>,
}

const WELL_KNOWN: u8 = 0x40;
const OPTIONAL: u8 = 0x80;
const TRANSITIVE: u8 = 0xc0;

/// Defaults for an attribute. For most attributes, an error causes treat-as-withdraw.
const USUAL: Attribute = Attribute {
    code: 0,
    flags: WELL_KNOWN,
    right: &[],
    wrong: &[],
    if_wrong: Withdraw,
    if_misflagged: Some(Withdraw),
    is_internal: false,
    is_on: None,
};

/// The attributes whose encoding does not depend on the size of AS numbers.
pub(super) static ATTRIBUTES: [Attribute; 12] = [
    // 7.1: ORIGIN.
    Attribute {
        code: 1,
        right: &[0],
        wrong: &[&[], &[3], &[0, 0]],
        is_on: Some(|it| it.origin == Origin::Igp),
        ..USUAL
    },
    // 7.3: NEXT_HOP.
    Attribute { code: 3, right: &[10, 9, 0, 2], wrong: &[&[], &[10, 9, 0], &[10, 9, 0, 2, 0]], ..USUAL },
    // 7.4: MULTI_EXIT_DISC.
    Attribute {
        code: 4,
        flags: OPTIONAL,
        right: &[0, 0, 0, 5],
        wrong: &[&[], &[0, 0, 5], &[0, 0, 0, 0, 5]],
        is_on: Some(|it| it.med == Some(5)),
        ..USUAL
    },
    // 7.5: LOCAL_PREF.
    Attribute {
        code: 5,
        right: &[0, 0, 0, 200],
        wrong: &[&[], &[0, 0, 200], &[0, 0, 0, 0, 200]],
        is_internal: true,
        is_on: Some(|it| it.local_pref == Some(200)),
        ..USUAL
    },
    // 7.6: ATOMIC_AGGREGATE.
    Attribute { code: 6, wrong: &[&[0]], if_wrong: Discard, if_misflagged: Some(Discard), ..USUAL },
    // 7.8: COMMUNITIES.
    Attribute {
        code: 8,
        flags: TRANSITIVE,
        right: &[0, 1, 0, 2, 0, 3, 0, 4],
        wrong: &[&[], &[0, 1, 0], &[0, 1, 0, 2, 0, 3]],
        is_on: Some(|it| it.communities == [Community(0x0001_0002), Community(0x0003_0004)]),
        ..USUAL
    },
    // 7.9: ORIGINATOR_ID.
    Attribute {
        code: 9,
        flags: OPTIONAL,
        right: &[4, 4, 4, 4],
        wrong: &[&[], &[4, 4, 4], &[4, 4, 4, 4, 4]],
        is_internal: true,
        is_on: Some(|it| it.originator == Some(Ipv4Addr::new(4, 4, 4, 4))),
        ..USUAL
    },
    // 7.10: CLUSTER_LIST.
    Attribute {
        code: 10,
        flags: OPTIONAL,
        right: &[5, 5, 5, 5],
        wrong: &[&[], &[5, 5, 5], &[5, 5, 5, 5, 5, 5]],
        is_internal: true,
        is_on: Some(|it| it.clusters == [Ipv4Addr::new(5, 5, 5, 5)]),
        ..USUAL
    },
    // 7.14: EXTENDED_COMMUNITIES.
    Attribute {
        code: 16,
        flags: TRANSITIVE,
        right: &[0, 2, 0, 1, 0, 0, 0, 6],
        wrong: &[&[], &[0, 2, 0, 1, 0, 0, 0], &[0, 2, 0, 1, 0, 0, 0, 6, 0, 2, 0, 1]],
        is_on: Some(|it| it.unknown.contains(&(16, vec![0, 2, 0, 1, 0, 0, 0, 6]))),
        ..USUAL
    },
    // 7.15: IPv6 Address Specific Extended Community.
    Attribute {
        code: 25,
        flags: TRANSITIVE,
        right: &[7; 20],
        wrong: &[&[], &[7; 8], &[7; 30]],
        is_on: Some(|it| it.unknown.contains(&(25, vec![7; 20]))),
        ..USUAL
    },
    // RFC 8092, section 6: LARGE_COMMUNITY.
    Attribute {
        code: 32,
        flags: TRANSITIVE,
        right: &[0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 3],
        wrong: &[&[], &[0, 0, 0, 1, 0, 0, 0, 2], &[9; 18]],
        is_on: Some(|it| it.large_communities == [LargeCommunity([1, 2, 3])]),
        ..USUAL
    },
    // RFC 9234, section 5: Only to Customer.
    Attribute {
        code: 35,
        flags: TRANSITIVE,
        right: &[0, 0, 0, 7],
        wrong: &[&[], &[0, 0, 7], &[0, 0, 0, 0, 7]],
        is_on: Some(|it| it.only_to_customer == Some(7)),
        ..USUAL
    },
];

/// The attributes that contain AS numbers, for sessions with four-byte AS numbers.
pub(super) static FOUR_BYTES: [Attribute; 4] = [
    // 7.2: AS_PATH with an unknown segment type, a truncated segment, a trailing byte, or an empty segment. RFC 7607: with AS
    // 0.
    Attribute {
        wrong: &[
            &[9, 1, 0, 0, 0, 7],
            &[2, 2, 0, 0, 0, 7],
            &[2, 1, 0, 0, 0, 7, 2],
            &[2, 0],
            &[2, 1, 0, 0, 0, 0],
        ],
        right: &[2, 2, 0, 0, 0xfd, 0xea, 0, 0, 0, 7],
        ..AS_PATH
    },
    // 7.7: AGGREGATOR.
    Attribute { right: &[0, 0, 0, 7, 4, 4, 4, 4], wrong: &[&[], &[0, 7, 4, 4, 4, 4]], ..AGGREGATOR },
    // RFC 6793, section 6: AS4_PATH and AS4_AGGREGATOR are discarded, whatever their value.
    Attribute { code: 17, right: &[2, 1, 0, 0, 0, 8], wrong: &[&[], &[2], &[2, 1, 0, 8]], ..AS4 },
    Attribute { code: 18, right: &[0, 0, 0, 8, 4, 4, 4, 4], wrong: &[&[], &[0, 8, 4, 4, 4, 4]], ..AS4 },
];

/// The attributes that contain AS numbers, for sessions with two-byte AS numbers.
pub(super) static TWO_BYTES: [Attribute; 4] = [
    Attribute {
        wrong: &[&[9, 1, 0, 7], &[2, 2, 0, 7], &[2, 1, 0, 7, 2], &[2, 0], &[2, 1, 0, 0]],
        right: &[2, 2, 0xfd, 0xea, 0, 7],
        ..AS_PATH
    },
    // The AGGREGATOR's AS is AS_TRANS, because AS4_PATH would be ignored otherwise (RFC 6793, section 4.2.3).
    Attribute { right: &[0x5b, 0xa0, 4, 4, 4, 4], wrong: &[&[], &[0, 0, 0, 7, 4, 4, 4, 4]], ..AGGREGATOR },
    Attribute { code: 17, right: &[2, 1, 0, 0, 0, 7], wrong: &[&[2], &[2, 0], &[9, 1, 0, 0, 0, 8]], ..AS4 },
    Attribute { code: 18, right: &[0, 0, 0, 7, 4, 4, 4, 4], wrong: &[&[], &[0, 7, 4, 4, 4, 4]], ..AS4 },
];

const AS_PATH: Attribute = Attribute { code: 2, is_on: Some(|it| it.asns().eq([65002, 7])), ..USUAL };
const AGGREGATOR: Attribute =
    Attribute { code: 7, flags: TRANSITIVE, if_wrong: Discard, if_misflagged: Some(Discard), ..USUAL };
/// Defaults for AS4_PATH and AS4_AGGREGATOR. RFC 6793 does not specify how to handle wrong flags on them.
const AS4: Attribute = Attribute { flags: TRANSITIVE, if_wrong: Discard, if_misflagged: None, ..USUAL };

/// An error in an UPDATE that is not covered by the attribute tables above.
pub(super) enum Fault {
    /// These bytes are appended after the last attribute.
    Attributes(&'static [u8]),
    /// These bytes are appended to the withdrawn prefixes.
    Withdrawn(&'static [u8]),
    /// These bytes are appended to the announced prefixes.
    Announced(&'static [u8]),
    /// The Withdrawn Routes Length field exceeds the length of the message.
    WithdrawnLength,
    /// The Total Path Attribute Length field exceeds the length of the message.
    AttributesLength,
}

/// Message-level errors, each with the action that RFC 7606 requires.
pub(super) static FAULTS: [(Fault, Action); 25] = [
    // 3 (b): length fields that exceed the message.
    (Fault::WithdrawnLength, Reset),
    (Fault::AttributesLength, Reset),
    // 3 (g): MP_REACH_NLRI or MP_UNREACH_NLRI twice.
    (Fault::Attributes(&[0x80, 14, 5, 0, 25, 65, 0, 0, 0x80, 14, 5, 0, 25, 65, 0, 0]), Reset),
    (Fault::Attributes(&[0x80, 15, 3, 0, 1, 1, 0x80, 15, 3, 0, 2, 1]), Reset),
    // 4: an attribute that runs past the end, or whose header is shorter than three bytes (four with Extended Length).
    (Fault::Attributes(&[0xc0, 99, 200, 1, 2]), Withdraw),
    (Fault::Attributes(&[0xd0, 99, 1, 0, 1, 2]), Withdraw),
    (Fault::Attributes(&[0xc0, 99, 1, 1, 0x40]), Withdraw),
    (Fault::Attributes(&[0xc0, 99, 1, 1, 0x40, 1]), Withdraw),
    (Fault::Attributes(&[0xc0, 99, 1, 1, 0x50, 1, 0]), Withdraw),
    // 3 (j): an attribute that runs past the end and contains routes (MP_REACH_NLRI or MP_UNREACH_NLRI).
    (Fault::Attributes(&[0x80, 14, 200, 0, 2, 1]), Reset),
    (Fault::Attributes(&[0x80, 15, 200, 0, 2, 1]), Reset),
    // 5.3: prefixes that are too long or truncated.
    (Fault::Withdrawn(&[33, 10, 9, 9, 9, 9]), Reset),
    (Fault::Withdrawn(&[24, 10, 9]), Reset),
    (Fault::Announced(&[33, 10, 9, 9, 9, 9]), Reset),
    (Fault::Announced(&[24, 10, 9]), Reset),
    (Fault::Attributes(&[0x80, 15, 8, 0, 1, 1, 33, 10, 9, 9, 9]), Reset),
    (Fault::Attributes(&[0x80, 15, 5, 0, 2, 1, 129, 0xfd]), Reset),
    (Fault::Attributes(&[0x80, 15, 5, 0, 2, 1, 64, 0xfd]), Reset),
    // 5.3: MP_REACH_NLRI or MP_UNREACH_NLRI with wrong flags, or too short.
    (Fault::Attributes(&[0xc0, 14, 11, 0, 1, 1, 4, 10, 9, 0, 2, 0, 8, 10]), Reset),
    (Fault::Attributes(&[0x40, 15, 5, 0, 1, 1, 8, 10]), Reset),
    (Fault::Attributes(&[0x80, 14, 4, 0, 1, 1, 0]), Reset),
    (Fault::Attributes(&[0x80, 15, 2, 0, 1]), Reset),
    // 7.11: next hops with an unexpected length.
    (Fault::Attributes(&[0x80, 14, 12, 0, 1, 1, 5, 10, 9, 0, 2, 0, 0, 8, 10]), Reset),
    (Fault::Attributes(&[0x80, 14, 11, 0, 2, 1, 4, 10, 9, 0, 2, 0, 8, 0xfd]), Reset),
    // RFC 4271, section 6.3, which RFC 7606 does not change: an unrecognized well-known attribute.
    (Fault::Attributes(&[0x40, 99, 1, 1]), Reset),
];
