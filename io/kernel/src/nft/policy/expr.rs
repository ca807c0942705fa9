//! Builders for the nftables expressions in policy rules: conntrack and header loads, set lookups, and verdicts.
//!
//! A `register` argument is an offset from `NFT_REG32_00`, which the comments call the first register.

use std::borrow::Cow;

use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::Direction;
use tartan_model::Family;

use super::super::encode::{bitwise, compare, expression, expressions, load, verdict};
use super::super::uapi::*;
use super::layout::Rule;
use crate::wire::Attributes;

// Bits of `ct state`, which can be combined in the argument of `is_in_state`.
pub(super) const INVALID: u32 = NF_CT_STATE_INVALID_BIT;
pub(super) const RELATED: u32 = ct_state_bit(IP_CT_RELATED);
pub(super) const NEW: u32 = ct_state_bit(IP_CT_NEW);
pub(super) const UNTRACKED: u32 = NF_CT_STATE_UNTRACKED_BIT;

/// Returns the conntrack direction whose source is the endpoint that the policy applies to. For ingress the endpoint is
/// the server, and for egress it is the client.
pub(super) const fn endpoint_direction(direction: Direction) -> u8 {
    match direction {
        Direction::Ingress => IP_CT_DIR_REPLY,
        Direction::Egress => IP_CT_DIR_ORIGINAL,
    }
}

/// Returns the conntrack direction whose source is the endpoint's peer.
pub(super) const fn peer_direction(direction: Direction) -> u8 {
    match direction {
        Direction::Ingress => IP_CT_DIR_ORIGINAL,
        Direction::Egress => IP_CT_DIR_REPLY,
    }
}

/// Loads the source address of a conntrack direction into a register: the client for the original direction, and the
/// server (after DNAT) for the reply direction.
pub(super) fn ct_source(direction: u8, family: Family, register: u32) -> Attributes {
    let key = match family {
        Family::Ipv4 => NFT_CT_SRC_IP,
        Family::Ipv6 => NFT_CT_SRC_IP6,
    };
    ct_load(key, Some(direction), register)
}

/// Loads the connection's original destination address, before DNAT, into the first register.
pub(super) fn original_destination(family: Family) -> Attributes {
    let key = match family {
        Family::Ipv4 => NFT_CT_DST_IP,
        Family::Ipv6 => NFT_CT_DST_IP6,
    };
    ct_load(key, Some(IP_CT_DIR_ORIGINAL), 0)
}

/// Loads the peer's address into the first register: from the IP header if `by_packet` is true, otherwise from
/// conntrack.
pub(super) fn peer_address(by_packet: bool, direction: Direction, family: Family) -> Vec<Attributes> {
    if by_packet {
        return header_address(direction == Direction::Ingress, family);
    }
    vec![ct_source(peer_direction(direction), family, 0)]
}

/// Loads the endpoint's own address into the first register: from the IP header if `by_packet` is true, otherwise from
/// conntrack.
pub(super) fn endpoint_address(by_packet: bool, direction: Direction, family: Family) -> Vec<Attributes> {
    if by_packet {
        return header_address(direction == Direction::Egress, family);
    }
    vec![ct_source(endpoint_direction(direction), family, 0)]
}

/// Matches packets of one IP family, and loads their source or destination address into the first register.
pub(super) fn header_address(is_source: bool, family: Family) -> Vec<Attributes> {
    let (number, source, destination): (&'static [u8], _, _) = match family {
        Family::Ipv4 => (&[NFPROTO_IPV4], Field::Ipv4Source, Field::Ipv4Destination),
        Family::Ipv6 => (&[NFPROTO_IPV6], Field::Ipv6Source, Field::Ipv6Destination),
    };
    let address = load(if is_source { source } else { destination }, 0);
    let is_of_family = Statement::Is(Field::Nfproto, Cow::Borrowed(number));
    expressions(&is_of_family).into_iter().chain([address]).collect()
}

/// Returns the number of 4-byte registers that an address of this family occupies.
pub(super) const fn registers(family: Family) -> u32 {
    match family {
        Family::Ipv4 => 1,
        Family::Ipv6 => 4,
    }
}

