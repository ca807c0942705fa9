//! Decodes the nftables expressions that are known not to need every packet of a flow (linux/netfilter/nf_tables.h). All others
//! become [`Expression::Unknown`].

use tartan_dataplane::cacheable::{Comparison, Expression, Outcome, Source, Verdict};

use super::super::uapi::*;
use super::extensions;
use crate::wire::{self, be_u32, find};

const NFT_CONTINUE: i32 = -1;
const NFT_BREAK: i32 = -2;
const NFT_OBJECT_COUNTER: u32 = 1;
const TCP_OPTION_MSS: u8 = 2;

/// Decodes one element of a rule's list of expressions.
pub(super) fn decode(expression: &[u8]) -> Vec<Expression> {
    let name = find(expression, NFTA_EXPR_NAME).and_then(wire::text).unwrap_or_default();
    let data = Data(find(expression, NFTA_EXPR_DATA).unwrap_or_default());
    let extension = |decode: fn(&str, u32, &[u8]) -> Option<Vec<Expression>>| {
        let name = data.text(NFTA_MATCH_NAME).unwrap_or_default();
        let info = find(data.0, NFTA_MATCH_INFO).unwrap_or_default();
        decode(name, data.number(NFTA_MATCH_REV).unwrap_or(0), info)
            .unwrap_or_else(|| vec![Expression::Unknown(name.into())])
    };
    match name {
        "match" => extension(extensions::matches),
        "target" => extension(extensions::target),
        _ if is_passive(name, data) => Vec::new(),
        _ => vec![known(name, data).unwrap_or_else(|| Expression::Unknown(name.into()))],
    }
}

/// Returns true if an expression only observes packets, or changes only those that are never cached.
fn is_passive(name: &str, data: Data<'_>) -> bool {
    const NFT_META_NFTRACE: u32 = 12;
    match name {
        "counter" | "log" | "last" => true,
        "objref" => data.number(1) == Some(NFT_OBJECT_COUNTER),
        "meta" => {
            data.number(NFTA_META_SREG).is_some() && data.number(NFTA_META_KEY) == Some(NFT_META_NFTRACE)
        }
        // Writes the maximum segment size, which only a SYN has.
        "exthdr" => {
            data.number(7).is_some()
                && data.number(6) == Some(1)
                && find(data.0, 2) == Some(&[TCP_OPTION_MSS])
        }
        _ => false,
    }
}

/// The attributes of an expression.
#[derive(Clone, Copy)]
pub(super) struct Data<'a>(pub(super) &'a [u8]);

impl<'a> Data<'a> {
    pub(super) fn number(self, kind: u16) -> Option<u32> {
        be_u32(find(self.0, kind)?)
    }

    pub(super) fn text(self, kind: u16) -> Option<&'a str> {
        wire::text(find(self.0, kind)?)
    }

    fn size(self, kind: u16) -> Option<usize> {
        Some(self.number(kind)? as usize)
    }

    pub(super) fn value(self, kind: u16) -> Option<Vec<u8>> {
        Some(find(find(self.0, kind)?, NFTA_DATA_VALUE)?.to_vec())
    }

    /// Returns the offset of a data register in bytes.
    fn register(self, kind: u16) -> Option<usize> {
        match self.number(kind)? {
            number @ NFT_REG_1..=NFT_REG_4 => Some((number - NFT_REG_1) as usize * 16),
            number => Some(number.checked_sub(NFT_REG32_00)? as usize * 4),
        }
    }
}

