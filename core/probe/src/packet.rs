//! The wire format of probes: ICMP echo requests and replies (RFC 792, RFC 4443 section 4).

use tartan_model::Family;

use crate::{PathSet, Probe};

/// The first bytes of a probe's payload, which distinguish Tartan's probes from other pings.
const MAGIC: [u8; 8] = *b"tartan\0\x01";
/// Size of the ICMP echo header in bytes.
const HEADER: usize = 8;
/// Size of a probe's payload in bytes: the magic, the nonce, and one byte for the set of paths that lose packets.
const PAYLOAD: usize = 17;

/// The type of an ICMP echo message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EchoKind {
    Request,
    Reply,
}

/// A decoded Tartan probe, or the reply to one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Echo {
    pub kind: EchoKind,
    /// The ICMP identifier, which distinguishes different senders on one node.
    pub id: u16,
    /// The ICMP sequence number.
    pub sequence: u16,
    /// The probe's nonce.
    pub nonce: u64,
    /// The paths between the two nodes that lose packets, according to the sender of the request.
    pub lossy: PathSet,
    /// True if the message is padded, to test large packets.
    pub is_padded: bool,
}

/// Returns the ICMP types of an echo request and an echo reply.
const fn types(family: Family) -> (u8, u8) {
    match family {
        Family::Ipv4 => (8, 0),
        Family::Ipv6 => (128, 129),
    }
}

/// Returns the size in bytes of the IP header that the kernel prepends.
const fn ip_header(family: Family) -> usize {
    match family {
        Family::Ipv4 => 20,
        Family::Ipv6 => 40,
    }
}

/// Encodes a probe as an ICMP message. For IPv6, the kernel fills in the checksum (RFC 3542, section 3.1).
pub fn encode(probe: &Probe, id: u16) -> Vec<u8> {
    let family = Family::of(probe.remote);
    let whole = probe.length.map_or(0, usize::from).saturating_sub(ip_header(family));
    let mut message = Vec::with_capacity(whole.max(HEADER + PAYLOAD));
    message.extend([types(family).0, 0, 0, 0]);
    message.extend(id.to_be_bytes());
    message.extend(probe.sequence.to_be_bytes());
    message.extend(MAGIC);
    message.extend(probe.nonce.to_be_bytes());
    message.push(probe.lossy.bits());
    message.resize(whole.max(HEADER + PAYLOAD), 0);
    if family == Family::Ipv4 {
        let sum = checksum(&message).to_be_bytes();
        message.iter_mut().skip(2).zip(sum).for_each(|(byte, sum)| *byte = sum);
    }
    message
}

/// Decodes an ICMP message. Returns `None` unless it is a Tartan probe or a reply to one. The input is untrusted.
pub fn decode(family: Family, message: &[u8]) -> Option<Echo> {
    let (request, reply) = types(family);
    let kind = match message.first()? {
        kind if *kind == request => EchoKind::Request,
        kind if *kind == reply => EchoKind::Reply,
        _ => return None,
    };
    let (id, rest) = message.get(4..)?.split_first_chunk::<2>()?;
    let (sequence, rest) = rest.split_first_chunk::<2>()?;
    let (magic, rest) = rest.split_first_chunk::<8>()?;
    let (nonce, rest) = rest.split_first_chunk::<8>()?;
    (*magic == MAGIC).then(|| Echo {
        kind,
        id: u16::from_be_bytes(*id),
        sequence: u16::from_be_bytes(*sequence),
        nonce: u64::from_be_bytes(*nonce),
        lossy: PathSet::from_bits(rest.first().copied().unwrap_or(0)),
        is_padded: rest.len() > 1,
    })
}

/// Returns the probe or reply that an IP packet carries, if any. Probes have neither IP options nor extension headers.
pub fn echo_in_packet(packet: &[u8]) -> Option<Echo> {
    let family = match packet {
        [0x45, _, _, _, _, _, _, _, _, 1, ..] => Family::Ipv4,
        [0x60..=0x6f, _, _, _, _, _, 58, ..] => Family::Ipv6,
        _ => return None,
    };
    decode(family, packet.get(ip_header(family)..)?)
}

/// Encodes an echo request that carries another protocol's payload.
pub fn echo_request(family: Family, id: u16, payload: &[u8]) -> Vec<u8> {
    let header = |sum: u16| [[types(family).0, 0], sum.to_be_bytes(), id.to_be_bytes(), [0, 0]].concat();
    let sum = if family == Family::Ipv4 { checksum(&[&header(0), payload].concat()) } else { 0 };
    [&header(sum), payload].concat()
}

/// Returns the payload of an echo request or reply, if the message has this identifier.
pub fn echo_payload(message: &[u8], id: u16) -> Option<&[u8]> {
    let ([_, _, _, _, high, low, _, _], payload) = message.split_first_chunk()?;
    if u16::from_be_bytes([*high, *low]) == id { Some(payload) } else { None }
}

/// Computes the Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let mut sum = 0u32;
    for pair in bytes.chunks(2) {
        let high = pair.first().copied().unwrap_or(0);
        let low = pair.get(1).copied().unwrap_or(0);
        sum += u32::from(u16::from_be_bytes([high, low]));
    }
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    !(sum as u16)
}
