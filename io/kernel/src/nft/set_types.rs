//! Encodes the user data from which `nft` learns how to list a set (nftables, `src/mnl.c`, `mnl_nft_set_add`). The kernel only
//! stores this data.

use tartan_dataplane::nftables::{Data, Field, KeyType, Set, TableFamily};
use tartan_model::Family;

use super::fields::{FieldSource, source_of};
use super::uapi::*;

// `enum nftnl_udata_set_types`
const KEY_TYPEOF: u8 = 3;
const DATA_TYPEOF: u8 = 4;
// `enum expr_types`
const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CT: u32 = 12;
const EXPR_CONCAT: u32 = 13;
const EXPR_NUMGEN: u32 = 23;
// `enum proto_desc_id`
const DESC_TH: u32 = 11;
const DESC_IP: u32 = 12;
const DESC_IP6: u32 = 13;
const DESC_ETHER: u32 = 17;

pub(super) fn user_data(table: TableFamily, set: &Set) -> Vec<u8> {
    let mut all = Vec::new();
    if matches!(set.key, [KeyType::IfName | KeyType::Mark | KeyType::Priority | KeyType::Labels]) {
        all.extend(entry(NFTNL_UDATA_SET_KEYBYTEORDER, &BYTEORDER_HOST_ENDIAN.to_ne_bytes()));
    }
    let (key, data) = set.listed_as.split_at_checked(set.key.len()).unwrap_or_default();
    if matches!(set.data, Data::Values([KeyType::Priority])) || data == [Field::Priority] {
        all.extend(entry(NFTNL_UDATA_SET_DATABYTEORDER, &BYTEORDER_HOST_ENDIAN.to_ne_bytes()));
    }
    for (kind, fields) in [(KEY_TYPEOF, key), (DATA_TYPEOF, data)] {
        match fields {
            [] => {}
            [field] => all.extend(entry(kind, &type_of(table, *field))),
            _ => all.extend(entry(
                kind,
                &expression(EXPR_CONCAT, fields.iter().map(|field| type_of(table, *field))),
            )),
        }
    }
    all
}

/// Encodes the expression that `nft` prints after `typeof`.
fn type_of(table: TableFamily, field: Field) -> Vec<u8> {
    // A named header field is a protocol and an index into its templates (nftables, `include/proto.h`).
    let (kind, numbers) = match (field, source_of(field)) {
        // In an `inet` table, `nft` does not know the link layer, and lists its fields as numbers.
        (Field::EtherSource, _) if table != TableFamily::Inet => (EXPR_PAYLOAD, vec![DESC_ETHER, 2]),
        (Field::Source(Family::Ipv4), _) => (EXPR_PAYLOAD, vec![DESC_IP, 11]),
        (Field::Destination(Family::Ipv4), _) => (EXPR_PAYLOAD, vec![DESC_IP, 12]),
        (Field::Source(Family::Ipv6), _) => (EXPR_PAYLOAD, vec![DESC_IP6, 8]),
        (Field::Destination(Family::Ipv6), _) => (EXPR_PAYLOAD, vec![DESC_IP6, 9]),
        (Field::SourcePort, _) => (EXPR_PAYLOAD, vec![DESC_TH, 1]),
        (Field::DestinationPort, _) => (EXPR_PAYLOAD, vec![DESC_TH, 2]),
        (Field::CtLabels, _) => (EXPR_CT, vec![NFT_CT_LABELS, u32::MAX]),
        (_, FieldSource::Payload { base, offset, length }) => {
            (EXPR_PAYLOAD, vec![0, 0, base + 1, offset * 8, length * 8])
        }
        (_, FieldSource::Meta { key, .. }) => (EXPR_META, vec![key]),
        (_, FieldSource::Random { first, count }) => (EXPR_NUMGEN, vec![NFT_NG_RANDOM, count, first]),
        // `nft` then uses the set's own types.
        (_, FieldSource::Route { .. } | FieldSource::Conntrack { .. }) => return Vec::new(),
    };
    expression(kind, numbers.into_iter().map(|number| number.to_ne_bytes().into()))
}

/// Encodes an expression's type and its attributes, which are numbered from 0.
fn expression(kind: u32, attributes: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    let nested: Vec<u8> = (0..).zip(attributes).flat_map(|(index, value)| entry(index, &value)).collect();
    [entry(0, &kind.to_ne_bytes()), entry(1, &nested)].concat()
}

fn entry(kind: u8, value: &[u8]) -> Vec<u8> {
    [&[kind, u8::try_from(value.len()).unwrap_or(u8::MAX)], value].concat()
}