/// Attributes that no other module uses are given by their numbers.
fn known(name: &str, data: Data<'_>) -> Option<Expression> {
    let load =
        |register: u16, source: Source| Some(Expression::Load { source, to: data.register(register)? });
    match name {
        "immediate" if data.number(NFTA_IMMEDIATE_DREG)? == NFT_REG_VERDICT => {
            verdict(find(data.0, NFTA_IMMEDIATE_DATA)?).map(Expression::Verdict)
        }
        "immediate" => load(NFTA_IMMEDIATE_DREG, Source::Constant(data.value(NFTA_IMMEDIATE_DATA)?)),
        "payload" => load(NFTA_PAYLOAD_DREG, payload(data)?),
        "meta" if data.number(NFTA_META_SREG).is_some() => {
            let is_replayed = matches!(data.number(NFTA_META_KEY)?, NFT_META_MARK | NFT_META_PRIORITY);
            is_replayed.then_some(Expression::Change(Some(data.register(NFTA_META_SREG)?)))
        }
        "meta" => load(NFTA_META_DREG, meta(data.number(NFTA_META_KEY)?)?),
        // Everything that a rule can set belongs to the connection.
        "ct" if data.number(NFTA_CT_SREG).is_some() => {
            Some(Expression::Change(Some(data.register(NFTA_CT_SREG)?)))
        }
        "ct" => load(NFTA_CT_DREG, conntrack(data.number(NFTA_CT_KEY)?)?),
        // The result is an interface's name only for `NFT_FIB_RESULT_OIFNAME`.
        "fib" => load(NFTA_FIB_DREG, Source::Steady(if data.number(NFTA_FIB_RESULT)? == 2 { 16 } else { 4 })),
        "rt" => load(
            NFTA_RT_DREG,
            Source::Steady(if data.number(NFTA_RT_KEY)? == NFT_RT_NEXTHOP6 { 16 } else { 4 }),
        ),
        "numgen" => load(NFTA_NG_DREG, Source::Varying(4, "a match that samples packets")),
        "exthdr" => extension_header(data),
        "cmp" => {
            let comparison = match data.number(NFTA_CMP_OP)? {
                NFT_CMP_EQ => Comparison::Equal,
                NFT_CMP_NEQ => Comparison::NotEqual,
                _ => Comparison::Order,
            };
            Some(Expression::Compare {
                register: data.register(NFTA_CMP_SREG)?,
                comparison,
                value: data.value(NFTA_CMP_DATA)?,
            })
        }
        "range" => Some(Expression::Compare {
            register: data.register(1)?,
            comparison: Comparison::Order,
            value: data.value(3)?,
        }),
        "bitwise" => bitwise(data),
        "byteorder" => {
            let length = data.size(NFTA_BYTEORDER_LEN)?;
            let from = vec![(data.register(NFTA_BYTEORDER_SREG)?, length)];
            Some(Expression::Mix { from, to: data.register(NFTA_BYTEORDER_DREG)?, length })
        }
        // The symmetric hash has no operand, and covers addresses and ports.
        "hash" => Some(Expression::Mix {
            from: data.register(1).zip(data.size(3)).into_iter().collect(),
            to: data.register(2)?,
            length: 4,
        }),
        "lookup" => Some(Expression::Lookup {
            register: data.register(NFTA_LOOKUP_SREG)?,
            set: data.text(NFTA_LOOKUP_SET)?.into(),
            is_inverted: data.number(NFTA_LOOKUP_FLAGS).unwrap_or(0) & NFT_LOOKUP_F_INV != 0,
            to: data.register(NFTA_LOOKUP_DREG),
        }),
        "limit" => Some(Expression::Test(Outcome::ByPacket("a rate limit"))),
        "quota" => Some(Expression::Test(Outcome::ByPacket("a quota"))),
        "notrack" => Some(Expression::Change(None)),
        "reject" => Some(Expression::Verdict(Verdict::Drop)),
        _ => None,
    }
}

/// Decodes the data of an `immediate` expression or of a verdict map's element.
pub(super) fn verdict(data: &[u8]) -> Option<Verdict> {
    let verdict = Data(find(data, NFTA_DATA_VERDICT)?);
    let chain = || verdict.text(NFTA_VERDICT_CHAIN).map(str::to_owned);
    match verdict.number(NFTA_VERDICT_CODE)?.cast_signed() {
        NF_ACCEPT => Some(Verdict::Accept),
        NF_DROP => Some(Verdict::Drop),
        NFT_CONTINUE | NFT_BREAK => Some(Verdict::Continue),
        NFT_RETURN => Some(Verdict::Return),
        NFT_JUMP => chain().map(Verdict::Jump),
        NFT_GOTO => chain().map(Verdict::Goto),
        _ => None,
    }
}

