//! Encodes and decodes the set elements of the `tartan` tables, including the counters of dropped packets.

use std::net::{Ipv4Addr, SocketAddr};

use netlink_packet_core::NLM_F_CREATE;
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::{Element, ElementValue, Protocol, TABLE};
use tartan_model::{Cidr, Family, IfName, Mac, Vni};

use super::socket::Batch;
use super::uapi::*;
use crate::wire::{self, Attributes, address, octets};

/// Maximum number of elements per message. The element list must fit in one netlink attribute (64 KiB).
const MAX_ELEMENTS_PER_MESSAGE: usize = 500;

/// Appends messages that add (if `add` is true) or delete elements. Consecutive elements of the same set share a
/// message.
pub(super) fn write(batch: &mut Batch, add: bool, elements: &[&Element]) {
    for run in elements.chunk_by(|a, b| (a.table, a.value.set()) == (b.table, b.value.set())) {
        for chunk in run.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            write_message(batch, add, chunk);
        }
    }
}

/// Appends one message that adds or deletes elements of a single set, and returns its position in the batch.
pub(super) fn write_message(batch: &mut Batch, add: bool, elements: &[&Element]) -> Option<usize> {
    let first = elements.first()?;
    let list = elements.iter().fold(Attributes::default(), |list, element| {
        list.nested(NFTA_LIST_ELEM, encode_element(&element.value))
    });
    let attributes = Attributes::default()
        .text(NFTA_SET_ELEM_LIST_TABLE, TABLE)
        .text(NFTA_SET_ELEM_LIST_SET, first.value.set());
    let (kind, flags) = if add { (NFT_MSG_NEWSETELEM, NLM_F_CREATE) } else { (NFT_MSG_DELSETELEM, 0) };
    Some(batch.push(kind, first.table, flags, attributes.nested(NFTA_SET_ELEM_LIST_ELEMENTS, list)))
}

/// Encodes an element: its key, plus the end key for a range or the value for a map.
fn encode_element(member: &ElementValue) -> Attributes {
    let value = |bytes: &[u8]| Attributes::default().bytes(NFTA_DATA_VALUE, bytes);
    let key = |bytes: &[u8]| Attributes::default().nested(NFTA_SET_ELEM_KEY, value(bytes));
    let ranges = |from: &Cidr, to: &Cidr| {
        let pair = |from, to| [octets(from), octets(to)].concat();
        key(&pair(from.first(), to.first()))
            .nested(NFTA_SET_ELEM_KEY_END, value(&pair(from.last(), to.last())))
    };
    match member {
        ElementValue::Masquerade(from, to)
        | ElementValue::NoMasquerade(from, to)
        | ElementValue::CrossNetwork(from, to) => ranges(from, to),
        ElementValue::EncryptedRange(range) | ElementValue::ServiceRange(range) => ranges(range, range),
        ElementValue::Internal(address, range) => ranges(&Cidr::host(*address), range),
        ElementValue::ExtraSource(link, mac, range) => {
            let last = encode_key(&ElementValue::Source(link.clone(), *mac, range.last()));
            key(&encode_key(member)).nested(NFTA_SET_ELEM_KEY_END, value(&last))
        }
        ElementValue::Receiver(_, _, tag) => {
            key(&encode_key(member)).nested(NFTA_SET_ELEM_DATA, value(&tag.octets()))
        }
        ElementValue::HostPort { to, .. } => key(&encode_key(member))
            .nested(NFTA_SET_ELEM_DATA, value(&[octets(to.ip()), padded_port(to.port())].concat())),
        _ => key(&encode_key(member)),
    }
}

