//! Minimal parsing and editing of IP packets, bare or inside Ethernet frames, as needed to segment and coalesce them.

use std::net::IpAddr;

/// Length of an Ethernet header: destination MAC address, source MAC address and EtherType.
pub(crate) const ETHERNET: usize = 14;
/// The EtherTypes of IPv4 and IPv6.
const IPV4: [u8; 2] = [0x08, 0x00];
const IPV6: [u8; 2] = [0x86, 0xdd];
const TCP: u8 = 6;
const UDP: u8 = 17;
/// Protocol number of the IPv6 fragment header (RFC 8200, section 4.5). A fragment may lack the ports and the checksum.
const FRAGMENT: u8 = 44;
/// The ECN codepoint Congestion Experienced (RFC 3168, section 5).
pub(crate) const CONGESTED: u8 = 3;
/// The TCP flags PSH and FIN, which only the last segment of a super-packet keeps.
pub(crate) const PSH_FIN: u8 = 0x09;
/// The TCP flag CWR, which only the first segment of a super-packet keeps.
pub(crate) const CWR: u8 = 0x80;
/// Offset of the flags in a TCP header.
pub(crate) const TCP_FLAGS: usize = 13;

/// A transport protocol for which the kernel supports segmentation offload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Udp,
}

/// The fields parsed from a packet's IP headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Headers {
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
    /// The length of the whole packet.
    pub(crate) length: usize,
    /// Offset of the transport header.
    pub(crate) start: usize,
    /// The transport protocol, or `None` for fragments and for protocols other than TCP and UDP.
    pub(crate) transport: Option<Transport>,
}

impl Transport {
    fn of(protocol: u8) -> Option<Transport> {
        match protocol {
            TCP => Some(Transport::Tcp),
            UDP => Some(Transport::Udp),
            _ => None,
        }
    }

    /// Returns the offset of the checksum in the transport header.
    pub(crate) fn checksum(self) -> usize {
        match self {
            Transport::Tcp => 16,
            Transport::Udp => 6,
        }
    }
}

impl Headers {
    /// Parses the IP headers. Returns `None` if the packet is not IP or its headers are truncated.
    pub(crate) fn parse(packet: &[u8]) -> Option<Headers> {
        let headers = match packet.first()? >> 4 {
            4 => ipv4(packet.first_chunk()?),
            6 => ipv6(packet)?,
            _ => return None,
        };
        (headers.start <= packet.len()).then_some(headers)
    }

    /// Parses the IP headers inside an Ethernet frame. Returns `None` if the frame does not carry IP.
    pub(crate) fn parse_frame(frame: &[u8]) -> Option<Headers> {
        let (ethernet, packet) = frame.split_first_chunk::<ETHERNET>()?;
        let headers = Headers::parse(packet)?;
        let kind = if headers.destination.is_ipv4() { IPV4 } else { IPV6 };
        (ethernet.last_chunk() == Some(&kind)).then_some(headers)
    }

    /// Returns the offset of the transport payload, or `None` if the packet is truncated or is neither TCP nor UDP.
    pub(crate) fn payload(&self, packet: &[u8]) -> Option<usize> {
        let length = match self.transport? {
            Transport::Udp => 8,
            Transport::Tcp => usize::from(packet.get(self.start + 12)? >> 4).max(5) * 4,
        };
        Some(self.start + length).filter(|end| *end <= packet.len())
    }

    /// Writes the fields that depend on the packet's length: the length fields, the IPv4 header checksum and the pseudo-header
    /// sum. The kernel completes the transport checksum from that sum.
    pub(crate) fn finish(&self, packet: &mut [u8], transport: Transport, length: usize) {
        let behind = length.saturating_sub(self.start);
        if transport == Transport::Udp {
            write(packet, self.start + 4, behind as u16);
        }
        let addresses = if self.destination.is_ipv4() {
            write(packet, 2, length as u16);
            sum_ipv4_header(packet, self.start);
            12..20
        } else {
            write(packet, 4, length.saturating_sub(40) as u16);
            8..40
        };
        let protocol = if transport == Transport::Tcp { TCP } else { UDP };
        let before = behind as u32 + u32::from(protocol);
        let pseudo = fold(sum(packet.get(addresses).unwrap_or_default(), before));
        write(packet, self.start + transport.checksum(), pseudo);
    }
}