fn payload(data: Data<'_>) -> Option<Source> {
    let (offset, length) = (data.size(NFTA_PAYLOAD_OFFSET)?, data.size(NFTA_PAYLOAD_LEN)?);
    Some(match data.number(NFTA_PAYLOAD_BASE)? {
        NFT_PAYLOAD_LL_HEADER => Source::LinkHeader { offset, length },
        NFT_PAYLOAD_NETWORK_HEADER => Source::NetworkHeader { offset, length },
        NFT_PAYLOAD_TRANSPORT_HEADER => Source::TransportHeader { offset, length },
        _ => Source::Varying(length, "a match on a packet's content"),
    })
}

/// Returns the source of a key in `enum nft_meta_keys`.
fn meta(key: u32) -> Option<Source> {
    Some(match key {
        NFT_META_LEN => Source::Varying(4, "a match on a packet's length"),
        1 => Source::EtherType,
        NFT_META_NFPROTO => Source::Family,
        NFT_META_L4PROTO => Source::Protocol,
        // The names and kinds of interfaces and bridges.
        NFT_META_IIFNAME | NFT_META_OIFNAME | 17 | 18 | NFT_META_IIFKIND | NFT_META_OIFKIND | 34 => {
            Source::Steady(16)
        }
        // The indexes, types and groups of interfaces, the socket's owner and cgroup, and the route's realm.
        NFT_META_PRIORITY | NFT_META_MARK | NFT_META_IIF | 5 | 8..=11 | 13 | 21..=23 | 33 => {
            Source::Steady(4)
        }
        NFT_META_PKTTYPE | NFT_META_SECPATH => Source::Steady(1),
        20 | 24 => Source::Varying(4, "a match that samples packets"),
        30..=32 => Source::Varying(8, "a match on the time"),
        _ => return None,
    })
}

/// Returns the source of a key in `enum nft_ct_keys`.
fn conntrack(key: u32) -> Option<Source> {
    Some(match key {
        NFT_CT_STATE => Source::ConnectionState,
        // The mark, the family, the zone and the ID.
        NFT_CT_DIRECTION | NFT_CT_STATUS | 3 | 7 | NFT_CT_PROTOCOL..=NFT_CT_PROTO_DST | NFT_CT_ZONE | 23 => {
            Source::Steady(4)
        }
        NFT_CT_SRC_IP | NFT_CT_DST_IP => Source::Steady(4),
        // The helper's name, and addresses of any family.
        6 | 8 | 9 | NFT_CT_LABELS | NFT_CT_SRC_IP6 | NFT_CT_DST_IP6 => Source::Steady(16),
        14..=16 => Source::Varying(8, "a match on a connection's bytes or packets"),
        _ => return None,
    })
}

fn bitwise(data: Data<'_>) -> Option<Expression> {
    let (from, to) = (data.register(NFTA_BITWISE_SREG)?, data.register(NFTA_BITWISE_DREG)?);
    if let Some((mask, xor)) = data.value(NFTA_BITWISE_MASK).zip(data.value(NFTA_BITWISE_XOR)) {
        return Some(Expression::Mask { from, to, mask, xor });
    }
    let length = data.size(NFTA_BITWISE_LEN)?;
    let operands = [Some(from), data.register(8)].into_iter().flatten();
    Some(Expression::Mix { from: operands.map(|register| (register, length)).collect(), to, length })
}

/// Decodes a read of an IPv6 extension header, an IPv4 option or a TCP option. Cached packets have only the last of these.
fn extension_header(data: Data<'_>) -> Option<Expression> {
    const IS_PRESENT: u32 = 1;
    let to = data.register(1)?;
    match data.number(6).unwrap_or(0) {
        0 | 2 if data.number(5).unwrap_or(0) & IS_PRESENT != 0 => {
            Some(Expression::Load { source: Source::Constant(vec![0]), to })
        }
        0 | 2 => Some(Expression::Test(Outcome::None)),
        _ => Some(Expression::Load {
            source: Source::Varying(data.size(4)?, "a match on a packet's content"),
            to,
        }),
    }
}
