//! Encodes and decodes set elements.

use tartan_dataplane::Protocol;
use tartan_dataplane::nftables::{Data, Element, KeyType, Name, Set, TableId, Value, Verdict};
use tartan_model::{Cidr, IfName, Mac, Vni};

use super::encode::{self, encode_comment, in_table, verdict_data};
use super::socket::Nftables;
use super::uapi::*;
use crate::KernelError;
use crate::wire::{self, Attributes, address, octets};

/// A set element as netlink carries it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RawElement {
    pub(super) set: Name,
    pub(super) key: Vec<u8>,
    /// The last key of the range, in sets with concatenated keys.
    pub(super) end: Option<Vec<u8>>,
    /// True if the element ends a range, in sets of plain address ranges. Its key is the first address after the range.
    pub(super) is_interval_end: bool,
    /// The value of a map that is not a verdict map.
    pub(super) data: Option<Vec<u8>>,
    pub(super) verdict: Option<Verdict>,
    /// A comment that `nft list` shows.
    pub(super) comment: String,
}

impl RawElement {
    pub(super) fn new(set: impl Into<Name>, key: Vec<u8>, verdict: Option<Verdict>) -> RawElement {
        RawElement {
            set: set.into(),
            key,
            data: None,
            end: None,
            is_interval_end: false,
            verdict,
            comment: String::new(),
        }
    }

    /// Encodes the element. If `whole` is false, omits the value and the comment, which a deletion does not need.
    pub(super) fn encode(&self, whole: bool) -> Attributes {
        let value = |bytes: &[u8]| Attributes::default().bytes(NFTA_DATA_VALUE, bytes);
        let mut all = Attributes::default().nested(NFTA_SET_ELEM_KEY, value(&self.key));
        if self.is_interval_end {
            all = all.number(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_INTERVAL_END);
        }
        if let Some(end) = &self.end {
            all = all.nested(NFTA_SET_ELEM_KEY_END, value(end));
        }
        if let Some(verdict) = self.verdict.as_ref().filter(|_| whole) {
            all = all.nested(NFTA_SET_ELEM_DATA, verdict_data(verdict));
        }
        if let Some(data) = self.data.as_ref().filter(|_| whole) {
            all = all.nested(NFTA_SET_ELEM_DATA, value(data));
        }
        if whole && !self.comment.is_empty() {
            all = all.bytes(NFTA_SET_ELEM_USERDATA, &encode_comment(&self.comment));
        }
        all
    }

    /// Decodes a dumped element. Returns `None` if it has an attribute or flag that Tartan never writes.
    pub(super) fn decode(set: &Set, bytes: &[u8]) -> Option<RawElement> {
        let mut element = RawElement::new(set.name.clone(), Vec::new(), None);
        for (kind, value) in wire::attributes(bytes) {
            match kind {
                NFTA_SET_ELEM_KEY => element.key = wire::find(value, NFTA_DATA_VALUE)?.to_vec(),
                NFTA_SET_ELEM_KEY_END => element.end = Some(wire::find(value, NFTA_DATA_VALUE)?.to_vec()),
                NFTA_SET_ELEM_DATA if set.data != Data::Verdict => {
                    element.data = Some(wire::find(value, NFTA_DATA_VALUE)?.to_vec())
                }
                NFTA_SET_ELEM_DATA => {
                    element.verdict = Some(decode_verdict(wire::find(value, NFTA_DATA_VERDICT)?)?)
                }
                NFTA_SET_ELEM_FLAGS => match wire::be_u32(value)? {
                    0 => {}
                    NFT_SET_ELEM_INTERVAL_END => element.is_interval_end = true,
                    _ => return None,
                },
                NFTA_SET_ELEM_USERDATA => element.comment = decode_comment(value)?,
                NFTA_SET_ELEM_PAD => {}
                _ => return None,
            }
        }
        (!element.key.is_empty()).then_some(element)
    }
}

/// Decodes a verdict. Returns `None` for verdicts that Tartan does not use in maps and peer sets.
pub(super) fn decode_verdict(verdict: &[u8]) -> Option<Verdict> {
    let chain = || Some(wire::text(wire::find(verdict, NFTA_VERDICT_CHAIN)?)?.to_owned().into());
    match wire::be_u32(wire::find(verdict, NFTA_VERDICT_CODE)?)? as i32 {
        NF_ACCEPT => Some(Verdict::Accept),
        NFT_RETURN => Some(Verdict::Return),
        NFT_JUMP => chain().map(Verdict::Jump),
        NFT_GOTO => chain().map(Verdict::Goto),
        _ => None,
    }
}

