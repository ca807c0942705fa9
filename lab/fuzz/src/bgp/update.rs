//! Builds UPDATE messages with known errors.

use std::collections::BTreeMap;

use tartan_bgp::Decoding;
use tartan_model::Cidr;

use super::choices::Choices;
use super::rfc7606::{ATTRIBUTES, Action, Attribute, AttributeCheck, FAULTS, FOUR_BYTES, Fault, TWO_BYTES};

/// A prefix, and the bytes that encode it in a message field or an attribute value.
struct Route {
    prefix: &'static str,
    bytes: &'static [u8],
}

const WITHDRAWN: Route = Route { prefix: "10.1.0.0/16", bytes: &[16, 10, 1] };
const ANNOUNCED: Route = Route { prefix: "10.2.0.0/16", bytes: &[16, 10, 2] };
/// Values of MP_UNREACH_NLRI.
const UNREACHED: [Route; 2] = [
    Route { prefix: "fd01::/16", bytes: &[0, 2, 1, 16, 0xfd, 1] },
    Route { prefix: "10.3.0.0/16", bytes: &[0, 1, 1, 16, 10, 3] },
];
/// Values of MP_REACH_NLRI: IPv6 with one next hop, IPv6 with two, IPv4 with an IPv4 next hop, and IPv4 with an IPv6 next hop
/// (RFC 8950).
const REACHED: [Route; 4] = [
    Route {
        prefix: "fd02::/16",
        bytes: &[0, 2, 1, 16, 0xfd, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 16, 0xfd, 2],
    },
    Route {
        prefix: "fd02::/16",
        bytes: &[
            0, 2, 1, 32, 0xfd, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0,
            0, 0, 0, 0, 0, 0, 2, 0, 16, 0xfd, 2,
        ],
    },
    Route { prefix: "10.4.0.0/16", bytes: &[0, 1, 1, 4, 10, 9, 0, 2, 0, 16, 10, 4] },
    Route {
        prefix: "10.4.0.0/16",
        bytes: &[0, 1, 1, 16, 0xfd, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 16, 10, 4],
    },
];
const BY_OTHER_FAMILY: usize = 3;

const ORIGIN: u8 = 1;
const AS_PATH: u8 = 2;
const NEXT_HOP: u8 = 3;
const LOCAL_PREF: u8 = 5;
const MP_REACH: u8 = 14;
const MP_UNREACH: u8 = 15;
const OPTIONAL: u8 = 0x80;
const TRANSITIVE: u8 = 0x40;
const EXTENDED: u8 = 0x10;

/// A test case: an UPDATE message, and the outcome that RFC 7606 requires.
#[derive(Debug, Default)]
pub(super) struct Case {
    /// The message without its BGP header.
    pub(super) body: Vec<u8>,
    pub(super) action: Action,
    pub(super) withdrawn: Vec<Cidr>,
    pub(super) announced: Vec<Cidr>,
    /// The attributes to check: each one's code, a predicate that detects it, and whether the announced routes must have it.
    pub(super) expected_attributes: Vec<(u8, AttributeCheck, bool)>,
}

