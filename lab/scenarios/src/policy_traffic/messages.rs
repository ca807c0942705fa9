//! Builds and recognizes the ICMP and SCTP packets that the tests send over raw sockets: the first request of each protocol,
//! and its reply.

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type};
use tartan_model::Family;

/// ICMP message types (RFC 792, RFC 4443). `ECHO_REPLY` has the ICMPv4 type and then the ICMPv6 type.
const ECHO_REPLY: [u8; 2] = [0, 129];
const TIMESTAMP: u8 = 13;
const TIMESTAMP_REPLY: u8 = 14;
/// The three timestamp fields of an ICMP timestamp message, all zero.
const TIMES: [u8; 12] = [0; 12];
/// SCTP chunk types (RFC 9260, section 3.2).
const INIT: u8 = 1;
const INIT_ACK: u8 = 2;
/// The length of an SCTP packet: the common header, and an INIT or INIT ACK chunk without parameters (RFC 9260, sections 3.1,
/// 3.3.2 and 3.3.3).
const SCTP: usize = 12 + 20;

/// Returns an ICMP echo request. For ICMPv6, the kernel fills in the checksum (RFC 3542, section 3.1).
pub(super) fn echo_request(family: Family, id: u16) -> Vec<u8> {
    let echo = IcmpEchoHeader { id, seq: 1 };
    match family {
        Family::Ipv4 => Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), &[]).to_bytes().to_vec(),
        Family::Ipv6 => Icmpv6Header::new(Icmpv6Type::EchoRequest(echo)).to_bytes().to_vec(),
    }
}

/// Returns true if `message` is an echo reply with this identifier.
pub(super) fn is_echo_reply(family: Family, message: &[u8], id: u16) -> bool {
    let [high, low] = id.to_be_bytes();
    let kind = ECHO_REPLY[usize::from(family == Family::Ipv6)];
    matches!(message, [found, 0, _, _, a, b, ..] if *found == kind && [*a, *b] == [high, low])
}

/// Returns an ICMPv4 request with this type and code. There is no ICMPv6 variant, because echo is the only ICMPv6 request that
/// gets a reply.
pub(super) fn icmp_request(kind: u8, code: u8, id: u16) -> Vec<u8> {
    let [high, low] = id.to_be_bytes();
    let request = Icmpv4Type::Unknown { type_u8: kind, code_u8: code, bytes5to8: [high, low, 0, 1] };
    [Icmpv4Header::with_checksum(request, &TIMES).to_bytes().to_vec(), TIMES.to_vec()].concat()
}

/// Returns true if `message` is the reply to the ICMPv4 request of type `kind` with this identifier.
pub(super) fn is_icmp_reply(kind: u8, message: &[u8], id: u16) -> bool {
    let reply = if kind == TIMESTAMP { TIMESTAMP_REPLY } else { ECHO_REPLY[0] };
    matches!(message, [found, _, _, _, a, b, ..] if *found == reply && [*a, *b] == id.to_be_bytes())
}

/// Returns the SCTP INIT packet that opens an association between these ports.
pub(super) fn init(from: u16, to: u16) -> Vec<u8> {
    sctp(from, to, 0, INIT)
}

/// Returns the INIT ACK that answers an SCTP INIT packet, or `None` for any other packet.
pub(super) fn init_ack(message: &[u8]) -> Option<Vec<u8>> {
    let (from, to, kind) = head(message)?;
    let tag = u32::from_be_bytes(message.get(16..20)?.try_into().ok()?);
    (kind == INIT).then(|| sctp(to, from, tag, INIT_ACK))
}

/// Returns true if `message` is the INIT ACK for an INIT that was sent from port `from` to port `to`.
pub(super) fn is_init_ack(message: &[u8], from: u16, to: u16) -> bool {
    head(message) == Some((to, from, INIT_ACK))
}

/// Returns the IP payload of a packet from a raw socket. IPv4 raw sockets include the IP header, but IPv6 ones do not (raw(7)).
pub(super) fn payload(is_ipv4: bool, packet: &[u8]) -> &[u8] {
    match packet.first() {
        Some(first) if is_ipv4 => packet.get(usize::from(first & 0x0f) * 4..).unwrap_or_default(),
        _ => packet,
    }
}

fn head(message: &[u8]) -> Option<(u16, u16, u8)> {
    let [a, b, c, d] = *message.first_chunk()?;
    Some((u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]), *message.get(12)?))
}

fn sctp(from: u16, to: u16, tag: u32, kind: u8) -> Vec<u8> {
    let own_tag = 0x7461_7274u32;
    let (window, streams, number) = (65_536u32, 1u16, 1u32);
    let head = [&from.to_be_bytes()[..], &to.to_be_bytes(), &tag.to_be_bytes(), &[0; 4]].concat();
    let chunk = [&[kind, 0, 0, 20][..], &own_tag.to_be_bytes(), &window.to_be_bytes()].concat();
    let rest = [&streams.to_be_bytes()[..], &streams.to_be_bytes(), &number.to_be_bytes()].concat();
    let mut message = [head, chunk, rest].concat();
    assert_eq!(message.len(), SCTP);
    let sum = crc32c(&message);
    message[8..12].copy_from_slice(&sum.to_le_bytes());
    message
}

/// Computes the SCTP checksum (RFC 9260, appendix A). Conntrack drops packets with a wrong checksum
/// (net/netfilter/nf_conntrack_proto_sctp.c, `sctp_error`).
fn crc32c(bytes: &[u8]) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let shift = |sum: u32| (sum >> 1) ^ (POLYNOMIAL & (sum & 1).wrapping_neg());
    !bytes.iter().fold(u32::MAX, |sum, byte| (0..8).fold(sum ^ u32::from(*byte), |sum, _| shift(sum)))
}

#[test]
fn crc32c_matches_rfc_test_vectors() {
    // Test vectors from RFC 3720, appendix B.4.
    assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
    assert_eq!(crc32c(&[0xff; 32]), 0x62a8_ab43);
}