fn ipv4(header: &[u8; 20]) -> Headers {
    // A fragment has a nonzero offset or the More Fragments flag.
    let is_fragment = u16::from_be_bytes([header[6], header[7]]) & 0x3fff != 0;
    Headers {
        source: [header[12], header[13], header[14], header[15]].into(),
        destination: [header[16], header[17], header[18], header[19]].into(),
        length: u16::from_be_bytes([header[2], header[3]]).into(),
        start: usize::from(header[0] & 0xf).max(5) * 4,
        transport: Transport::of(if is_fragment { FRAGMENT } else { header[9] }),
    }
}

/// Parses an IPv6 header, skipping hop-by-hop and destination options. A packet with a routing header gets no `transport`,
/// because its checksum covers a different destination address (RFC 8200, section 8.1).
fn ipv6(packet: &[u8]) -> Option<Headers> {
    const HOP_BY_HOP: u8 = 0;
    const DESTINATION: u8 = 60;
    let header: &[u8; 40] = packet.first_chunk()?;
    let (mut protocol, mut start) = (header[6], 40);
    while let HOP_BY_HOP | DESTINATION = protocol {
        let [next, length] = *packet.get(start..)?.first_chunk()?;
        protocol = next;
        start += (usize::from(length) + 1) * 8;
    }
    Some(Headers {
        source: (*header.get(8..)?.first_chunk::<16>()?).into(),
        destination: (*header.last_chunk::<16>()?).into(),
        length: 40 + usize::from(u16::from_be_bytes([header[4], header[5]])),
        start,
        transport: Transport::of(protocol),
    })
}

/// Returns the ECN field (RFC 3168, section 5). It is 0 if the packet is not ECN-capable.
pub(crate) fn ecn(packet: &[u8]) -> u8 {
    match packet {
        [first, second, ..] if first >> 4 == 4 => second & 3,
        [_, second, ..] => (second >> 4) & 3,
        _ => 0,
    }
}

/// Marks a packet as Congestion Experienced. Returns false if the packet is not ECN-capable, in which case it must be dropped
/// (RFC 6040, section 4.2).
pub(crate) fn mark_congested(packet: &mut [u8]) -> bool {
    let takes_part = ecn(packet) != 0;
    if let [first, second, ..] = packet
        && takes_part
    {
        let is_ipv4 = *first >> 4 == 4;
        let header = usize::from(*first & 0xf) * 4;
        *second |= if is_ipv4 { CONGESTED } else { CONGESTED << 4 };
        if is_ipv4 {
            sum_ipv4_header(packet, header);
        }
    }
    takes_part
}

/// Completes a checksum that the kernel offloaded. It covers all bytes from `start`, and is stored at `start + offset`. That
/// field must already hold the pseudo-header sum.
pub(crate) fn complete_checksum(packet: &mut [u8], start: usize, offset: usize) {
    let sum = !fold(sum(packet.get(start..).unwrap_or_default(), 0));
    // In UDP, 0 means "no checksum" (RFC 768).
    write(packet, start + offset, if sum == 0 { u16::MAX } else { sum });
}

/// Writes a big-endian `u16` at offset `at`. Does nothing if the packet is too short.
pub(crate) fn write(packet: &mut [u8], at: usize, value: u16) {
    if let Some(place) = packet.get_mut(at..).and_then(|rest| rest.first_chunk_mut()) {
        *place = value.to_be_bytes();
    }
}

fn sum_ipv4_header(packet: &mut [u8], length: usize) {
    write(packet, 10, 0);
    let sum = !fold(sum(packet.get(..length).unwrap_or_default(), 0));
    write(packet, 10, sum);
}

/// Adds the 16-bit words of `bytes`, including an odd final byte, to `before` (RFC 1071). `bytes` must be at most 64 KB, or the
/// sum may overflow.
fn sum(bytes: &[u8], before: u32) -> u32 {
    let (words, rest) = bytes.as_chunks::<2>();
    let whole = words.iter().fold(before, |sum, word| sum + u32::from(u16::from_be_bytes(*word)));
    rest.first().map_or(whole, |last| whole + (u32::from(*last) << 8))
}

fn fold(sum: u32) -> u16 {
    let sum = (sum & 0xffff) + (sum >> 16);
    (sum + (sum >> 16)) as u16
}
