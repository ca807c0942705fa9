//! Checks whether a set, chain or rule that the kernel dumped matches the one that Tartan would write.

use tartan_dataplane::nftables::{Chain, Rule, Set};

use super::super::encode::{ANONYMOUS_SET, encode_chain, encode_rule, encode_set};
use super::super::uapi::*;
use super::ID;
use crate::wire::{self, Attributes};

pub(super) fn set_matches(set: &Set, body: &[u8]) -> bool {
    const DEFINING: [u16; 4] = [NFTA_SET_FLAGS, NFTA_SET_KEY_TYPE, NFTA_SET_KEY_LEN, NFTA_SET_DATA_TYPE];
    let numbers =
        |body: &[u8]| DEFINING.map(|kind| wire::find(body, kind).and_then(wire::be_u32).unwrap_or(0));
    numbers(encode_set(ID, set).as_bytes()) == numbers(body)
}

/// Returns true if the dumped chain and its dumped rules match `chain`, with the rules in the same order.
pub(super) fn chain_matches(chain: &Chain, body: &[u8], rules: &[Vec<u8>]) -> bool {
    const BASE: [u16; 3] = [NFTA_CHAIN_HOOK, NFTA_CHAIN_POLICY, NFTA_CHAIN_TYPE];
    let wanted = encode_chain(ID, chain);
    let base =
        |body| BASE.map(|kind| wire::attributes_with_nested_flag(body).find(|(found, ..)| *found == kind));
    let same = base(wanted.as_bytes()).into_iter().zip(base(body)).all(|pair| match pair {
        (Some((_, is_nested, wanted)), Some((_, _, found))) => is_within(is_nested, wanted, found),
        (None, None) => true,
        _ => false,
    });
    same && rules.len() == chain.rules.len()
        && chain.rules.iter().zip(rules).all(|(wanted, found)| rule_matches(wanted, found))
}

fn rule_matches(rule: &Rule, body: &[u8]) -> bool {
    let wanted = encode_rule(Attributes::default(), rule, 0);
    let [ours, found] = [wanted.as_bytes(), body].map(|body| {
        let list = wire::find(body, NFTA_RULE_EXPRESSIONS).unwrap_or_default();
        wire::attributes(list).map(|(_, expression)| expression).collect::<Vec<_>>()
    });
    wire::find(wanted.as_bytes(), NFTA_RULE_USERDATA) == wire::find(body, NFTA_RULE_USERDATA)
        && ours.len() == found.len()
        && ours.iter().zip(found).all(|(wanted, found)| expression_matches(wanted, found))
}

/// Compares two expressions. The kernel's dump may contain extra attributes with default values, which are ignored.
fn expression_matches(wanted: &[u8], found: &[u8]) -> bool {
    let [(name, wanted), (found_name, found)] = [wanted, found].map(|bytes| {
        let name = wire::find(bytes, NFTA_EXPR_NAME).and_then(wire::text).unwrap_or_default();
        (name, wire::find(bytes, NFTA_EXPR_DATA).unwrap_or_default())
    });
    let registers = registers(name);
    // Counter values change with traffic, so they are not compared.
    name == found_name
        && (name == "counter"
            || wire::attributes_with_nested_flag(wanted).all(|(kind, is_nested, wanted)| {
                if name == "lookup" && kind == NFTA_LOOKUP_SET_ID {
                    return true;
                }
                let Some(found) = wire::find(found, kind) else { return false };
                if registers.contains(&kind) {
                    return register(wanted) == register(found);
                }
                if name == "lookup" && wire::text(wanted) == Some(ANONYMOUS_SET) {
                    return wire::text(found).is_some_and(is_anonymous);
                }
                is_within(is_nested, wanted, found)
            }))
}

/// Returns true if a set belongs to a single rule, and changes only with it.
pub(super) fn is_anonymous(set: &str) -> bool {
    set.starts_with(ANONYMOUS_SET.trim_end_matches("%d"))
}

/// For a nested attribute, returns true if `found` contains everything in `wanted`. Otherwise compares the bytes.
fn is_within(is_nested: bool, wanted: &[u8], found: &[u8]) -> bool {
    if !is_nested {
        return wanted == found;
    }
    wire::attributes_with_nested_flag(wanted).all(|(kind, is_nested, wanted)| {
        wire::find(found, kind).is_some_and(|found| is_within(is_nested, wanted, found))
    })
}

/// Returns the attributes of an expression type that hold register numbers.
fn registers(name: &str) -> &'static [u16] {
    match name {
        "ct" => &[NFTA_CT_DREG, NFTA_CT_SREG],
        "bitwise" => &[NFTA_BITWISE_SREG, NFTA_BITWISE_DREG],
        "lookup" => &[NFTA_LOOKUP_SREG, NFTA_LOOKUP_DREG],
        "meta" => &[NFTA_META_DREG, NFTA_META_SREG],
        "payload" => &[NFTA_PAYLOAD_DREG, NFTA_PAYLOAD_SREG],
        "byteorder" => &[NFTA_BYTEORDER_SREG, NFTA_BYTEORDER_DREG],
        "numgen" => &[NFTA_NG_DREG],
        "cmp" => &[NFTA_CMP_SREG],
        "immediate" => &[NFTA_IMMEDIATE_DREG],
        "fib" => &[NFTA_FIB_DREG],
        "dynset" => &[NFTA_DYNSET_SREG_KEY],
        "rt" => &[NFTA_RT_DREG],
        _ => &[],
    }
}

/// Normalizes a register number. Each 16-byte register overlaps four 4-byte registers, and the kernel dumps the number
/// of the 16-byte register where it can (net/netfilter/nf_tables_api.c, `nft_dump_register`).
fn register(value: &[u8]) -> Option<u32> {
    wire::be_u32(value).map(|number| match number {
        NFT_REG_1..=NFT_REG_4 => NFT_REG32_00 + (number - NFT_REG_1) * 4,
        number => number,
    })
}