/// Returns the set name and the encoded elements of a message.
pub(super) fn parse_list(body: &[u8]) -> Option<(&str, impl Iterator<Item = &[u8]>)> {
    let set = wire::text(wire::find(body, NFTA_SET_ELEM_LIST_SET)?)?;
    let list = wire::find(body, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    Some((set, wire::attributes(list).map(|(_, element)| element)))
}

/// Decodes an element of one of Tartan's sets. The set's name determines the format.
pub(super) fn decode_value(set: &str, element: &[u8]) -> Option<ElementValue> {
    let key = wire::find(wire::find(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
    let link = || if_name(key.get(..16)?);
    let mac = || Some(Mac::from_bytes(*key.get(16..)?.first_chunk()?));
    let tag = || {
        Some(Ipv4Addr::from(
            *wire::find(wire::find(element, NFTA_SET_ELEM_DATA)?, NFTA_DATA_VALUE)?.first_chunk::<4>()?,
        ))
    };
    Some(match set {
        "receivers_ipv4" => ElementValue::Receiver(link()?, Family::Ipv4, tag()?),
        "receivers_ipv6" => ElementValue::Receiver(link()?, Family::Ipv6, tag()?),
        "macs" => ElementValue::Mac(link()?, mac()?),
        "sources_ipv4" | "sources_ipv6" => ElementValue::Source(link()?, mac()?, address(key.get(24..)?)?),
        "extra_ipv4" | "extra_ipv6" => {
            let last = wire::find(wire::find(element, NFTA_SET_ELEM_KEY_END)?, NFTA_DATA_VALUE)?;
            let range = Cidr::between(address(key.get(24..)?)?, address(last.get(24..)?)?)?;
            ElementValue::ExtraSource(link()?, mac()?, range)
        }
        "nodes_ipv4" | "nodes_ipv6" => ElementValue::Node(address(key)?),
        "local_ipv4" | "local_ipv6" => ElementValue::LocalPod(address(key)?),
        "tunnels" => ElementValue::Tunnel(protocol(key)?, port(key.get(4..)?)?),
        "control" => ElementValue::Control(protocol(key)?, port(key.get(4..)?)?),
        "vnis" => ElementValue::Vxlan(port(key)?, vni(key.get(4..)?)?),
        "encrypted_vnis" => ElementValue::EncryptedVxlan(port(key)?, vni(key.get(4..)?)?),
        "ports" => ElementValue::Port(link()?),
        "host_ports_ipv4" => return host_port(element, 4),
        "host_ports_ipv6" => return host_port(element, 16),
        "any_host_ports_ipv4" | "any_host_ports_ipv6" => return host_port(element, 0),
        "itself_ipv4" | "itself_ipv6" => ElementValue::Itself(address(key.get(..key.len() / 2)?)?),
        _ => {
            return pair(set, key, wire::find(wire::find(element, NFTA_SET_ELEM_KEY_END)?, NFTA_DATA_VALUE)?);
        }
    })
}

/// Decodes a host port mapping. Its key starts with a host address of `length` bytes, where 0 means any address.
fn host_port(element: &[u8], length: usize) -> Option<ElementValue> {
    let value = |kind| wire::find(wire::find(element, kind)?, NFTA_DATA_VALUE);
    let (of, key) = value(NFTA_SET_ELEM_KEY)?.split_at_checked(length)?;
    let (to, to_port) = value(NFTA_SET_ELEM_DATA)?.split_last_chunk::<4>()?;
    Some(ElementValue::HostPort {
        protocol: protocol(key)?,
        address: if of.is_empty() { None } else { Some(address(of)?) },
        port: port(key.get(4..)?)?,
        to: SocketAddr::new(address(to)?, port(to_port)?),
    })
}

/// Decodes a pair of address ranges from an element's start key and end key.
fn pair(set: &str, first: &[u8], last: &[u8]) -> Option<ElementValue> {
    let range = |half: fn(&[u8]) -> Option<&[u8]>| {
        let (first, last) = (address(half(first)?)?, address(half(last)?)?);
        Cidr::between(first, last)
    };
    let from = range(|key| key.get(..key.len() / 2))?;
    let to = range(|key| key.get(key.len() / 2..))?;
    Some(match set {
        "masquerade_ipv4" | "masquerade_ipv6" => ElementValue::Masquerade(from, to),
        "kept_ipv4" | "kept_ipv6" => ElementValue::NoMasquerade(from, to),
        "across_ipv4" | "across_ipv6" => ElementValue::CrossNetwork(from, to),
        "internal_ipv4" | "internal_ipv6" if from.size() == 1 => ElementValue::Internal(from.first(), to),
        "services_ipv4" | "services_ipv6" if from == to => ElementValue::ServiceRange(from),
        "pods_ipv4" | "pods_ipv6" if from == to => ElementValue::EncryptedRange(from),
        _ => return None,
    })
}

/// Decodes an element of a counter set into the interface name, the packet count and the byte count.
pub(super) fn decode_counter(element: &[u8]) -> Option<(IfName, u64, u64)> {
    let key = wire::find(wire::find(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
    let counter = wire::find(wire::find(element, NFTA_SET_ELEM_EXPR)?, NFTA_EXPR_DATA)?;
    let number = |kind| wire::find(counter, kind).and_then(wire::be_u64);
    Some((if_name(key)?, number(NFTA_COUNTER_PACKETS)?, number(NFTA_COUNTER_BYTES)?))
}

fn encode_key(member: &ElementValue) -> Vec<u8> {
    match member {
        ElementValue::Mac(link, mac) => [padded(link.as_str(), 16), padded_mac(*mac)].concat(),
        ElementValue::Source(link, mac, address) => {
            [padded(link.as_str(), 16), padded_mac(*mac), octets(*address)].concat()
        }
        ElementValue::Node(address) | ElementValue::LocalPod(address) => octets(*address),
        ElementValue::Tunnel(protocol, port) | ElementValue::Control(protocol, port) => {
            [padded_protocol(*protocol), padded_port(*port)].concat()
        }
        ElementValue::HostPort { protocol, address, port, .. } => {
            let address = address.map(octets).unwrap_or_default();
            [address, padded_protocol(*protocol), padded_port(*port)].concat()
        }
        ElementValue::Itself(address) => octets(*address).repeat(2),
        ElementValue::Vxlan(port, vni) | ElementValue::EncryptedVxlan(port, vni) => {
            let [_, vni @ ..] = u32::from(*vni).to_be_bytes();
            [&port.to_be_bytes()[..], &[0; 2], &vni, &[0]].concat()
        }
        ElementValue::Port(link) => [padded(link.as_str(), 16), padded(link.as_str(), 16)].concat(),
        ElementValue::Receiver(link, ..) => padded(link.as_str(), 16),
        ElementValue::EncryptedRange(range) | ElementValue::ServiceRange(range) => {
            octets(range.first()).repeat(2)
        }
        // This is only the start key. `encode_element` adds the end key of a range.
        ElementValue::ExtraSource(link, mac, range) => {
            encode_key(&ElementValue::Source(link.clone(), *mac, range.first()))
        }
        ElementValue::Internal(address, range) => [octets(*address), octets(range.first())].concat(),
        ElementValue::Masquerade(from, to)
        | ElementValue::NoMasquerade(from, to)
        | ElementValue::CrossNetwork(from, to) => [octets(from.first()), octets(to.first())].concat(),
    }
}

fn padded_protocol(protocol: Protocol) -> Vec<u8> {
    vec![protocol.number(), 0, 0, 0]
}

fn padded_port(port: u16) -> Vec<u8> {
    [port.to_be_bytes(), [0; 2]].concat()
}

fn padded_mac(mac: Mac) -> Vec<u8> {
    [&mac.bytes()[..], &[0; 2]].concat()
}

fn padded(text: &str, length: usize) -> Vec<u8> {
    let mut bytes = text.as_bytes().to_vec();
    bytes.resize(length, 0);
    bytes
}

fn if_name(bytes: &[u8]) -> Option<IfName> {
    wire::text(bytes)?.parse().ok()
}

fn protocol(key: &[u8]) -> Option<Protocol> {
    let number = key.first()?;
    Protocol::ALL.into_iter().find(|protocol| protocol.number() == *number)
}

fn port(bytes: &[u8]) -> Option<u16> {
    bytes.first_chunk().map(|port| u16::from_be_bytes(*port))
}

fn vni(bytes: &[u8]) -> Option<Vni> {
    let [a, b, c] = *bytes.first_chunk()?;
    Vni::try_from(u32::from_be_bytes([0, a, b, c])).ok()
}

/// Returns the attributes of a request to dump a set's elements.
pub(super) fn dump_request(set: &str) -> Attributes {
    Attributes::default().text(NFTA_SET_ELEM_LIST_TABLE, TABLE).text(NFTA_SET_ELEM_LIST_SET, set)
}

/// Returns true if a message refers to a `tartan` table. The table name is attribute 1 for every type of object.
pub(super) fn is_ours(body: &[u8]) -> bool {
    wire::find(body, NFTA_TABLE_NAME).and_then(wire::text) == Some(TABLE)
}

/// Decodes an element of the given table and set.
pub(super) fn element(table: TableFamily, set: &str, bytes: &[u8]) -> Option<Element> {
    Some(Element { table, value: decode_value(set, bytes)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_round_trip() {
        let mac = Mac::from_bytes([2, 1, 2, 3, 4, 5]);
        let source = |address: &str| {
            ElementValue::Source("tt0123456789ab".parse().unwrap(), mac, address.parse().unwrap())
        };
        let host_port = |address: Option<&str>, to: &str| ElementValue::HostPort {
            protocol: Protocol::Sctp,
            address: address.map(|address| address.parse().unwrap()),
            port: 8080,
            to: to.parse().unwrap(),
        };
        let members = [
            ElementValue::Mac("tt0123456789ab".parse().unwrap(), mac),
            source("10.1.2.3"),
            source("fd00::1"),
            ElementValue::Node("192.0.2.1".parse().unwrap()),
            ElementValue::Node("2001:db8::1".parse().unwrap()),
            ElementValue::Tunnel(Protocol::Udp, 8472),
            ElementValue::Control(Protocol::Tcp, 8474),
            ElementValue::Vxlan(8472, 16_777_215.try_into().unwrap()),
            ElementValue::EncryptedVxlan(8472, 77.try_into().unwrap()),
            ElementValue::Port("tt0123456789ab".parse().unwrap()),
            ElementValue::Masquerade("10.1.0.0/16".parse().unwrap(), "0.0.0.0/0".parse().unwrap()),
            ElementValue::NoMasquerade("fd00:1::/48".parse().unwrap(), "fe80::/10".parse().unwrap()),
            ElementValue::Internal("10.1.2.3".parse().unwrap(), "10.1.0.0/16".parse().unwrap()),
            ElementValue::ExtraSource(
                "tt0".parse().unwrap(),
                "02:00:00:00:00:01".parse().unwrap(),
                "fd00:8::/64".parse().unwrap(),
            ),
            ElementValue::CrossNetwork("10.1.0.0/16".parse().unwrap(), "10.2.3.4/32".parse().unwrap()),
            host_port(None, "10.1.2.3:80"),
            host_port(Some("192.0.2.1"), "10.1.2.3:80"),
            host_port(None, "[fd00::1]:80"),
            host_port(Some("2001:db8::1"), "[fd00::1]:80"),
            ElementValue::Itself("10.1.2.3".parse().unwrap()),
            ElementValue::Itself("fd00::1".parse().unwrap()),
            ElementValue::LocalPod("10.1.2.3".parse().unwrap()),
            ElementValue::LocalPod("fd00::1".parse().unwrap()),
            ElementValue::EncryptedRange("10.1.0.0/16".parse().unwrap()),
            ElementValue::EncryptedRange("fd00:1::/48".parse().unwrap()),
            ElementValue::ServiceRange("198.51.100.0/24".parse().unwrap()),
            ElementValue::Receiver("tt0123456789ab".parse().unwrap(), Family::Ipv6, [232, 1, 2, 3].into()),
        ];
        for member in members {
            let element = encode_element(&member);
            assert_eq!(decode_value(member.set(), element.as_bytes()), Some(member.clone()), "{member:?}");
            // A truncated element must decode to the original value or not at all.
            for end in 0..element.as_bytes().len() {
                let part = element.as_bytes().get(..end).unwrap();
                assert!(decode_value(member.set(), part).is_none_or(|found| found == member));
            }
        }
    }
}