/// Loads a conntrack field (`NFT_CT_*`) into a register. The protocol, addresses and ports are those of the connection,
/// even if the packet is an ICMP error related to it.
pub(super) fn ct_load(key: u32, direction: Option<u8>, register: u32) -> Attributes {
    let data = Attributes::default().number(NFTA_CT_DREG, NFT_REG32_00 + register).number(NFTA_CT_KEY, key);
    expression(
        "ct",
        direction.into_iter().fold(data, |data, direction| data.bytes(NFTA_CT_DIRECTION, &[direction])),
    )
}

/// Matches packets that are in any of the given conntrack states.
pub(super) fn is_in_state(states: u32) -> Vec<Attributes> {
    vec![ct_load(NFT_CT_STATE, None, 0), bitwise(states, 0), compare(NFT_CMP_NEQ, &[0; 4])]
}

/// Matches packets that travel in the given conntrack direction (original or reply).
pub(super) fn has_direction(direction: u8) -> Vec<Attributes> {
    vec![ct_load(NFT_CT_DIRECTION, None, 0), compare(NFT_CMP_EQ, &[direction])]
}

/// Matches connections whose destination is translated (DNAT).
pub(super) fn is_dnat() -> Vec<Attributes> {
    vec![ct_load(NFT_CT_STATUS, None, 0), bitwise(IPS_DST_NAT, 0), compare(NFT_CMP_NEQ, &[0; 4])]
}

/// Matches packets that the node itself generated, which have no input interface. In the postrouting hook this needs
/// Linux 5.7, which made the input interface of forwarded packets available there.
pub(super) fn is_locally_generated() -> Vec<Attributes> {
    vec![load(Field::Iif, 0), compare(NFT_CMP_EQ, &[0; 4])]
}

/// Loads bytes of the IP header into the first register.
pub(super) fn ip_header_bytes(offset: u32, length: u32) -> Attributes {
    let of = Attributes::default()
        .number(NFTA_PAYLOAD_DREG, NFT_REG32_00)
        .number(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_NETWORK_HEADER);
    expression("payload", of.number(NFTA_PAYLOAD_OFFSET, offset).number(NFTA_PAYLOAD_LEN, length))
}

/// Matches if the key that starts at the first register is in the set.
pub(super) fn in_set(set: &str) -> Attributes {
    lookup(set, 0)
}

/// Matches if the key that starts at the first register is not in the set.
pub(super) fn not_in(set: &str) -> Attributes {
    lookup(set, NFT_LOOKUP_F_INV)
}

fn lookup(set: &str, flags: u32) -> Attributes {
    let data = Attributes::default().text(NFTA_LOOKUP_SET, set).number(NFTA_LOOKUP_SREG, NFT_REG32_00);
    expression("lookup", data.number(NFTA_LOOKUP_FLAGS, flags))
}

/// Looks up the key that starts at the first register in a verdict map (`vmap`), and applies the verdict found.
pub(super) fn verdict_map(map: &str) -> Attributes {
    let data = Attributes::default()
        .text(NFTA_LOOKUP_SET, map)
        .number(NFTA_LOOKUP_SREG, NFT_REG32_00)
        .number(NFTA_LOOKUP_DREG, NFT_REG_VERDICT)
        .number(NFTA_LOOKUP_FLAGS, 0);
    expression("lookup", data)
}

pub(super) fn accept() -> Attributes {
    verdict(NF_ACCEPT, None)
}

/// Returns from the current chain to the rule after the last `jump`.
pub(super) fn return_verdict() -> Attributes {
    verdict(NFT_RETURN, None)
}

/// Evaluates another chain, and continues with the next rule if that chain returns.
pub(super) fn jump(chain: &str) -> Attributes {
    verdict(NFT_JUMP, Some(chain))
}

/// Continues in another chain, without returning to this one.
pub(super) fn goto(chain: &str) -> Attributes {
    verdict(NFT_GOTO, Some(chain))
}

pub(super) fn rule(expressions: impl IntoIterator<Item = Attributes>) -> Rule {
    Rule { expressions: expressions.into_iter().collect(), comment: String::new() }
}

/// Encodes statements as a list of expressions.
pub(super) fn encode_statements(statements: &[Statement]) -> Vec<Attributes> {
    statements.iter().flat_map(expressions).collect()
}

/// Builds a rule that executes `then` if all conditions match.
pub(super) fn rule_if(mut conditions: Vec<Attributes>, then: Attributes) -> Rule {
    conditions.push(then);
    rule(conditions)
}
