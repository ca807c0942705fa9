//! Parts of rules about connections and packets (linux/netfilter/nf_tables.h, `nft_ct_keys`).

use std::borrow::Cow;

use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::Direction;
use tartan_model::Family;

use super::super::encode::{bits_of, compare, expression, expressions, load, verdict};
use super::super::uapi::*;
use super::shape::Rule;
use crate::wire::Attributes;

/// States of a packet's connection (`enum ip_conntrack_info`, `NF_CT_STATE_BIT`): a packet of none, one that is related to another connection,
/// the first one, and one that is not tracked.
pub(super) const INVALID: u32 = NF_CT_STATE_INVALID_BIT;
pub(super) const RELATED: u32 = ct_state_bit(IP_CT_RELATED);
pub(super) const NEW: u32 = ct_state_bit(IP_CT_NEW);
pub(super) const UNTRACKED: u32 = NF_CT_STATE_UNTRACKED_BIT;

/// In which direction's source the pod is.
pub(super) const fn own(direction: Direction) -> u8 {
    match direction {
        Direction::Ingress => IP_CT_DIR_REPLY,
        Direction::Egress => IP_CT_DIR_ORIGINAL,
    }
}

/// In which the other end is.
pub(super) const fn other(direction: Direction) -> u8 {
    match direction {
        Direction::Ingress => IP_CT_DIR_ORIGINAL,
        Direction::Egress => IP_CT_DIR_REPLY,
    }
}

/// The source of a direction of the connection (NFT_CT_SRC_IP, NFT_CT_SRC_IP6), to a register.
pub(super) fn end(direction: u8, family: Family, register: u32) -> Attributes {
    let key = match family {
        Family::Ipv4 => NFT_CT_SRC_IP,
        Family::Ipv6 => NFT_CT_SRC_IP6,
    };
    tracked(key, Some(direction), register)
}

/// The address that was called, before any translation (NFT_CT_DST_IP, NFT_CT_DST_IP6), to the first register.
pub(super) fn called(family: Family) -> Attributes {
    let key = match family {
        Family::Ipv4 => NFT_CT_DST_IP,
        Family::Ipv6 => NFT_CT_DST_IP6,
    };
    tracked(key, Some(IP_CT_DIR_ORIGINAL), 0)
}

/// The address of the other end, to the first register: that in the packet's header, or that of the connection.
pub(super) fn other_end(by_packet: bool, direction: Direction, family: Family) -> Vec<Attributes> {
    if by_packet {
        return in_header(direction == Direction::Ingress, family);
    }
    vec![end(other(direction), family, 0)]
}

/// The same of the own end.
pub(super) fn own_end(by_packet: bool, direction: Direction, family: Family) -> Vec<Attributes> {
    if by_packet {
        return in_header(direction == Direction::Egress, family);
    }
    vec![end(own(direction), family, 0)]
}

/// Source or destination of packets of a family, to the first register.
pub(super) fn in_header(is_source: bool, family: Family) -> Vec<Attributes> {
    let (number, source, destination): (&'static [u8], _, _) = match family {
        Family::Ipv4 => (&[NFPROTO_IPV4], Field::Ipv4Source, Field::Ipv4Destination),
        Family::Ipv6 => (&[NFPROTO_IPV6], Field::Ipv6Source, Field::Ipv6Destination),
    };
    let address = load(if is_source { source } else { destination }, 0);
    let is_of_family = Statement::Is(Field::Nfproto, Cow::Borrowed(number));
    expressions(&is_of_family).into_iter().chain([address]).collect()
}

/// How many registers the addresses of a family fill.
pub(super) const fn registers(family: Family) -> u32 {
    match family {
        Family::Ipv4 => 1,
        Family::Ipv6 => 4,
    }
}

/// What is known of the connection, to a register.
pub(super) fn tracked(key: u32, direction: Option<u8>, register: u32) -> Attributes {
    let data = Attributes::default().number(NFTA_CT_DREG, NFT_REG32_00 + register).number(NFTA_CT_KEY, key);
    expression(
        "ct",
        direction.into_iter().fold(data, |data, direction| data.bytes(NFTA_CT_DIRECTION, &[direction])),
    )
}

