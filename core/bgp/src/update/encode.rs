//! Encoding of UPDATE messages.

use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, Family};

use super::Decoding;
use crate::attribute::{Attributes, OPTIONAL, TRANSITIVE, code, write};
use crate::message::{HEADER, MAX_MESSAGE, Message, afi};
use crate::prefix;
use crate::wire::{byte, two_bytes};

/// Encodes UPDATE messages that withdraw and announce the given prefixes, filling each message up to the maximum length. Each
/// message contains only one kind of routes (RFC 7606, section 5.1).
pub fn encode_updates(
    withdrawn: &[Cidr],
    announced: &[(Arc<Attributes>, Vec<Cidr>)],
    how: &Decoding,
) -> Vec<u8> {
    let mut messages = Vec::new();
    for family in Family::ALL {
        let gone: Vec<&Cidr> = withdrawn.iter().filter(|prefix| prefix.family() == family).collect();
        // Leave room for the two length fields (4 bytes), and for the type, flags, length and family of MP_UNREACH_NLRI (7
        // bytes).
        let room = MAX_MESSAGE - HEADER - 4 - 7;
        for part in parts(&gone, room) {
            messages.extend(match family {
                Family::Ipv4 => message(&part, &[], &[]),
                Family::Ipv6 => message(&[], &unreach(family, &part), &[]),
            });
        }
        for (attributes, prefixes) in announced {
            let prefixes: Vec<&Cidr> = prefixes.iter().filter(|prefix| prefix.family() == family).collect();
            let mut common = Vec::new();
            attributes.write(how.four_byte_as, &mut common);
            let next_hop = match attributes.next_hop {
                IpAddr::V4(address) => address.octets().to_vec(),
                IpAddr::V6(address) => {
                    let on_link = attributes.next_hop_on_link.map(|address| address.octets().to_vec());
                    [address.octets().to_vec(), on_link.unwrap_or_default()].concat()
                }
            };
            let room = (MAX_MESSAGE - HEADER - 4 - 9).saturating_sub(common.len() + next_hop.len());
            for part in parts(&prefixes, room) {
                messages.extend(if family == Family::Ipv4 && attributes.next_hop.is_ipv4() {
                    let mut attributes = Vec::new();
                    write(&mut attributes, TRANSITIVE, code::NEXT_HOP, &next_hop);
                    message(&[], &[common.as_slice(), &attributes].concat(), &part)
                } else {
                    let mut value = family_of(family);
                    value.push(byte(next_hop.len()));
                    value.extend(&next_hop);
                    value.push(0);
                    value.extend(&part);
                    let mut attributes = Vec::new();
                    write(&mut attributes, OPTIONAL, code::MP_REACH, &value);
                    attributes.extend(&common);
                    message(&[], &attributes, &[])
                });
            }
        }
    }
    messages
}

/// Encodes End-of-RIB, which signals that all routes of a family have been announced (RFC 4724, section 2).
pub(crate) fn end_of_rib(family: Family) -> Vec<u8> {
    match family {
        Family::Ipv4 => message(&[], &[], &[]),
        Family::Ipv6 => message(&[], &unreach(family, &[]), &[]),
    }
}

/// Encodes prefixes into chunks of at most `room` bytes. A prefix that is larger than `room`, because the attributes are too
/// long, is left out.
fn parts(prefixes: &[&Cidr], room: usize) -> Vec<Vec<u8>> {
    let mut parts: Vec<Vec<u8>> = Vec::new();
    for prefix in prefixes.iter().filter(|prefix| prefix::size(prefix) <= room) {
        match parts.last_mut() {
            Some(part) if part.len() + prefix::size(prefix) <= room => prefix::write(prefix, part),
            _ => {
                let mut part = Vec::new();
                prefix::write(prefix, &mut part);
                parts.push(part);
            }
        }
    }
    parts
}

fn family_of(family: Family) -> Vec<u8> {
    [afi(family).to_be_bytes().as_slice(), &[1]].concat()
}

fn unreach(family: Family, prefixes: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut bytes, OPTIONAL, code::MP_UNREACH, &[family_of(family), prefixes.to_vec()].concat());
    bytes
}

fn message(withdrawn: &[u8], attributes: &[u8], prefixes: &[u8]) -> Vec<u8> {
    let body =
        [&two_bytes(withdrawn.len()), withdrawn, &two_bytes(attributes.len()), attributes, prefixes].concat();
    Message::Update.encode(&body)
}