/// How an attribute appears in the generated message.
#[derive(Clone, Copy)]
enum Mutation {
    Absent,
    Right,
    Wrong(&'static [u8]),
    /// These flag bits are inverted.
    Misflagged(u8),
    /// The attribute appears twice: first well-formed, then with this value.
    Twice(&'static [u8]),
}

/// Returns every prefix that the test messages can contain.
pub(super) fn prefixes() -> impl Iterator<Item = Cidr> {
    [&WITHDRAWN, &ANNOUNCED].into_iter().chain(&UNREACHED).chain(&REACHED).map(Route::cidr)
}

impl Case {
    pub(super) fn choose(choices: &mut Choices<'_>, how: &Decoding) -> Case {
        let mut case = Case::default();
        let missing = choices.below(16);
        let is_there = |bit: u8| missing & (1 << bit) == 0;
        let (mut withdrawn, mut announced): (Vec<u8>, Vec<u8>) = (Vec::new(), Vec::new());
        let mut attributes = Vec::new();
        if is_there(0) {
            withdrawn.extend(WITHDRAWN.bytes);
            case.withdrawn.push(WITHDRAWN.cidr());
        }
        if is_there(1) {
            announced.extend(ANNOUNCED.bytes);
            case.announced.push(ANNOUNCED.cidr());
        }
        if is_there(2) {
            let route = choices.pick(&UNREACHED);
            attributes.push(encode(OPTIONAL, MP_UNREACH, route.bytes));
            case.withdrawn.push(route.cidr());
        }
        if is_there(3) {
            let number = choices.below(REACHED.len());
            attributes.push(encode(OPTIONAL, MP_REACH, REACHED[number].bytes));
            case.announced.push(REACHED[number].cidr());
            // Section 7.11: the next hop has an unexpected length.
            if number == BY_OTHER_FAMILY && !how.ipv4_by_ipv6 {
                case.action = Action::Reset;
            }
        }
        case.add_attributes(&mut attributes, is_there(1), choices, how);
        // Rotate the attributes, because receivers must accept them in any order (section 5.1).
        let first = choices.below(attributes.len().max(1));
        attributes.rotate_left(first);
        let fault = FAULTS.get(choices.below(3 * FAULTS.len()).wrapping_sub(1));
        if let Some((fault, action)) = fault {
            case.action = case.action.max(*action);
            match fault {
                Fault::Attributes(bytes) => attributes.push(bytes.to_vec()),
                Fault::Withdrawn(bytes) => withdrawn.extend(*bytes),
                Fault::Announced(bytes) => announced.extend(*bytes),
                Fault::WithdrawnLength | Fault::AttributesLength => {}
            }
        }
        // Section 5.2: if no announced routes were found, the receiver cannot be sure that it parsed the message correctly, and
        // must reset the session.
        if case.action == Action::Withdraw && case.announced.is_empty() {
            case.action = Action::Reset;
        }
        let attributes = attributes.concat();
        let length = |part: &[u8], is_wrong| {
            let length = if is_wrong { 4000 } else { part.len() };
            u16::try_from(length).unwrap().to_be_bytes()
        };
        let has = |wanted: fn(&Fault) -> bool| fault.is_some_and(|(fault, _)| wanted(fault));
        case.body.extend(length(&withdrawn, has(|fault| matches!(fault, Fault::WithdrawnLength))));
        case.body.extend(withdrawn);
        case.body.extend(length(&attributes, has(|fault| matches!(fault, Fault::AttributesLength))));
        case.body.extend(attributes);
        case.body.extend(announced);
        case
    }

    /// Adds the mandatory attributes and a selection of optional ones. Up to two attributes are made faulty.
    fn add_attributes(
        &mut self,
        attributes: &mut Vec<Vec<u8>>,
        needs_next_hop: bool,
        choices: &mut Choices<'_>,
        how: &Decoding,
    ) {
        let with_numbers = if how.four_byte_as { &FOUR_BYTES } else { &TWO_BYTES };
        let all: Vec<&Attribute> = ATTRIBUTES.iter().chain(with_numbers).collect();
        let mut fates = BTreeMap::new();
        for _ in 0..choices.below(3) {
            let attribute = choices.pick(&all);
            fates.insert(attribute.code, Mutation::choose(choices, attribute));
        }
        let optional = [choices.below(256), choices.below(256)];
        for (number, attribute) in all.into_iter().enumerate() {
            let is_mandatory = match attribute.code {
                ORIGIN | AS_PATH => true,
                // If all routes are in MP_REACH_NLRI, NEXT_HOP is ignored even when it is malformed (RFC 4760, section 3).
                NEXT_HOP if !needs_next_hop => continue,
                NEXT_HOP => true,
                // RFC 4271, section 5.1.5.
                LOCAL_PREF => how.is_internal,
                _ => false,
            };
            let is_there = is_mandatory || optional[number / 8] & (1 << (number % 8)) != 0;
            let usual = if is_there { Mutation::Right } else { Mutation::Absent };
            let fate = fates.get(&attribute.code).copied().unwrap_or(usual);
            self.add(attributes, attribute, fate, is_mandatory, how);
        }
    }

    fn add(
        &mut self,
        attributes: &mut Vec<Vec<u8>>,
        attribute: &Attribute,
        fate: Mutation,
        is_mandatory: bool,
        how: &Decoding,
    ) {
        let &Attribute { code, flags, right, .. } = attribute;
        let is_ignored = attribute.is_internal && !how.is_internal;
        let (bytes, action) = match fate {
            // Section 3 (d), on missing mandatory attributes, applies only to messages that announce routes.
            Mutation::Absent if is_mandatory && !self.announced.is_empty() => (Vec::new(), Action::Withdraw),
            Mutation::Absent => (Vec::new(), Action::Take),
            Mutation::Right => (encode(flags, code, right), Action::Take),
            // Section 3 (g): all occurrences of an attribute after the first are discarded.
            Mutation::Twice(other) => {
                ([encode(flags, code, right), encode(flags, code, other)].concat(), Action::Take)
            }
            Mutation::Wrong(value) if is_ignored => (encode(flags, code, value), Action::Discard),
            Mutation::Wrong(value) => (encode(flags, code, value), attribute.if_wrong),
            // Keep the flags of an ignored attribute valid, because sections 3 (c) and 7 disagree about that case.
            Mutation::Misflagged(change) => match attribute.if_misflagged.filter(|_| !is_ignored) {
                Some(action) => (encode(flags ^ change, code, right), action),
                None => (encode(flags, code, right), Action::Take),
            },
        };
        let is_right = bytes.starts_with(&encode(flags, code, right));
        if let Some(is_on) = attribute.is_on {
            self.expected_attributes.push((code, is_on, is_right && !is_ignored));
        }
        attributes.push(bytes);
        self.action = self.action.max(action);
    }
}

impl Mutation {
    fn choose(choices: &mut Choices<'_>, attribute: &Attribute) -> Mutation {
        match choices.below(4) {
            0 => Mutation::Wrong(choices.pick::<&[u8]>(attribute.wrong)),
            1 => Mutation::Misflagged(*choices.pick(&[OPTIONAL, TRANSITIVE, OPTIONAL | TRANSITIVE])),
            2 => Mutation::Twice(choices.pick::<&[u8]>(attribute.wrong)),
            _ => Mutation::Absent,
        }
    }
}

impl Route {
    fn cidr(&self) -> Cidr {
        self.prefix.parse().unwrap()
    }
}

/// Encodes an attribute. Some codes use the Extended Length form, which any attribute may use (RFC 4271, section 4.3).
fn encode(flags: u8, code: u8, value: &[u8]) -> Vec<u8> {
    let length = u8::try_from(value.len()).unwrap();
    let is_long = code.is_multiple_of(3);
    let head = if is_long { vec![flags | EXTENDED, code, 0, length] } else { vec![flags, code, length] };
    [head.as_slice(), value].concat()
}