/// Whether the packet is in one of these states.
pub(super) fn is_in_state(states: u32) -> Vec<Attributes> {
    vec![tracked(NFT_CT_STATE, None, 0), bits_of(states, 0), compare(NFT_CMP_NEQ, &[0; 4])]
}

/// Whether the packet goes in this direction of its connection.
pub(super) fn goes(direction: u8) -> Vec<Attributes> {
    vec![tracked(NFT_CT_DIRECTION, None, 0), compare(NFT_CMP_EQ, &[direction])]
}

/// Whether somebody translates where the connection was sent to.
pub(super) fn is_translated() -> Vec<Attributes> {
    vec![tracked(NFT_CT_STATUS, None, 0), bits_of(IPS_DST_NAT, 0), compare(NFT_CMP_NEQ, &[0; 4])]
}

/// Whether the node itself made the packet: it came in by no link (NFT_META_IIF). The hook `postrouting` knows since Linux 5.7
/// by which link others came.
pub(super) fn is_of_node() -> Vec<Attributes> {
    vec![load(Field::Iif, 0), compare(NFT_CMP_EQ, &[0; 4])]
}

/// Bytes of the IP header, to the first register.
pub(super) fn of_header(offset: u32, length: u32) -> Attributes {
    let of = Attributes::default()
        .number(NFTA_PAYLOAD_DREG, NFT_REG32_00)
        .number(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_NETWORK_HEADER);
    expression("payload", of.number(NFTA_PAYLOAD_OFFSET, offset).number(NFTA_PAYLOAD_LEN, length))
}

/// Whether the registers from the first on are in a set.
pub(super) fn looked_up(set: &str) -> Attributes {
    lookup(set, 0)
}

/// Whether they are not.
pub(super) fn not_in(set: &str) -> Attributes {
    lookup(set, NFT_LOOKUP_F_INV)
}

fn lookup(set: &str, flags: u32) -> Attributes {
    let data = Attributes::default().text(NFTA_LOOKUP_SET, set).number(NFTA_LOOKUP_SREG, NFT_REG32_00);
    expression("lookup", data.number(NFTA_LOOKUP_FLAGS, flags))
}

/// The verdict that the registers from the first on lead to.
pub(super) fn mapped(map: &str) -> Attributes {
    let data = Attributes::default()
        .text(NFTA_LOOKUP_SET, map)
        .number(NFTA_LOOKUP_SREG, NFT_REG32_00)
        .number(NFTA_LOOKUP_DREG, NFT_REG_VERDICT)
        .number(NFTA_LOOKUP_FLAGS, 0);
    expression("lookup", data)
}

/// The packet goes on.
pub(super) fn accept() -> Attributes {
    verdict(NF_ACCEPT, None)
}

/// The packet goes back to where it was jumped from.
pub(super) fn back() -> Attributes {
    verdict(NFT_RETURN, None)
}

/// The packet goes through another chain, and on if that lets it.
pub(super) fn jump(chain: &str) -> Attributes {
    verdict(NFT_JUMP, Some(chain))
}

/// The packet goes on in another chain for good.
pub(super) fn goto(chain: &str) -> Attributes {
    verdict(NFT_GOTO, Some(chain))
}

pub(super) fn rule(expressions: impl IntoIterator<Item = Attributes>) -> Rule {
    Rule { expressions: expressions.into_iter().collect(), about: String::new() }
}

/// The expressions of statements, in order.
pub(super) fn all_of(statements: &[Statement]) -> Vec<Attributes> {
    statements.iter().flat_map(expressions).collect()
}

/// A rule with an end behind what has to hold.
pub(super) fn rule_if(mut holds: Vec<Attributes>, then: Attributes) -> Rule {
    holds.push(then);
    rule(holds)
}