/// Decodes a comment. Returns `None` unless the user data consists of exactly one comment.
pub(super) fn decode_comment(bytes: &[u8]) -> Option<String> {
    let [NFTNL_UDATA_RULE_COMMENT, length, text @ ..] = bytes else { return None };
    let text = text.strip_suffix(&[0])?;
    (text.len() + 1 == usize::from(*length)).then(|| String::from_utf8(text.to_vec()).ok()).flatten()
}

impl From<&Element> for RawElement {
    fn from(element: &Element) -> RawElement {
        let (key, data) = element.key_and_data();
        RawElement {
            end: element.set.is_interval.then(|| encode_values(key, true)),
            data: (!data.is_empty()).then(|| encode_values(data, false)),
            ..RawElement::new(element.set.name.clone(), encode_values(key, false), None)
        }
    }
}

/// Encodes a key or a map's value. Of a prefix, it takes the last address if `is_end` is true, and otherwise the first.
fn encode_values(values: &[Value], is_end: bool) -> Vec<u8> {
    let mut bytes = Vec::new();
    for value in values {
        match value {
            Value::IfName(name) => {
                bytes.extend(name.as_str().bytes().chain(std::iter::repeat(0)).take(IfName::MAX + 1))
            }
            Value::Mac(mac) => bytes.extend(mac.bytes()),
            Value::Address(address) => bytes.extend(octets(*address)),
            Value::Prefix(prefix) => {
                bytes.extend(octets(if is_end { prefix.last() } else { prefix.first() }))
            }
            Value::Protocol(protocol) => bytes.push(protocol.number()),
            Value::Port(port) => bytes.extend(port.to_be_bytes()),
            Value::Vni(vni) => bytes.extend(u32::from(*vni).to_be_bytes().into_iter().skip(1)),
            Value::Mark(mark) => bytes.extend(mark.to_ne_bytes()),
        }
        // In a concatenation, each field is padded to whole registers.
        if values.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    bytes
}

/// The inverse of [`encode_values`]. Only a prefix may differ between `first` and `last`.
fn decode_values(types: &[KeyType], first: &[u8], last: &[u8]) -> Option<Vec<Value>> {
    let mut offset = 0;
    let decode = |kind: &KeyType| {
        let range = offset..offset + encode::length(*kind);
        offset = range.end.next_multiple_of(4);
        let (bytes, last) = (first.get(range.clone())?, last.get(range)?);
        Some(match kind {
            KeyType::Prefix(_) => Cidr::between(address(bytes)?, address(last)?)?.into(),
            _ if bytes != last => return None,
            KeyType::IfName => wire::text(bytes)?.parse::<IfName>().ok()?.into(),
            KeyType::Mac => Mac::from_bytes(*bytes.first_chunk()?).into(),
            KeyType::Address(_) => address(bytes)?.into(),
            KeyType::Protocol => Protocol::ALL.into_iter().find(|it| bytes == [it.number()])?.into(),
            KeyType::Port => u16::from_be_bytes(*bytes.first_chunk()?).into(),
            KeyType::Vni => {
                Vni::try_from(bytes.iter().fold(0, |vni, byte| vni << 8 | u32::from(*byte))).ok()?.into()
            }
            KeyType::Labels => return None,
            KeyType::Mark | KeyType::Priority => u32::from_ne_bytes(*bytes.first_chunk()?).into(),
        })
    };
    types.iter().map(decode).collect()
}

/// Decodes an element of the ruleset. Attributes that Tartan does not write, such as a user's comment, are ignored.
pub(super) fn decode(table: TableId, set: &'static Set, bytes: &[u8]) -> Option<Element> {
    let value = |kind| wire::find(wire::find(bytes, kind)?, NFTA_DATA_VALUE);
    let key = value(NFTA_SET_ELEM_KEY)?;
    let mut values =
        decode_values(set.key, key, if set.is_interval { value(NFTA_SET_ELEM_KEY_END)? } else { key })?;
    if let Data::Values(types) | Data::Learned(types) = set.data {
        values.extend(decode_values(types, value(NFTA_SET_ELEM_DATA)?, value(NFTA_SET_ELEM_DATA)?)?);
    }
    Some(Element { table, set, values: values.into() })
}

/// Returns the set name and the encoded elements of a message.
pub(super) fn parse_list(body: &[u8]) -> Option<(&str, impl Iterator<Item = &[u8]>)> {
    let set = wire::text(wire::find(body, NFTA_SET_ELEM_LIST_SET)?)?;
    let list = wire::find(body, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    Some((set, wire::attributes(list).map(|(_, element)| element)))
}

/// Reads and decodes all elements of a set.
pub(crate) fn read(
    nft: &mut Nftables,
    table: TableId,
    set: &'static Set,
) -> Result<Vec<Element>, KernelError> {
    dump(nft, table, set, |bytes| decode(table, set, bytes))
}

/// Reads a set of addresses.
pub(crate) fn addresses(
    nft: &mut Nftables,
    table: TableId,
    set: &Set,
) -> Result<Vec<std::net::IpAddr>, KernelError> {
    dump(nft, table, set, |bytes| address(&RawElement::decode(set, bytes)?.key))
}

/// Reads all elements of a set from the kernel, and parses each with `read`.
pub(super) fn dump<T>(
    nft: &mut Nftables,
    table: TableId,
    set: &Set,
    read: impl Fn(&[u8]) -> Option<T>,
) -> Result<Vec<T>, KernelError> {
    let request = in_table(table.name).text(NFTA_SET_ELEM_LIST_SET, &set.name);
    let lists = nft.dump(NFT_MSG_GETSETELEM, table.family, &request, |body| {
        Some(Vec::from_iter(parse_list(body)?.1.filter_map(&read)))
    })?;
    Ok(lists.into_iter().flatten().collect())
}

/// Decodes an element of a counter set into the interface name, the packet count and the byte count.
pub(super) fn decode_counter(element: &[u8]) -> Option<(IfName, u64, u64)> {
    let key = wire::find(wire::find(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
    let counter = wire::find(wire::find(element, NFTA_SET_ELEM_EXPR)?, NFTA_EXPR_DATA)?;
    let number = |kind| wire::find(counter, kind).and_then(wire::be_u64);
    Some((wire::text(key)?.parse().ok()?, number(NFTA_COUNTER_PACKETS)?, number(NFTA_COUNTER_BYTES)?))
}

#[cfg(test)]
mod tests {
    use tartan_dataplane::Ruleset;
    use tartan_model::Family::{Ipv4, Ipv6};

    use super::*;

    fn sample(kind: KeyType) -> Value {
        match kind {
            KeyType::IfName => Value::IfName("tt0123456789ab".parse().unwrap()),
            KeyType::Mac => Mac::from_bytes([2, 1, 2, 3, 4, 5]).into(),
            KeyType::Address(Ipv4) => Value::Address("10.1.2.3".parse().unwrap()),
            KeyType::Address(Ipv6) => Value::Address("fd00::1".parse().unwrap()),
            KeyType::Prefix(Ipv4) => Value::Prefix("0.0.0.0/0".parse().unwrap()),
            KeyType::Prefix(Ipv6) => Value::Prefix("fe80::/10".parse().unwrap()),
            KeyType::Protocol => Protocol::Sctp.into(),
            KeyType::Port => Value::Port(8472),
            KeyType::Vni => Value::Vni(16_777_215.try_into().unwrap()),
            KeyType::Mark | KeyType::Priority | KeyType::Labels => Value::Mark(0x0102_0304),
        }
    }

    #[test]
    fn elements_round_trip() {
        for table in Ruleset::default().tables(false, None, &Default::default()) {
            for set in table.sets {
                let element = Element { table: table.id, set, values: set.types().map(sample).collect() };
                let encoded = RawElement::from(&element).encode(true);
                assert_eq!(decode(table.id, set, encoded.as_bytes()).as_ref(), Some(&element));
                // A truncated element must decode to the original value or not at all.
                for part in (0..encoded.len()).map(|end| &encoded.as_bytes()[..end]) {
                    assert!(decode(table.id, set, part).is_none_or(|found| found == element), "{element}");
                }
            }
        }
    }
}
